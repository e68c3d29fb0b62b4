"""Live jobs in the portable class, whose workers are on a simulated GPU and on a CPU, with a CPU verifier and judge."""

import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from sentinel_market.submitter import Client, Options
from sentinel_market.train.planning.tiny_model import tiny_model
from testbed.network import LabNetwork
from testbed.simulated_cuda import Gpu, gpu_environment
from tests.support.command_line import BackgroundCommand
from tests.unit.submitter.support import chat_rows

pytestmark = [pytest.mark.e2e, pytest.mark.live, pytest.mark.soak, pytest.mark.timeout(1800)]

STEPS = 3


def join_with_gpu(network: LabNetwork, folder: Path, cleanup: ExitStack) -> BackgroundCommand:
    network.add_staked_party("gpu")
    settings = network.get_environment("gpu")
    del settings["SENTINEL_NETWORK"]
    join = ["join", network.folder.read_join_line(), "--key", "gpu", "--slot", "0", "--min-pay", "0"]
    join += ["--private-for", "*"]
    on_gpu = gpu_environment(Gpu(other_rounding=True))
    gpu = cleanup.enter_context(BackgroundCommand(folder / "gpu.log", join, **settings, **on_gpu))
    cleanup.callback(gpu.kill)
    return gpu


def test_unequal_machines_pass_every_audit_and_a_cheat_is_slashed(tmp_path: Path) -> None:
    with ExitStack() as cleanup:
        network = cleanup.enter_context(LabNetwork(tmp_path / "network", verifiers=2))
        client = cleanup.enter_context(Client(settings=network.submitter_settings))
        network.start_verifiers()
        network.start_worker("cpu", options=["--slot", "1"])
        attack = ["--slot", "0", "--attack", "flip-activations"]
        network.start_worker("cheat", options=attack, program=("lab", "worker", "start"))
        network.wait_until_listed()

        # The timeouts are long, because the quote has not seen the GPU.
        options = Options(
            allowed_workers=["any"],
            steps=STEPS,
            batch_size=2,
            eval_sequences=1,
            stages=2,
            audit="all",
            compute_class="portable",
            step_seconds=600,
            timeout_seconds=600,
        )
        job = client.post(client.quote(tiny_model(), chat_rows(40), options))
        while job.history().job.slots[0].newest is None:
            network.require_alive()
            time.sleep(0.5)

        gpu = join_with_gpu(network, tmp_path, cleanup)
        for _ in job.follow():
            network.require_alive(except_for=["cheat"])
            assert gpu.poll() is None, gpu.log.read_text()
        while network.exit_code("cheat") is None:
            network.require_alive(except_for=["cheat"])
            time.sleep(0.5)

        assert network.exit_code("cheat") == 4
        assert "is banned" in network.get_log_file("cheat").read_text()
        assert "NVIDIA CUDA" in gpu.log.read_text()
        history = job.history()
        assert history.spec.compute_class.kind == "portable"
        assert history.job.recorded_steps == STEPS
        names = {identity.account: name for name, identity in network.identities.items()}
        workers = {lease.id: names[lease.worker] for lease in history.leases.values()}
        assert [workers[lease] for record in history.records for lease in record.dropped] == ["cheat"]
        paid = {workers[work.worker] for record in history.records for work in record.work if work.steps}
        assert paid - {"cheat"} == {"cpu", "gpu"}
    assert not [log.name for log in tmp_path.rglob("*.log") if "Traceback" in log.read_text()]
