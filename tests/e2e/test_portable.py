"""A live job in the portable class, whose stages are on a simulated GPU and on an old CPU, with CPU verifiers."""

from __future__ import annotations

import re
import signal
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.submitter.receipt import read_receipt
from tests.support.command_line import PASSWORD, BackgroundCommand, CommandLine
from tests.support.shared_network import run_shared_network
from tests.support.simulated_cuda import Gpu, gpu_environment

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1800)]

DATA = Path(__file__).parents[2] / "examples" / "commands" / "train.jsonl"
STEPS = 4
OLD_PROCESSOR = {
    "ATEN_CPU_CAPABILITY": "default",
    "MKL_CBWR": "AVX2",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
}


def test_unequal_machines_pass_every_audit_and_a_cheat_is_slashed(tmp_path: Path) -> None:
    machines = {"gpu": gpu_environment(Gpu(other_rounding=True)), "cpu": OLD_PROCESSOR}
    with ExitStack() as cleanup:
        shared = cleanup.enter_context(run_shared_network(tmp_path))

        def start(name: str, arguments: list[str], **options: str) -> BackgroundCommand:
            options |= {"SENTINEL_HOME": str(tmp_path / name), "SENTINEL_PASSWORD": PASSWORD}
            program = cleanup.enter_context(BackgroundCommand(tmp_path / f"{name}.log", arguments, **options))
            cleanup.callback(program.kill)
            return program

        workers = {name: start(name, ["join", shared.join_line], **machine) for name, machine in machines.items()}
        mal = CommandLine(tmp_path / "cheat")
        shared.network.save(mal.home / "network.json")
        mal("key", "new", "mal", "--light")
        mal("network", "faucet", "mal")
        mal("stake", "deposit", "mal", 10)
        replace(shared.network, local=True).save(mal.home / "network.json")  # The lab attacks no other network.
        cheat = start("cheat", ["worker", "start", "mal", "--attack", "nudge-gradient"], module="lab")

        for worker in workers.values():
            worker.wait_for("Waiting for a job as")
        while len(re.findall(r"Online +yes", CommandLine(shared.home)("network", "verifiers").output)) < 2:
            time.sleep(1)
        tune = ["tune", "tiny", str(DATA), "--offline", "--network", shared.join_line, "--out", "model"]
        tune += ["--steps", str(STEPS), "--batch-size", "2", "--stages", "2", "--audit", "all"]
        submitter = start("submitter", [*tune, "--compute-class", "portable"])
        # The honest workers wait until the cheat has a slot.
        for worker in workers.values():
            worker.send_signal(signal.SIGSTOP)
        submitter.wait_for(f"{shared.url}/#/job/1")
        cheat.wait_for("claimed slot")
        for worker in workers.values():
            worker.send_signal(signal.SIGCONT)

        assert submitter.wait() == 0, submitter.log.read_text()
        assert cheat.wait() == 4 and "is banned" in cheat.log.read_text()
        assert read_receipt(tmp_path / "model").spec.compute_class.kind == "portable"
        chain = cleanup.enter_context(closing(ChainClient.connect(shared.network)))
        job = chain.market.get_job(str(chain.market.find_job_id(1)))
        records = chain.market.list_records(job)
        assert records[-1].cursors == (STEPS,)
        (dropped,) = [worker for record in records for worker in record.dropped]
        assert chain.vault.get_account(chain.market.get_lease(job.id, dropped).worker).banned
        paid = {work.worker for record in records for work in record.work if work.steps} - {dropped}
        assert len({chain.market.get_lease(job.id, worker).worker for worker in paid}) == len(workers)
        assert re.search(r"tensor cores.*Depositing", workers["gpu"].log.read_text(), re.DOTALL)
    assert not [log.name for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
