"""No job stands still in silence: workers gather, absent parties are replaced, and everybody is told why."""

import random
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.protocol.causes import SENTENCES, Cause
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import LeaseId
from sentinel_market.submitter import Client, Options
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.errors import ConfigError, DeviceError, ProcessFailedError
from sentinel_market.utils.settings import PasswordSource, Settings
from sentinel_market.utils.text import short_address
from testbed.localnet import UNIT, LocalNet, Party
from testbed.machines import MACHINES
from testbed.market import STAKE, Market, Program, make_spec, run_market
from testbed.models import cpu_class
from tests.integration.programs.checks import assert_complete, dropped_accounts, read_wait
from tests.integration.programs.misbehavior import ROUND_SECONDS
from tests.unit.submitter.support import chat_rows
from worker.trainer import StageTrainer

pytestmark = pytest.mark.chain

FIRST = LeaseId(0, 1)


@pytest.fixture
def impatient_market(localnet: LocalNet, tmp_path: Path) -> Iterator[Market]:
    with run_market(localnet, tmp_path, contact_seconds=10) as running:
        yield running


def start_sleeper(market: Market, party: Party, *, cursor: int, wake: threading.Event) -> Program:
    """Start a worker that is suspended in a round until `wake` is set: it neither computes nor keeps contact."""
    is_suspended = threading.Event()

    class Trainer(StageTrainer):
        def load_weights(self, weights: Tensor) -> None:
            if self.cursor == cursor:
                is_suspended.set()
                wake.wait()
            super().load_weights(weights)

    class Link(CoordinatorClient):
        def put_status(self, *args: Any) -> Any:
            if is_suspended.is_set():
                wake.wait()
            return super().put_status(*args)

    client = Link(market.coordinator.url, market.chain.domain, party.key, account=party.account)
    return market.start_worker(party, trainer=Trainer, client=client)


def listed_policy() -> JobPolicy:
    """Return the policy of a program that publishes a listing, and takes any pay."""
    return JobPolicy(machine=MACHINES["cpu"].model_copy(update={"classes": (cpu_class(),)}))


def assert_all_finish(market: Market, job_ids: Sequence[str], *, timeout: float = 200) -> None:
    for job_id in job_ids:
        market.wait_until(lambda: market.job(job_id).has_ended, timeout)  # noqa: B023 (it is called at once)
        job = market.job(job_id)
        assert job.recorded_steps == job.terms.steps
        assert not dropped_accounts(market, market.records(job_id))


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(5))
def test_three_workers_finish_jobs_of_all_depths(market: Market, model: ModelSection, seed: int) -> None:
    generator = random.Random(seed)
    verifier = market.start_verifier().party
    for _ in range(3):  # A job that a worker has left still reserves its stake for a while.
        market.start_worker(market.net.party(stake=6 * STAKE))

    job_ids = []
    for stages in generator.sample([1, 1, 2, 2, 3, 3], 6):
        job_ids.append(market.post(make_spec(model, steps=2, stages=stages), verifier))
        time.sleep(generator.uniform(0, 2))

    assert_all_finish(market, job_ids, timeout=800)


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_twenty_open_jobs_finish_and_a_new_verifier_gets_work(
    market: Market, model: ModelSection, tmp_path: Path
) -> None:
    verifiers = [market.start_verifier(policy=listed_policy()).party for _ in range(2)]
    job_ids = [market.post(make_spec(model, steps=1), verifiers[index % 2]) for index in range(20)]
    for job_id in job_ids:
        market.wait_for_acceptance(job_id)
    for _ in range(2):
        market.start_worker(policy=listed_policy())
    newcomer = market.start_verifier(policy=listed_policy()).party
    market.wait_until(lambda: len(market.client.get_listings()) == 5)
    settings = Settings(home=tmp_path, network_file=tmp_path / "network.json", password=PasswordSource(value="x"))
    network = replace(market.net.network, coordinator=market.coordinator.url)
    network.save(settings.network_file)
    account = Keystore(settings.keys_dir).create("sam", "x", light=True).account
    market.net.chain.fund(network, gas=[account], amounts={account: UNIT})

    with Client(settings=settings) as client:
        posted = client.post(client.quote(tiny_model(), chat_rows(40), Options(steps=1, allowed_workers=["any"])))
        job = posted.history().job

    assert job.terms.verifier == newcomer.account
    assert_all_finish(market, [*job_ids, job.id], timeout=1000)


@pytest.mark.soak
def test_a_worker_that_wakes_is_told_why_it_was_dropped_and_returns(
    impatient_market: Market, model: ModelSection, caplog: pytest.LogCaptureFixture
) -> None:
    market, wake = impatient_market, threading.Event()
    spec = make_spec(model, steps=3, rounds=RoundsSection(steps=2, seconds=ROUND_SECONDS))
    job_id = market.post(spec, market.start_verifier().party)
    party = market.net.party(stake=STAKE)
    folder = start_sleeper(market, party, cursor=2, wake=wake).participant.directory / job_id
    try:
        market.wait_until(lambda: short_address(party.account) in read_wait(market, job_id))
        market.wait_until(lambda: market.chain.market.get_lease(job_id, FIRST).dropped)
        assert folder.exists()
    finally:
        wake.set()

    def worker_log() -> str:
        return "\n".join(record.getMessage() for record in caplog.records if record.name.startswith("worker"))

    market.wait_until(lambda: "keeps its deposit" in worker_log())  # A record has paid its first round.
    assert SENTENCES[Cause.LOST_CONTACT] in worker_log()
    assert market.chain.vault.get_account(party.account).stake == STAKE

    assert_complete(market, spec, market.wait_for_end(job_id))


def test_a_worker_whose_device_fails_withdraws_its_listing_and_exits(
    market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Broken(StageTrainer):
        def load_weights(self, weights: Tensor) -> None:
            raise ProcessFailedError("its process has crashed")

    def fail_probe(*_: object) -> None:
        raise ConfigError("the device has fallen off the bus")

    monkeypatch.setattr("sentinel_market.node.process.job_process._probe_devices", fail_probe)
    worker = market.start_worker(trainer=Broken, policy=listed_policy())
    market.wait_until(market.client.get_listings)

    job_id = market.post(make_spec(model), market.start_verifier().party)

    worker.thread.join(200)
    assert isinstance(worker.error, DeviceError)
    market.programs.remove(worker)
    market.wait_until(lambda: not market.client.get_listings(), timeout=60)  # It would expire only after 90 s.
    assert not market.job(job_id).claimed
