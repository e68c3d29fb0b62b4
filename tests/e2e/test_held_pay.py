"""Honest workers of a live swarm get all their pay, although a worker, the verifier and the submitter walk away."""

import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lab.bench.programs import VERIFIER, make_spec, post_job
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.protocol.settlement import StepTotals
from testbed.corpus import python_sources, small_llama
from testbed.honest import build_stages, train_on_records
from testbed.network import PASSWORD, SUBMITTER, LabNetwork

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.live, pytest.mark.timeout(900)]

WORKERS = ("worker-0", "worker-1")
SEQ_LEN = 16


@pytest.fixture
def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LabNetwork]:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))  # The verifier imports `tests.support`.
    with LabNetwork(tmp_path / "network") as network:
        yield network


def connect(network: LabNetwork, name: str) -> closing[ChainClient]:
    key = Keystore(network.get_settings(name).keys_dir).open_cold(name, PASSWORD)
    return closing(ChainClient.connect(network.network, key=key))


def read_money(network: LabNetwork, name: str) -> int:
    """Return a party's wallet and balance at one block, because a withdrawal may be under way."""
    chain, account, block = network.reader, network.identities[name].account, network.reader.block_number()
    return chain.token.balance_of(account, block=block) + chain.vault.get_account(account, block=block).balance


def test_each_worker_gets_its_pay_to_the_base_unit(network: LabNetwork, tmp_path: Path) -> None:
    model = small_llama(dim=32, num_layers=2, num_heads=2, num_kv_heads=2, ffn_dim=64, seq_len=SEQ_LEN)
    training = {"local_steps": 2, "steps": 160, "learning_rate": 1e-3, "bits": 8}
    spec = make_spec(model, rounds=RoundsSection(steps=2, seconds=20), replicas=2, num_audits=20, **training)
    corpus, chain = python_sources().corpus(SEQ_LEN), network.reader
    job_id = post_job(network, spec, corpus.to_bytes())
    network.start_program(VERIFIER, ["tests.support.breakpoints", "verifier", VERIFIER, str(tmp_path), "0"])
    for name in WORKERS:
        network.add_staked_party(name)
        network.start_program(name, ["lab.bench.paced", "worker", name, "0.5"])

    def wait_until(condition: Callable[[Job], object]) -> Job:
        while not condition(job := chain.market.get_job(job_id)):
            network.require_alive()
            time.sleep(0.5)
        return job

    def kill_at(point: str) -> None:
        (tmp_path / point).touch()
        wait_until(lambda _: (tmp_path / "stopped").exists())
        network.kill(VERIFIER)
        (tmp_path / "stopped").unlink()

    wait_until(lambda job: sum(lease.earned > 0 for lease in job.holders.values()) == 2)
    for point in ("before a record", "after a record", "before a settlement", "after a settlement"):
        kill_at(point)
        network.restart(VERIFIER)

    # The verifier dies, and a worker with held pay leaves. The job goes on with the other worker.
    kill_at("after a record")
    network.kill(WORKERS[1])
    network.chain.advance_time(chain.deployment.min_hold_period)
    with connect(network, WORKERS[1]) as leaver:
        leaver.market.leave_slot(job_id, LeaseId(1, 1))
        assert leaver.market.get_position(job_id, leaver.address).steps.held > 0
    before = chain.market.get_job(job_id)
    network.restart(VERIFIER)
    wait_until(lambda job: job.recorded_steps > before.recorded_steps + 4)

    # It dies again. Meanwhile the submitter closes the job and takes its refund, and all the job's blobs vanish.
    kill_at("replay")
    with connect(network, SUBMITTER) as submitter:
        submitter.market.close_job(job_id)
        network.chain.advance_time(chain.deployment.grace_period)
        submitter.market.refund_job(job_id)
        (blobs,) = network.directory.rglob(f"blobs/{job_id}")
        records = chain.market.list_records(chain.market.get_job(job_id))
        manifest = CheckpointManifest.from_bytes((blobs / records[-1].checkpoint).read_bytes())
        shutil.rmtree(blobs)
        assert chain.market.get_job(job_id).payroll.steps.held > 0
        network.restart(VERIFIER)
        job = wait_until(lambda job: job.is_settled)
        submitter.market.refund_job(job_id)

    steps_by_slot: Counter[int] = Counter()
    for record in records:
        steps_by_slot.update({work.slot: work.steps for work in record.work})
    assert job.payroll.steps == StepTotals(released=job.recorded_steps)
    for slot, name in enumerate(WORKERS):
        assert read_money(network, name) == steps_by_slot[slot] * job.terms.price
        assert chain.vault.get_account(network.identities[name].account).free_stake == network.stake
    assert read_money(network, VERIFIER) == job.recorded_steps * job.terms.verifier_price
    assert read_money(network, SUBMITTER) == network.funds - job.spent(chain.deployment.coordinator_fee_bps)
    with class_settings(1):
        (honest,) = train_on_records(spec, corpus, records, build_stages(spec))
    assert manifest.stages == (honest.digest(),)
    assert not [log.name for log in network.directory.rglob("*.log") if "Traceback" in log.read_text()]
