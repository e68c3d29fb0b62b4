"""Each role is killed at random moments, and then all but the chain at once, while a worker cheats.

A swarm also has workers that are slowed, or never come back.

CI kills each role once, in `test_demo.py` and `tests/integration/distributed/test_torchrun.py`.
`test_chaos.py` has more kinds of faults, but neither a cheat nor replicas.
"""

import random
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch

from lab.bench.programs import post_job
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.utils.errors import CoordinatorUnavailableError
from testbed.honest import build_stages, train_on_records
from testbed.market import make_spec
from testbed.models import chats, load_test_model, write_model
from testbed.network import COORDINATOR, PASSWORD, SUBMITTER, LabNetwork
from tests.support import churn

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(900)]


@pytest.fixture(autouse=True)
def _one_thread(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """Gradients have the same bits only with the same number of threads."""
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    request.addfinalizer(partial(torch.set_num_threads, torch.get_num_threads()))
    torch.set_num_threads(1)


def assert_exact(network: LabNetwork, spec: JobSpec, job: Job) -> None:
    """The job's last checkpoint has the bits of honest training."""
    records, stages = network.reader.market.list_records(job), build_stages(spec)
    key = Keystore(network.submitter_settings.keys_dir).open_cold(SUBMITTER, PASSWORD)
    with CoordinatorClient(network.url, network.reader.domain, key) as coordinator:

        def download(digest: str) -> bytes:
            return coordinator.get_blob(job.id, digest, max_bytes=1 << 30) or b""

        blobs = map(download, CheckpointManifest.from_bytes(download(records[-1].checkpoint)).stages)
        recorded = [Checkpoint.from_bytes(blob, size=stage.size) for blob, stage in zip(blobs, stages, strict=True)]
    honest = train_on_records(spec, chats(), records, stages)
    assert [state.digest() for state in recorded] == [state.digest() for state in honest]


@pytest.mark.parametrize(("seed", "stages", "replicas", "steps"), [(0, 1, 1, 60), (3, 2, 2, 20)])
def test_the_job_ends_exactly_and_only_the_cheat_loses_stake(
    tmp_path: Path, seed: int, stages: int, replicas: int, steps: int
) -> None:
    chance = random.Random(seed)
    model = load_test_model(write_model(tmp_path / "model"))
    rounds = RoundsSection(steps=4, seconds=20, checkpoint_steps=12)
    spec = make_spec(model, steps=steps, stages=stages, replicas=replicas, audit="all", rounds=rounds)

    with LabNetwork(tmp_path / "network", verifiers=2) as network:
        market = network.reader.market
        job_id = post_job(network, spec, chats().to_bytes())

        def wait_until(condition: Callable[[], object]) -> None:
            while not condition():
                # A program that loses the coordinator while it starts exits, and its service manager restarts it.
                for name in network.identities.keys() & network.pids().keys():
                    if network.exit_code(name) == CoordinatorUnavailableError.exit_code:
                        network.restart(name)
                network.require_alive(except_for=["cheat"])
                time.sleep(0.1)

        network.start_verifiers()
        attack = "flip-gradient" if stages == 1 else "flip-activations"
        command = ["lab", "worker", "start", "cheat", f"--attack={attack}", "--slot=0", "--device=cpu", "--min-pay=0"]
        command.append("--private-for=*")
        network.add_staked_party("cheat")
        if stages == 1:  # An account's first false update is only dropped, so the cheat uses that excuse up.
            network.start_program("cheat", [*command, "--from-step=1"])
            wait_until(lambda: "was dropped" in network.get_log_file("cheat").read_text())
            network.kill("cheat")
        network.start_program("cheat", [*command, "--from-step=6"])
        cheat = LeaseId(0, 2 if stages == 1 else 1)
        wait_until(lambda: cheat in market.get_job(job_id).holders)
        workers = [f"worker-{slot}" for slot in range(stages * replicas)]
        for slot, name in enumerate(workers):
            network.start_worker(name, options=["--slot", str(slot)])

        everybody = [COORDINATOR, *workers, *network.verifier_names]
        groups = [[name] for name in everybody] + [everybody]
        chance.shuffle(groups)
        for index, group in enumerate(groups):
            due = index * spec.training.steps // (len(groups) + 2)
            wait_until(lambda due=due: market.get_job(job_id).recorded_steps >= due)  # type: ignore[misc]
            time.sleep(chance.uniform(0, 1))
            for name in group:
                network.kill(name)
            for name in group:
                network.restart(name)
        wait_until(lambda: market.get_job(job_id).is_settled and market.get_lease(job_id, cheat).slashed)

        job = market.get_job(job_id)
        records = market.list_records(job)
        assert sum(records[-1].cursors) == steps
        paid: Counter[int] = Counter()
        for work in (work for record in records for work in record.work):
            paid[work.slot % stages] += work.steps
        assert set(paid.values()) == {steps}
        assert job.payroll.steps == StepTotals(released=steps * stages)  # The slash takes no proven pay.
        assert job.paid == steps * (stages + 1)

        assert {worker for record in records for worker in record.dropped} <= {LeaseId(0, 1), cheat}
        for name in workers:
            account = network.reader.vault.get_account(network.identities[name].account)
            assert account.stake == network.funds
        assert_exact(network, spec, job)
    assert not [log.name for log in tmp_path.rglob("*.log") if "Traceback" in log.read_text()]


def test_a_swarm_loses_no_round_to_killed_and_slow_workers() -> None:
    outcome = churn.measure(replicas=4, rounds=15, round_seconds=20)

    assert outcome.rounds_without_work == 0
    assert outcome.burnt_deposits == 0
    assert outcome.is_exact
    assert [has_lost_slot for _, _, has_lost_slot in outcome.faults] == [True, False, False, True]
    assert len(outcome.newcomer_rounds) in (1, 2)  # The frozen worker may be back before the end.
    assert outcome.short_updates > 0
    assert outcome.missed_without_fault == 0
