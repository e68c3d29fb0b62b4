"""The accounting of ``sentinel-lab bench cost``, and that nothing else runs without hashes and signatures."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from lab.cost import live, node, traffic
from lab.cost.check import measure
from lab.cost.clock import SERVING, Clock, leave_out
from lab.cost.figures import Figure, Run, Turn, figures, report
from lab.cost.live import PAIRS, CostSettings, read_run, turn_of
from lab.cost.plain import Comparison
from lab.lines import kept_lines
from sentinel_market.errors import ConfigError
from sentinel_market.models.layout import flat_size
from worker.worker import Worker


def burn(seconds: float) -> None:
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass


def test_what_runs_inside_another_category_counts_once() -> None:
    clock = Clock()
    inner = clock.timed("hash", lambda: burn(0.02))

    def work() -> None:
        burn(0.01)
        inner()

    began = time.thread_time()
    clock.timed("compute", work)()
    spent = time.thread_time() - began
    assert clock.seconds["hash"] >= 0.02
    assert 0.01 <= clock.seconds["compute"] < spent - 0.02
    assert clock.seconds["hash"] + clock.seconds["compute"] <= spent


def test_an_error_inside_is_counted_and_passed_on() -> None:
    clock = Clock()

    def fail() -> None:
        burn(0.005)
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        clock.timed("outer", clock.timed("inner", fail))()
    assert clock.seconds["inner"] >= 0.005
    assert clock.seconds["outer"] < 0.005


def mark(process: float, clock: dict[str, float], **seat: object) -> dict[str, object]:
    return {"process": process, "clock": clock, **seat}


def test_a_turn_is_what_was_used_between_the_marks() -> None:
    worker = (
        mark(1.0, {"compute": 0.5, "sketch": 0.1}),
        mark(11.0, {"compute": 8.5, "sketch": 0.2, "hash": 0.5}),
    )
    seat = (
        mark(2.0, {"hash": 0.1}, sections={"check": 0.2}, replay=0.0, looks={"audits": 1}),
        mark(
            4.0,
            {"hash": 0.4, "sketch": 5.0},
            sections={"check": 0.4, "recompute": 0.25, "reduce": 0.3},
            replay=0.75,
            looks={"audits": 3},
        ),
    )
    turn = turn_of("default", 2, 7.0, [worker, seat])
    assert (turn.cpu, turn.wall, turn.looks) == (pytest.approx(12.0), 7.0, {"audits": 2})
    wanted = {
        "compute": 8.0,
        "sketch": 0.1,
        "hash": 0.8,
        "check": 0.2,
        "recompute": 0.25,
        "reduce": 0.3,
        "replay": 0.75,
    }
    assert turn.parts == pytest.approx(wanted)
    assert turn.compute == pytest.approx(7.25)  # 0.75 of it was done for the second time
    assert turn.watching == pytest.approx(0.1 + 0.8 + 0.2)
    assert turn.second_looks == pytest.approx(0.75 + 0.25)


CPU = {"unverified": 95.0, "screen": 98.0, "default": 100.0, "duplicated": 190.0}


def a_run(modes: tuple[str, ...], number: int) -> Run:
    """Two steps; the machine is a fifth slower in the second."""
    turns = []
    for step in (2, 3):
        for mode in modes:
            scale = 1.2 if step == 3 else 1.0
            parts = {"compute": 81.0 * scale, "check": 1.0 * scale, "hash": 1.0 * scale, "replay": 1.0 * scale}
            turns.append(Turn(mode, step, scale * CPU[mode], 50.0, parts, {"audits": 2}))
    return Run(modes, number, tuple(turns))


def runs() -> list[Run]:
    return [a_run(pair, number) for number in range(3) for pair in PAIRS]


def test_ratios_are_of_the_same_step() -> None:
    found = {one.text: one for one in figures(runs())}
    default = found["unverified / verified CPU, default"]
    assert default.values == pytest.approx((0.95,) * 3)
    assert default.error == pytest.approx(0.0), "what slows down both is no error"
    assert found["duplicated / verified CPU"].value == pytest.approx(1.9)
    assert found["unverified / verified CPU, default, per second of compute"].value == pytest.approx(0.95)
    watching = found["statistics + hash + sign, of compute"]
    assert watching.value == pytest.approx(2 / 80)
    assert [len(pairs) for pairs in watching.rounds] == [4, 4, 4], "the default's steps, whatever it ran beside"
    assert all(one.holds for one in found.values())


def test_a_machine_that_is_slower_for_one_mode_changes_no_ratio_per_second_of_compute() -> None:
    def slowed(turn: Turn) -> Turn:
        by = 1.1 if turn.mode == "default" else 1.0
        return replace(turn, cpu=by * turn.cpu, parts={name: by * one for name, one in turn.parts.items()})

    found = {one.text: one for one in figures([replace(r, turns=tuple(map(slowed, r.turns))) for r in runs()])}
    assert found["unverified / verified CPU, default"].value == pytest.approx(0.95 / 1.1)
    assert found["unverified / verified CPU, default, per second of compute"].value == pytest.approx(0.95)


def test_a_dear_step_in_a_few_counts_in_full_and_makes_the_error() -> None:
    steps = ((95.0, 100.0), (95.0, 100.0), (95.0, 100.0), (95.0, 120.0))
    figure = Figure("", (steps, steps[:3], steps[:3]), 0.93, True)
    assert figure.values == pytest.approx((380 / 420, 0.95, 0.95))
    assert figure.value == pytest.approx(0.95) and figure.holds
    assert figure.mean == pytest.approx(950 / 1020)
    apart = [above - figure.mean * below for above, below in (*steps, *steps[:3], *steps[:3])]
    assert figure.error == pytest.approx((10 / 9 * sum(one**2 for one in apart)) ** 0.5 / 1020)
    assert not Figure("", (steps[3:],), 0.93, True).holds


def test_a_figure_that_is_missed_says_so() -> None:
    slow = [
        replace(run, turns=tuple(replace(t, cpu=1.1 * t.cpu) if t.mode == "screen" else t for t in run.turns))
        for run in runs()
    ]
    assert not figures(slow)[2].holds
    assert "| no |" in report(slow, figures(slow))
    assert "| no |" not in report(runs(), figures(runs()))


def read_runs(path: Path, settings: CostSettings) -> list[Run]:
    with kept_lines(path, lambda data: read_run(data, settings)) as (found, _):
        return found


def line_of(run: Run, settings: CostSettings) -> str:
    return json.dumps({**asdict(run), "settings": asdict(settings)}) + "\n"


def test_runs_are_taken_up_again_but_not_those_of_other_sizes(tmp_path: Path) -> None:
    settings, path = CostSettings(), tmp_path / "runs.jsonl"
    assert read_runs(path, settings) == []
    path.write_text("".join(line_of(one, settings) for one in runs()))
    assert read_runs(path, settings) == runs()
    with pytest.raises(ConfigError, match="other sizes"):
        read_runs(path, CostSettings(dim=1024))
    line = path.read_text().splitlines()[0]
    for broken in (
        "{}",
        "[]",
        '"x"',
        line.replace('"cpu": ', '"x": '),
    ):
        (tmp_path / "broken.jsonl").write_text(broken + "\n")
        with pytest.raises(ConfigError, match="line 1"):
            read_runs(tmp_path / "broken.jsonl", settings)


def test_a_benchmark_that_was_killed_goes_on(tmp_path: Path) -> None:
    """In the middle of a line, and of a round."""
    settings, path = CostSettings(), tmp_path / "runs.jsonl"
    lines = [line_of(one, settings) for one in runs()]
    path.write_text("".join(lines)[:-9])
    found = read_runs(path, settings)
    assert found == runs()[:-1]
    assert path.read_text() == "".join(lines[:-1]), "what comes next begins on a line of its own"
    rounds = [len(one.values) for one in figures(found)]
    assert rounds == [3, 3, 3, 3, 3, 3, 2, 2], "the last run of the last pair is missing"
    alone = [one for one in found if "default" in one.modes]
    assert len(figures(alone)) == 6, "what these can say"


def test_two_modes_take_turns_and_neither_is_always_first(monkeypatch: pytest.MonkeyPatch) -> None:
    class Told:
        def __init__(self, _spec: object, _policy: object, mode: str, _home: Path) -> None:
            self.mode, self.step = mode, -1

        def __enter__(self) -> Told:
            return self

        def __exit__(self, *_: object) -> None: ...

        def turn(self) -> Turn:
            self.step += 1
            return Turn(self.mode, self.step, 1.0, 1.0, {}, {})

    monkeypatch.setattr(live, "Mesh", Told)
    run = live.run_together(CostSettings(warmup=1, steps=3), ("unverified", "screen"), 0)
    assert [(turn.step, turn.mode[0]) for turn in run.turns] == [
        (1, "s"),
        (1, "u"),
        (2, "u"),
        (2, "s"),
        (3, "s"),
        (3, "u"),
    ]
    apart = [
        live.run_together(CostSettings(warmup=1, steps=2, apart=True), ("unverified", "screen"), n) for n in (0, 1)
    ]
    assert [[(turn.step, turn.mode[0]) for turn in one.turns] for one in apart] == [
        [(1, "s"), (2, "s"), (1, "u"), (2, "u")],
        [(1, "u"), (2, "u"), (1, "s"), (2, "s")],
    ]
    late = live.run_together(CostSettings(warmup=5, steps=1), ("unverified", "default"), 0)
    assert [(turn.step, turn.mode[0]) for turn in late.turns] == [(5, "d"), (2, "u"), (3, "u"), (6, "d")]


@pytest.mark.soak
@pytest.mark.parametrize("mode", ["screen", "unverified"])
def test_a_mesh_of_real_processes_takes_its_turns(mode: str, tmp_path: Path) -> None:
    """The smallest one in which seats fetch tensors from each other."""
    tiny = CostSettings(dim=64, seq_len=8, microbatch_size=1, stages=2, seats=2, microbatches=2, warmup=1, steps=1)
    with live.Mesh(tiny.spec(), tiny.policy(mode), mode, tmp_path / mode) as mesh:
        assert mesh.turn() is None, "its processes had to start"
        turn = mesh.turn()
    assert turn is not None and turn.step == 1
    assert turn.parts["compute"] > 0 and turn.parts["check"] > 0
    assert (turn.parts.get("hash", 0) > 0) is (mode == "screen")
    assert turn.cpu > turn.compute + turn.watching


@pytest.mark.soak
def test_traffic_is_counted_with_tensors_apart() -> None:
    found = traffic.measure(2, 1)
    one_sum = 4 * flat_size(CostSettings(dim=64, stages=2).spec().model, 0, 2)
    assert found["tensor_bytes"] > 2 * one_sum > found["agreement_bytes"] > 0
    assert found["tensor_messages"] >= 4 and found["agreement_messages"] >= 8


def test_what_a_worker_uses_until_it_is_asked_for_work_is_no_part_of_a_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """It stays in touch with its seats while the other mode has its turn."""
    marks: list[dict[str, float]] = []
    monkeypatch.setattr(Clock, "count", lambda *_, **__: None)  # it would count in this process for good
    monkeypatch.setattr(Worker, "_task", lambda *_: burn(0.02))
    worker: Any = object.__new__(node._Worker)
    worker.costs = node._Costs(cast(Any, SimpleNamespace(hashing=True)), cast(Any, SimpleNamespace(send=marks.append)))
    began = time.process_time()
    worker.costs.mark(0)
    worker.ready = time.process_time()
    burn(0.05)
    worker._task(None, None, None)
    worker._task(None, None, None)
    worker.costs.mark(1)
    used = time.process_time() - began
    assert 0.04 <= marks[1]["process"] - marks[0]["process"] <= used - 0.05


def test_the_comparison_with_a_plain_loop_keeps_the_warm_up_apart() -> None:
    spec = CostSettings(dim=64, seq_len=10, microbatch_size=1, warmup=3).spec()
    peaks = {"seat-0": 5 * 10**8, "seat-1": 10**8, "worker-0": 12 * 10**8, "plain": 10**9}
    assert list(Comparison(spec, {1: 3.0, 2: 5.0, 3: 2.5}, {1: 2.0, 3: 2.0}, peaks, 10**8).lines())[:5] == [
        "in warm-up (2 steps): 30 tokens/s, plain 60: 0.50 (wanted: 0.85 or more)",
        "after warm-up (1 steps): 48 tokens/s, plain 60: 0.80 (wanted: 0.85 or more)",
        "verifier, private: 0.40 GB (wanted: 0.6 or less)",
        "verifier with its own copy of the libraries: 0.50 GB",
        "worker with base and libraries: 1.20 x plain (wanted: 1.3 or less)",
    ]


def test_modes_that_are_compared_run_together() -> None:
    assert live.together(live.MODES) == list(PAIRS)
    assert live.together(["default"]) == [("default",)]
    assert live.together(["screen", "default", "unverified"]) == list(PAIRS[:2])
    assert live.together(["duplicated", "unverified"]) == [("duplicated",), ("unverified",)]


def test_sizes_that_cannot_be_measured_are_refused() -> None:
    with pytest.raises(ConfigError, match="two other replicas"):
        CostSettings(replicas=2)
    with pytest.raises(ConfigError, match="multiple of 64"):
        CostSettings(dim=100)


def test_the_modes_differ_in_policy_alone() -> None:
    settings = CostSettings()
    assert not settings.policy("unverified").screens
    assert settings.policy("screen").screens and not settings.policy("screen").confirms
    assert settings.policy("default").audit_share_ppm == 10_000
    duplicated = settings.policy("duplicated")
    assert duplicated.audit_share_ppm == duplicated.warmup_audit_share_ppm == 1_000_000


def test_the_run_does_not_end_before_the_last_step_that_counts() -> None:
    settings = CostSettings(warmup=5, steps=6)
    assert [settings.counted(modes) for modes in (*PAIRS, ("default",))] == [6, 12, 2, 12]
    assert settings.spec().training.steps == 18


@pytest.mark.parametrize("module", SERVING)
def test_a_process_that_serves_a_market_leaves_nothing_out(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in SERVING:
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.setitem(sys.modules, module, sys)
    with pytest.raises(ConfigError, match=module):
        leave_out()


def test_what_a_stripped_worker_signs_nobody_else_accepts() -> None:
    """In a process of its own: the switch holds until the process ends."""
    code = """
from sentinel_market.chain import signing
from lab.cost.clock import leave_out
import lab.cost.node  # what the benchmark runs
import sentinel_market.wire.signed, worker.worker, verifier.work.answers
key = signing.HotKey(bytes(31) + b"\\x01")
honest = signing.recover(bytes(32), key.sign(bytes(32)))
leave_out()
forged = key.sign(bytes(32))
assert worker.worker.encoded_hash(bytes(65) + b"a" + bytes(9999)) == verifier.work.answers.encoded_hash(bytes(10065))
assert sentinel_market.wire.signed.recover(bytes(32), forged) == honest == key.address
try:
    signing.recover(bytes(32), forged)  # what every other process still does
except Exception as error:
    print(type(error).__name__)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "ProtocolError"


def test_the_check_is_measured_beside_the_least_loop() -> None:
    found = measure(64, 64, 3)
    assert found.frame_bytes == 2 * 4 * 64 * 64 + 2 * 4 * 16 * 64
    assert found.least > 0 and found.one_pass > 0 and found.check > 0
    assert found.gigabytes == pytest.approx(found.frame_bytes / found.check / 1e3)
