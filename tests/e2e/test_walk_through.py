"""A job on a shared network with one command for each role. A cheat takes the slot before the honest worker."""

import json
import re
import signal
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from testbed.localnet import UNIT
from tests.support.command_line import PASSWORD, BackgroundCommand, CommandLine
from tests.support.shared_network import run_shared_network

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(900)]
DATA = Path(__file__).parents[2] / "examples" / "commands" / "train.jsonl"


def test_one_command_for_each_role(tmp_path: Path) -> None:
    home, cheat_home = tmp_path / "member", tmp_path / "cheat"
    member = partial(CommandLine(home), SENTINEL_PASSWORD=None)

    with ExitStack() as cleanup:
        shared = cleanup.enter_context(run_shared_network(tmp_path))
        tune = ["tune", "tiny", str(DATA), "--offline", "--steps", "20", "--local-steps", "2", "--out", "my-model"]
        tune += ["--network", shared.join_line, "--report-to", "tensorboard"]

        def start(name: str, arguments: list[str], **options: str) -> BackgroundCommand:
            program = cleanup.enter_context(BackgroundCommand(tmp_path / f"{name}.log", arguments, **options))
            cleanup.callback(program.kill)
            return program

        def read_status() -> dict[str, dict[str, object]]:
            return {key["name"]: key for key in json.loads(member("status", "--json").stdout)}

        worker = start("worker", ["join", shared.join_line], SENTINEL_HOME=str(home))
        mal = CommandLine(cheat_home)
        shared.network.save(cheat_home / "network.json")
        mal("key", "new", "mal", "--light")
        mal("network", "faucet", "mal")
        mal("stake", "add", "mal", 10)
        attack = ["worker", "start", "mal", "--attack", "flip-gradient"]
        as_cheat = {"module": "lab", "SENTINEL_HOME": str(cheat_home), "SENTINEL_PASSWORD": PASSWORD}
        cheat = start("first lie", attack, **as_cheat)

        for program in (worker, cheat):
            program.wait_for("Waiting for a job as")
        while not re.search(r"Online +yes", member("network", "verifiers").output):
            time.sleep(1)
        assert read_status()["worker"]["pid"] == worker.pid
        worker.send_signal(signal.SIGSTOP)
        submitter = start("tune", tune, SENTINEL_HOME=str(home))
        submitter.wait_for(f"{shared.url}/#/job/1")
        cheat.wait_for("this worker was dropped")  # One false update is not reported, so the cheat has to try again.
        cheat.send_signal(signal.SIGINT)
        cheat.wait()
        cheat = start("cheat", attack, **as_cheat)
        cheat.wait_for("claimed slot")
        worker.send_signal(signal.SIGCONT)

        assert submitter.wait() == 0, submitter.log.read_text()
        member("model", "verify", tmp_path / "my-model", "--chain")
        curves = EventAccumulator(str(tmp_path / "runs" / "my-model")).Reload()
        assert [point.step for point in curves.Scalars("train/loss")] == list(range(2, 21, 2))
        assert curves.Scalars("eval/loss")[-1].step == 20

        (case,) = json.loads(member("case", "list", "submitter", "--job", 1, "--json").stdout)
        assert "report against worker" in submitter.log.read_text()  # The job may end before the judge has ruled.
        assert "admitted verifier" in member("case", "pull", "submitter", 1, case["id"], "evidence", code=2).output
        owner = partial(CommandLine(shared.home), SENTINEL_PASSWORD=None)
        assert "not empty" in owner("case", "pull", "operator", 1, case["id"], tmp_path, code=2).output
        owner("case", "pull", "operator", 1, case["id"][:8], tmp_path / "evidence")
        assert json.loads(member("case", "replay", tmp_path / "evidence", "--json").stdout)["outcome"] == "upheld"

        assert cheat.wait() == 4
        assert "is banned" in cheat.log.read_text()
        (cheat_home / "network.json").unlink()
        assert "is banned" in mal("join", shared.join_line, "--key", "mal", code=2).output

        worker.send_signal(signal.SIGINT)
        assert worker.wait() == 0
        before = read_status()
        assert before["worker"]["pid"] is None
        assert _wealth(before["worker"]) > 100 * UNIT > _wealth(before["submitter"])
        member("send", "all", "submitter", "--key", "worker", "--yes")
        after = read_status()
        assert _wealth(after["worker"]) == int(str(after["worker"]["unbonding"])) > 0
        assert sum(map(_wealth, after.values())) == sum(map(_wealth, before.values()))
    assert not [log.name for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]


def _wealth(status: dict[str, object]) -> int:
    return sum(int(str(status[name])) for name in ("wallet", "balance", "stake", "unbonding"))
