"""A worker of two ranks that torchrun has started, in live jobs in which every step is audited."""

import os
import pty
import signal
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from lab.bench.programs import post_job
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.node.process.job_process import native_class
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, LeaseId
from testbed.market import make_spec
from testbed.models import chats, load_test_model, write_model
from testbed.network import COORDINATOR, PASSWORD, WITHOUT_FEES, LabNetwork
from tests.e2e.test_killed import assert_exact

pytestmark = [pytest.mark.e2e, pytest.mark.live, pytest.mark.soak, pytest.mark.timeout(900)]

NAME = "ranks"


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> ModelSection:
    return load_test_model(write_model(tmp_path_factory.mktemp("model")))


@pytest.fixture
def network(tmp_path: Path) -> Iterator[LabNetwork]:
    with LabNetwork(tmp_path / "network", options={**WITHOUT_FEES, "contact_seconds": 600}) as network:
        network.add_staked_party(NAME)
        yield network


def wait_until(network: LabNetwork, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 600
    while not condition():
        network.require_alive()
        assert time.monotonic() < deadline, network.get_log_file(NAME).read_text()
        time.sleep(0.2)


@contextmanager
def torchrun(network: LabNetwork, *options: str, program: str = "worker", name: str = NAME) -> Iterator[psutil.Popen]:
    """Start the worker on a terminal, and type the password. Return torchrun."""
    settings, log = network.get_settings(name), network.get_log_file(name)
    environment = {"SENTINEL_HOME": str(settings.home), "SENTINEL_NETWORK": str(settings.network_file)}
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", "-m", program, name, *options]
    command += ["--min-pay=0", "--private-for=*"]
    keyboard, terminal = pty.openpty()
    with ExitStack() as cleanup, log.open("w") as output:
        cleanup.callback(os.close, keyboard)
        cleanup.callback(os.close, terminal)
        launcher = psutil.Popen(
            command, env=os.environ | environment, stdin=terminal, stdout=output, stderr=subprocess.STDOUT
        )
        cleanup.callback(kill_tree, launcher)
        wait_until(network, lambda: f"Password of {name}" in log.read_text() or launcher.poll() is not None)
        assert launcher.poll() is None, log.read_text()
        # The prompt discards what was typed before the echo went off.
        wait_until(network, lambda: not termios.tcgetattr(terminal)[3] & termios.ECHO)
        time.sleep(0.2)
        os.write(keyboard, f"{PASSWORD}\n".encode())
        yield launcher


def kill_tree(root: psutil.Process) -> None:
    with suppress(psutil.NoSuchProcess):
        for process in (*root.children(recursive=True), root):
            process.kill()


def make_audited_spec(model: ModelSection, **settings: Any) -> JobSpec:
    """Return a job of three microbatches a step."""
    return make_spec(model, audit="all", batch_size=3, microbatch_size=1, **settings)


def post(network: LabNetwork, spec: JobSpec) -> Callable[[], Job]:
    """Post a job, and return the function that reads it."""
    job_id = post_job(network, spec, chats().to_bytes())
    return lambda: network.reader.market.get_job(job_id)


def find_ranks(launcher: psutil.Popen) -> list[psutil.Process]:
    """Return the job's processes, which the kernel would kill first."""
    processes = launcher.children(recursive=True)
    return [process for process in processes if Path(f"/proc/{process.pid}/oom_score_adj").read_text() == "1000\n"]


def paid_steps(network: LabNetwork, job: Job, slot: int = 0) -> int:
    """Return the paid steps of the first worker in a slot."""
    records = network.reader.market.list_records(job)
    return sum(work.steps for record in records for work in record.work if (work.slot, work.lease) == (slot, 1))


def dropped(network: LabNetwork, job: Job) -> list[LeaseId]:
    return [worker for record in network.reader.market.list_records(job) for worker in record.dropped]


def test_fsdp2_ends_exactly_after_kill_9_of_a_rank_the_verifier_and_the_coordinator(
    network: LabNetwork, model: ModelSection
) -> None:
    network.start_verifiers()
    with torchrun(network) as launcher:
        spec = make_audited_spec(model, steps=24)
        job = post(network, spec)
        wait_until(network, lambda: job().recorded_steps >= 2)
        _, second_rank = find_ranks(launcher)
        second_rank.kill()
        for name in ("verifier-1", COORDINATOR):
            network.kill(name)
        assert not job().has_ended
        for name in (COORDINATOR, "verifier-1"):
            network.restart(name)
        wait_until(network, lambda: job().has_ended)

        # Full training runs on one of the devices.
        unsharded = post(network, make_audited_spec(load_test_model(model.name, method="full"), steps=2))
        wait_until(network, lambda: unsharded().has_ended)
        processes = launcher.children(recursive=True)
        launcher.send_signal(signal.SIGINT)
        launcher.wait(120)
        _, alive = psutil.wait_procs(processes, timeout=10)
    assert all(process.status() == psutil.STATUS_ZOMBIE for process in alive)
    assert paid_steps(network, job()) == 24
    assert paid_steps(network, unsharded()) == 2
    assert not dropped(network, job()) + dropped(network, unsharded())
    assert_exact(network, spec, job())


def test_a_verifier_audits_tensor_parallelism_by_the_same_command(network: LabNetwork, model: ModelSection) -> None:
    compute_class = native_class(Devices("cpu", 2, tensor_parallel=True))
    with (
        torchrun(network, "--tensor-parallel"),
        torchrun(network, "--tensor-parallel", program="verifier", name="verifier-1"),
    ):
        job = post(network, make_audited_spec(model, steps=4, compute_class=compute_class))
        wait_until(network, lambda: job().has_ended)
    assert paid_steps(network, job()) == 4
    assert dropped(network, job()) == []
