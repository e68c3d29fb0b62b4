"""The demo with the tiny model. All else is real: a chain, a coordinator, and seven parties as processes."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

import psutil
import pytest

from lab.demo.summary import Summary, find_failures
from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import coordinator_fee
from sentinel_market.utils.amounts import parse_amount
from testbed.network import PASSWORD
from tests.support.command_line import CommandLine

pytestmark = [pytest.mark.e2e, pytest.mark.live, pytest.mark.soak, pytest.mark.timeout(900)]
ROUND_STEPS = 4


@dataclass(frozen=True)
class FinishedDemo:
    folder: Path
    output: str
    summary: Summary


@contextmanager
def running_demo(out: Path) -> Iterator[subprocess.Popen[str]]:
    """Run the demo with a mark in its environment, which all its descendants inherit."""
    with subprocess.Popen(
        [sys.executable, "-m", "lab", "demo", "--offline", "--seed", "1", "--out", str(out)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=os.environ | {"DEMO_MARK": str(out)},
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def list_processes(out: Path) -> list[psutil.Process]:
    processes = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.environ().get("DEMO_MARK") == str(out):
                processes.append(process)
    return processes


def wait_for_first_step(process: subprocess.Popen[str]) -> None:
    assert any(line.startswith("step ") for line in process.stdout or ()), "the demo ended before its first step"


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> FinishedDemo:
    out = tmp_path_factory.mktemp("runs")
    with running_demo(out) as process:
        output, _ = process.communicate()
    assert process.returncode == 0, output
    assert list_processes(out) == []
    (folder,) = out.iterdir()
    return FinishedDemo(folder, output, Summary.model_validate_json((folder / "summary.json").read_text()))


def test_both_cheats_are_found_slashed_and_replaced_and_the_killed_come_back(demo: FinishedDemo) -> None:
    summary = demo.summary
    late_cheat, early_cheat, first_stage, last_stage = summary.workers
    assert late_cheat.finding is not None
    assert early_cheat.finding is not None
    assert late_cheat.finding.trigger is Trigger.EMA_CHECK
    assert late_cheat.finding.step == late_cheat.first_false_step
    assert "activation of stage 0" in late_cheat.finding.details
    assert early_cheat.finding.trigger is Trigger.RANDOM_AUDIT
    assert 1 < early_cheat.finding.step <= ROUND_STEPS
    assert "gradient is 1 % off" in early_cheat.finding.reason

    parties = [*summary.workers, *summary.verifiers]
    assert len({party.address for party in parties}) == 6
    assert [party.name for party in parties if party.stake_after != party.stake_before] == ["worker-1", "worker-2"]
    assert [worker.name for worker in summary.workers if worker.banned] == ["worker-1", "worker-2"]
    assert all(cheat.signers == ["verifier", "judge"] for cheat in (late_cheat, early_cheat))

    assert late_cheat.steps == 2 * ROUND_STEPS
    assert first_stage.steps == summary.steps - 2 * ROUND_STEPS
    assert early_cheat.steps == 0
    assert last_stage.steps == summary.steps
    assert first_stage.paid + last_stage.paid > summary.job.budget / 2
    assert late_cheat.slashed > late_cheat.paid
    assert summary.job.fee > coordinator_fee(summary.job.paid, ShareOptions().fee_bps), "storage is paid for"
    assert summary.verifiers[0].paid > parse_amount(ShareOptions().gas_price)

    assert [victim.role for victim in summary.killed] == ["verifier", "worker"]
    for victim in summary.killed:
        assert victim.back_at_step is not None
        assert 0 < victim.step < victim.back_at_step <= summary.steps
        log = (demo.folder / "logs" / f"{victim.name}.log").read_text()
        assert log.count(f" run {victim.role} {victim.name} ") == 2


def test_the_output_names_each_event_once_and_the_logs_hold_no_secret(demo: FinishedDemo) -> None:
    for event in ("The EMA check flagged worker-1", "worker-1 was slashed", "worker-2 was slashed"):
        assert demo.output.count(event) == 1
    assert re.search(r"The Court contract is at 0x\w{40}", demo.output)
    for cheat in demo.summary.workers[:2]:
        reporters = re.findall(rf"(\S+) signed a report against {cheat.name}", demo.output)
        assert reporters == cheat.signers[:1]
    assert len(set(re.findall(r"transaction 0x[0-9a-f]{64}", demo.output))) == 2
    assert "Exact answers to 40 validation requests: 0 % before" in demo.output
    # worker-1 was paid for two rounds before it cheated. The model card has the way back, and the terminal the reason.
    assert "job pull" in (demo.folder / "model" / "README.md").read_text()
    assert "job pull" not in demo.output
    assert " ".join(demo.output.split()).count("audits are a sample, and worker-1 was paid") == 1

    logs = "".join(log.read_text() for log in (demo.folder / "logs").iterdir())
    assert "Traceback" not in logs
    for name in ("worker-3", "verifier"):
        keystore = Keystore(demo.folder / "homes" / name / "keys")
        assert keystore.open_hot(name, PASSWORD)._key.to_bytes().hex() not in logs


def test_the_files_are_of_use_without_the_network(demo: FinishedDemo, tmp_path: Path) -> None:
    assert "slashed and banned" in (demo.folder / "report.html").read_text()
    assert (demo.folder / "model" / "model.safetensors").is_file()
    assert sorted(path.name for path in (demo.folder / "evidence").iterdir()) == ["worker-1", "worker-2"]
    CommandLine(tmp_path)("case", "replay", demo.folder / "evidence" / "worker-1")

    figure = ElementTree.parse(demo.folder / "figure.svg").getroot()
    loss, threshold, metric = (line.attrib["points"].split() for line in figure.iterfind("{*}polyline"))
    assert len(loss) == demo.summary.steps
    honest, limit, false = (float(point.split(",")[1]) for point in (metric[-2], threshold[-1], metric[-1]))
    assert min(honest, false) < limit < max(honest, false)
    assert sum("is slashed 6.00 TEST" in text for text in figure.itertext()) == 2


def test_each_check_of_the_demo_can_fail(demo: FinishedDemo) -> None:
    assert find_failures(demo.summary) == []
    for group, index, changes, failure in (
        ("workers", 0, {"banned": False}, "worker-1 cheats, and is slashed and banned"),
        ("workers", 0, {"finding": None}, "the EMA check has found a cheat"),
        ("workers", 0, {"signers": ["verifier"]}, "the judge has signed the report against worker-1"),
        ("workers", 0, {"stake_after": 0}, "worker-1 loses only its slash and its deposit"),
        ("workers", 1, {"finding": None}, "a random audit has found a cheat"),
        ("workers", 1, {"steps": 2}, "worker-2 is paid for no false step"),
        ("workers", 2, {"stake_after": 0}, "worker-3 is honest"),
        ("workers", 3, {"received": 0}, "worker-4 has received its pay"),
        ("verifiers", 0, {"received": 0}, "verifier has received its pay"),
        ("verifiers", 1, {"paid": 1}, "the chain has paid what the records say"),
    ):
        summary = demo.summary.model_copy(deep=True)
        parties = getattr(summary, group)
        parties[index] = parties[index].model_copy(update=changes)
        assert failure in "\n".join(find_failures(summary))


def test_ctrl_c_leaves_no_process(tmp_path: Path) -> None:
    with running_demo(tmp_path) as process:
        wait_for_first_step(process)
        assert len(list_processes(tmp_path)) > 10
        os.killpg(process.pid, signal.SIGINT)
        output, _ = process.communicate()
    assert process.returncode == 130
    assert "Traceback" not in output
    assert list_processes(tmp_path) == []


def test_kill_9_leaves_no_process(tmp_path: Path) -> None:
    with running_demo(tmp_path) as process:
        wait_for_first_step(process)
        assert len(list_processes(tmp_path)) > 10
        process.kill()
    deadline = time.monotonic() + 120
    while list_processes(tmp_path) and time.monotonic() < deadline:
        time.sleep(0.2)
    assert list_processes(tmp_path) == []
