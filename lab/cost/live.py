"""What verification costs on the live path, in CPU seconds over all processes (``sentinel-lab bench cost``).

Four modes of the same processes, routes and seed: *unverified* (policy none, nothing hashed or signed), *screen* (every
frame screened, hashed and signed; no confirmation, no audits), *default*, and *duplicated* (every unit of work done
again by another replica). Two that are compared live side by side and take turns step by step, so that a shared machine
whose speed drifts is as fast for one as for the other.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from lab.corpus import small_llama
from lab.cost.figures import Run, Turn
from lab.cost.job import bench_job
from lab.cost.node import NodePlan, run_node
from lab.lines import kept_lines
from sentinel_market.check.policy import PPM, Policy
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.errors import ConfigError, Fatal

MODES = ("unverified", "screen", "default", "duplicated")
PAIRS = (("unverified", "screen"), ("unverified", "default"), ("duplicated", "default"))
GRACE_SECONDS = 5.0
STEP_SECONDS = 600.0
SETTLING = 2
_FAR = 1000.0


@dataclass(frozen=True, kw_only=True)
class CostSettings:
    """Sizes of the runs. The first ``warmup`` steps of the default policy, in which baselines warm up, do not count; in
    other modes only processes have to settle, in SETTLING steps. Then ``steps`` count: twice as many where the default
    is measured, few of whose frames are looked at again, and a third where all are.
    ``apart``: where two meshes do not fit into memory, one mode does all its steps, then the other."""

    seed: int = 0
    dim: int = 512
    seq_len: int = 256
    microbatch_size: int = 8
    stages: int = 3
    replicas: int = 3
    seats: int = 3
    microbatches: int = 12
    warmup: int = 14
    steps: int = 5
    audit_ppm: int = 10_000
    apart: bool = False

    def __post_init__(self) -> None:
        if self.replicas < 3:
            raise ConfigError(f"--replicas {self.replicas}: a replay needs two other replicas; use at least 3")
        if self.dim % 64:
            raise ConfigError(f"--dim {self.dim} must be a multiple of 64")
        if self.microbatches < self.seats:
            raise ConfigError(f"--microbatches {self.microbatches}: each of {self.seats} seats drives at least one")

    def uncounted(self, mode: str) -> int:
        """How many steps of a mode come before those."""
        return self.warmup if mode == "default" else min(SETTLING, self.warmup)

    def counted(self, modes: Sequence[str]) -> int:
        """How many steps count of each of these modes, when they take turns."""
        if "duplicated" in modes:
            return max(1, self.steps // 3)
        return 2 * self.steps if "default" in modes else self.steps

    def policy(self, mode: str) -> Policy:
        """The policy of a mode. The default audits nothing while it warms up, which is not counted."""
        if mode == "duplicated":
            return Policy(audit_share_ppm=PPM, warmup_audit_share_ppm=PPM)
        default = Policy(audit_share_ppm=self.audit_ppm, warmup_audit_share_ppm=0)
        if mode == "unverified":
            return replace(default, name="none")
        if mode == "screen":
            # Fences out of reach: every frame is judged, and no chance flag stops a run that nobody could clear.
            return replace(default, name="screen", k_early=_FAR, k_init=_FAR, k_max=_FAR)
        return default

    def spec(self) -> JobSpec:
        """The job: one layer a stage. It does not end before the last step that counts."""
        heads, ffn = self.dim // 64, self.dim * 8 // 3 // 64 * 64
        model = small_llama(
            dim=self.dim, num_layers=self.stages, num_heads=heads, num_kv_heads=heads, ffn_dim=ffn, seq_len=self.seq_len
        )
        return bench_job(
            model,
            self.warmup + 2 * self.steps + 1,
            seed=self.seed,
            training__microbatches=self.microbatches,
            training__microbatch_size=self.microbatch_size,
            training__learning_rate="0.0003",
            parallelism__stages=self.stages,
            parallelism__replicas=self.replicas,
            seats__num=self.seats,
            seats__quorum=2 * self.seats // 3 + 1,
            verification__audit_ppm=max(self.audit_ppm, 1),
            verification__warmup_audit_ppm=1,
            verification__warmup_steps=self.warmup,
        )


class Mesh:
    """The processes of one mode. They stand still but while ``turn`` runs."""

    def __init__(self, spec: JobSpec, policy: Policy, mode: str, home: Path) -> None:
        home.mkdir()
        self.mode = mode
        self._plan = NodePlan(
            spec=spec,
            policy=policy,
            hashing=mode != "unverified",
            counts_traffic=mode == "traffic",
            ports=_free_ports(spec.seats.num),
            home=home,
        )
        self._step = 0
        self._marks: dict[str, dict[str, Any]] = {}
        self._processes: dict[str, ForkServerProcess] = {}
        self._lines: dict[str, Connection] = {}
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["lab.cost.node", "peft", "transformers.models.llama.modeling_llama"])
        for name in self._plan.names():
            mine, theirs = context.Pipe()
            process = context.Process(target=run_node, args=(self._plan, name, theirs), name=name)
            process.start()
            theirs.close()
            self._processes[name], self._lines[name] = process, mine

    @property
    def pids(self) -> dict[str, int]:
        return {name: process.pid for name, process in self._processes.items() if process.pid is not None}

    @property
    def traffic(self) -> Counter[str]:
        """Between the seats so far. Only the mode "traffic" counts it, because that costs CPU time."""
        return sum((mark["traffic"] for mark in self._marks.values() if "traffic" in mark), Counter())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        _stop(list(self._processes.values()))

    def turn(self) -> Turn | None:
        """One step, and what it cost; None for the first, whose processes have to start. Fatal with the last words of a
        process that ends, or on a time-out."""
        began = time.monotonic()
        for name, line in self._lines.items():
            if name.startswith("seat"):
                line.send(self._step)
        self._step += 1
        before, self._marks = self._marks, self._await_marks()
        if not before:
            return None
        marks = [(before[name], mark) for name, mark in self._marks.items()]
        return turn_of(self.mode, self._step - 1, time.monotonic() - began, marks)

    def _await_marks(self) -> dict[str, dict[str, Any]]:
        """What every process says when it has come to the step that is next."""
        names = {line: name for name, line in self._lines.items()}
        marks: dict[str, dict[str, Any]] = {}
        until = time.monotonic() + STEP_SECONDS
        while len(marks) < len(names):
            ready = wait(list(names), max(0.0, until - time.monotonic()))
            if not ready:
                raise Fatal(f"a step took longer than {STEP_SECONDS:g} s; give smaller sizes")
            for line in ready:
                assert isinstance(line, Connection)
                try:
                    mark = line.recv()
                except (EOFError, ConnectionError):
                    self._ended(names[line])
                if mark["step"] == self._step:
                    marks[names[line]] = mark
        return marks

    def _ended(self, name: str) -> None:
        self._processes[name].join(GRACE_SECONDS)
        log = self._plan.log(name)
        words = log.read_text(errors="replace").splitlines()[-5:] if log.exists() else []
        code = self._processes[name].exitcode
        raise Fatal("\n".join([f"{name} of the benchmark ended with exit code {code}", *words]))


def turn_of(mode: str, step: int, wall: float, marks: Sequence[tuple[dict[str, Any], dict[str, Any]]]) -> Turn:
    """What was used between the marks of all processes: (first, last) a process."""
    parts: dict[str, float] = {}
    looks: dict[str, int] = {}
    for first, last in marks:
        before = {**first["clock"], **first.get("sections", {}), "replay": first.get("replay", 0.0)}
        after = {**last["clock"], **last.get("sections", {}), "replay": last.get("replay", 0.0)}
        if "sections" in last:
            # A seat's own recomputes go through no StageRunner; its meter knows them, with their sketches.
            after["sketch"] = before["sketch"] = 0.0
        for name, seconds in after.items():
            parts[name] = parts.get(name, 0.0) + seconds - before.get(name, 0.0)
        for what, count in last.get("looks", {}).items():
            looks[what] = looks.get(what, 0) + count - first["looks"].get(what, 0)
    cpu = sum(last["process"] - first["process"] for first, last in marks)
    return Turn(mode, step, cpu, wall, parts, looks)


def run_together(settings: CostSettings, modes: tuple[str, ...], number: int) -> Run:
    """Meshes of these modes side by side, each step of one beside the same step of the other, now one first and now the
    other: what changes slowly weighs on both alike. Or one mesh after the other, where they are to be ``apart``."""
    order = modes if number % 2 else modes[::-1]
    turns: list[Turn] = []
    for some in [(mode,) for mode in order] if settings.apart else [order]:
        turns += _steps(settings, some, settings.counted(modes))
    return Run(modes, number, tuple(turns))


def _steps(settings: CostSettings, modes: tuple[str, ...], count: int) -> Iterator[Turn]:
    """The turns that count, of meshes that live at the same time. Whoever warms up longer begins earlier, alone."""
    with tempfile.TemporaryDirectory(prefix="sentinel-cost-") as name, contextlib.ExitStack() as stack:
        meshes = [
            stack.enter_context(Mesh(settings.spec(), settings.policy(mode), mode, Path(name) / mode)) for mode in modes
        ]
        for step in range(-max(settings.uncounted(mode) for mode in modes), count):
            for mesh in reversed(meshes) if step % 2 else meshes:
                if step < -settings.uncounted(mesh.mode):
                    continue
                turn = mesh.turn()
                if turn is not None and step >= 0:
                    yield turn


def _free_ports(count: int) -> tuple[int, ...]:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return tuple(int(one.getsockname()[1]) for one in sockets)


def _stop(processes: list[ForkServerProcess]) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        for process in processes:
            if process.is_alive() and process.pid is not None:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process.pid, number)
        until = time.monotonic() + GRACE_SECONDS
        for process in processes:
            process.join(max(0.0, until - time.monotonic()))


def read_run(data: dict[str, Any], settings: CostSettings) -> Run:
    """A run from its line; ConfigError where it is one of other settings."""
    if data["settings"] != asdict(settings):
        raise ConfigError("a run of other sizes")
    return Run(tuple(data["modes"]), data["round"], tuple(Turn(**turn) for turn in data["turns"]))


def together(modes: Sequence[str]) -> list[tuple[str, ...]]:
    """Which of these modes take turns; one that is compared with no other runs alone."""
    pairs: list[tuple[str, ...]] = [pair for pair in PAIRS if set(pair) <= set(modes)]
    return pairs + [(mode,) for mode in modes if not any(mode in pair for pair in pairs)]


def measure(
    settings: CostSettings, rounds: int, path: Path | None, say: Callable[[str], None], modes: Sequence[str] = MODES
) -> list[Run]:
    """Each pair in turn, ``rounds`` times; runs that the file holds are not done again."""
    with kept_lines(path, lambda data: read_run(data, settings)) as (runs, keep):
        done = {(run.modes, run.round) for run in runs}
        for number in range(rounds):
            for some in together(modes):
                if (some, number) in done:
                    continue
                run = run_together(settings, some, number)
                spent = ", ".join(f"{mode} {sum(turn.cpu for turn in run.of(mode)):.1f} CPU s" for mode in some)
                say(f"round {number + 1} of {rounds}: {spent}")
                runs.append(run)
                keep({**asdict(run), "settings": asdict(settings)})
    return runs
