"""A real worker that has only its hot key, and whose machine vanishes."""

import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from lab.bench.programs import make_spec, post_job, process_tree
from sentinel_market.network.keys import Keystore
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import Job
from testbed.corpus import python_sources, small_llama
from testbed.localnet import UNIT, new_key
from testbed.network import WITHOUT_FEES, LabNetwork
from tests.support.command_line import PASSWORD, BackgroundCommand, CommandLine

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.live, pytest.mark.timeout(900)]

SEQ_LEN = 16


def kill(command: BackgroundCommand) -> None:
    if command.poll() is None:
        for process in process_tree(command.pid):
            with suppress(psutil.NoSuchProcess):
                process.kill()
    command.wait()


def test_the_pay_of_a_worker_that_is_killed_with_its_disk_reaches_the_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("TORCH_COMPILE_DISABLE", "1")
    model = small_llama(dim=32, num_layers=2, num_heads=2, num_kv_heads=2, ffn_dim=64, seq_len=SEQ_LEN)
    spec = make_spec(model, rounds=RoundsSection(steps=2, seconds=20), num_audits=1, steps=2000)
    owner, recipient = CommandLine(tmp_path / "owner"), new_key().address
    options = {**WITHOUT_FEES, "contact_seconds": 20}

    with LabNetwork(tmp_path / "network", options=options) as network, ExitStack() as machines:
        network.start_verifiers()
        chain, line = network.reader, network.network.join_line(network.url)
        payer = Keystore(owner.home / "keys").create("fleet", PASSWORD, light=True).account
        network.chain.fund(network.network, gas=[payer], amounts={payer: 10 * UNIT})
        owner("fleet", line, "--workers", 1, "--stake", 10, "--recipient", recipient, "--yes")
        variable, hot_key = (owner.home / "fleet" / "fleet-1.env").read_text().strip().split("=")
        account = hot_key.partition(":")[0]

        def rent(name: str) -> BackgroundCommand:
            settings = {"SENTINEL_HOME": str(tmp_path / name), variable: hot_key}
            machine = BackgroundCommand(tmp_path / f"{name}.log", ["join", line, "--min-pay", "0"], **settings)
            machines.callback(kill, machine)
            return machine

        def wait_until(condition: Callable[[Job], object]) -> Job:
            while not condition(job := chain.market.get_job(job_id)):
                network.require_alive()
                time.sleep(0.5)
            return job

        first = rent("first")
        first.wait_for("Waiting for a job")
        second = rent("second")
        second.wait_for("Another machine is listed")
        job_id = post_job(network, spec, python_sources().corpus(SEQ_LEN).to_bytes())
        wait_until(lambda job: job.recorded_steps >= 4 or first.poll() is not None)
        kill(second)
        kill(first)
        shutil.rmtree(tmp_path / "first")
        steps = chain.market.get_position(job_id, account).steps
        assert steps.held + steps.released > 0, first.log.read_text()

        wait_until(lambda job: not job.holders and not job.payroll.steps.held)
        owner("stake", "withdraw", "fleet-1")
        job = chain.market.get_job(job_id)
        assert chain.token.balance_of(recipient) == job.recorded_steps * job.terms.price > 0

    assert "loading" not in second.log.read_text()
    for machine in (first, second):
        for unwanted in ("[y/N]", "Traceback", hot_key[-64:]):
            assert unwanted not in machine.log.read_text()
