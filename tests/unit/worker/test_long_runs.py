"""Over weeks a worker sleeps, slows down and meets dear gas. It says what has happened, and comes back by itself."""

import logging
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.coordinator.page.views.market import build_listing_view
from sentinel_market.network.retry import SkippedJobs
from sentinel_market.node.machine.discovery import ListingHeartbeat
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.protocol.listing import Listing
from sentinel_market.protocol.rounds import max_stall_seconds
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import JobUnavailableError, TransactionRejectedError
from testbed.in_memory import CONTACT_SECONDS, JOB, ManualClock
from testbed.scripted_job import FIRST, PRICE, ROUNDS, StartJob
from tests.unit.worker.holder import Holder
from tests.unit.worker.test_service import CPU, ReturningWorker, drop_as_laggard, make_worker, offer, read_reason


def read_listing(heartbeat: ListingHeartbeat) -> Listing:
    assert heartbeat.policy.machine is not None
    return Listing.from_bytes(heartbeat._build_listing(heartbeat.policy.machine).to_bytes())


@pytest.mark.parametrize(("has_default_price", "max_seconds"), [(False, 10), (True, 25)])
def test_a_worker_that_is_too_slow_for_its_price_claims_no_slot_until_it_is_fast(
    post_job: StartJob, has_default_price: bool, max_seconds: int
) -> None:
    job = post_job()
    participant = job.add_participant()
    before = job.chain.get_account(participant.account)
    returning = ReturningWorker(job, participant, hourly_price=360 * PRICE, has_default_price=has_default_price)
    returning.step_seconds = max_seconds + 1

    assert not returning.claims_after(0)
    assert job.chain.get_job().slots[0].newest is None
    assert job.chain.get_account(participant.account) == before
    rates = [show_amount(3600 * PRICE // seconds) for seconds in (max_seconds + 1, max_seconds)]
    assert read_reason(job, participant) == "it pays this machine {} an hour, and --min-pay needs {}".format(*rates)

    returning.step_seconds = max_seconds
    assert not returning.claims_after(59)
    assert returning.claims_after(1)


def test_an_idle_worker_lists_why_it_skips_the_open_jobs(post_job: StartJob) -> None:
    job = post_job()
    participant = job.add_participant()
    worker = make_worker(participant, max_stake=1)
    worker._heartbeat = heartbeat = ListingHeartbeat(participant, "worker", JobPolicy(machine=CPU))
    offer(job)

    def read_page(*open_jobs: str) -> str:
        worker._search.open_jobs.job_ids.return_value = open_jobs
        assert not worker.serve_best_job()
        return build_listing_view(read_listing(heartbeat)).skip_reason

    assert "job 1: it needs a stake" in read_page(JOB)
    assert "--max-stake" in read_page(JOB)
    assert read_page() == ""


def test_a_worker_that_serves_one_job_tells_the_others(post_job: StartJob) -> None:
    job = post_job()
    participant = job.add_participant()
    worker = make_worker(participant)
    worker._search._only_job = 7
    offer(job)

    assert not worker._search.find_candidates([JOB])
    assert "only for job 7" in read_reason(job, participant)


@pytest.mark.parametrize(("is_pool", "is_same_submitter"), [(True, True), (True, False), (False, True)])
def test_a_worker_that_serves_one_job_follows_only_to_its_successor(
    post_job: StartJob, is_pool: bool, is_same_submitter: bool
) -> None:
    job = post_job()
    search = make_worker(job.add_participant())._search
    search._only_job = 1
    job.chain.find_job_id = {1: JOB}.get
    job.chain.pools.find_pool_number = lambda _: 1 if is_pool else None
    first = job.chain.get_job()
    later = replace(first, number=2, submitter=first.submitter if is_same_submitter else "0x")

    assert search._is_wanted(later) == (is_pool and is_same_submitter)


def test_a_worker_says_that_gas_is_too_dear_and_claims_when_it_is_not(post_job: StartJob) -> None:
    job = post_job()
    participant = job.add_participant()
    returning = ReturningWorker(job, participant)
    job.chain.claim_slot = Mock(side_effect=TransactionRejectedError("GasPriceTooHigh", "gas costs over 100 gwei"))
    with pytest.raises(TransactionRejectedError):
        returning.claims_after(0)
    assert "100 gwei" in read_reason(job, participant)

    del job.chain.claim_slot
    assert returning.claims_after(1)
    assert returning.worker._search.describe_skips([JOB]) == ""


@pytest.mark.usefixtures("toy_model")
@pytest.mark.parametrize("wakes_first", ["the training loop", "the watching thread"])
def test_a_woken_worker_names_its_sleep_and_blames_neither_the_chain_nor_the_job(
    start_job: StartJob, caplog: pytest.LogCaptureFixture, wakes_first: str
) -> None:
    holder = Holder(job := start_job())
    caplog.set_level(logging.INFO, "worker.lease")
    holder.update()
    holder.availability.watch_for_sleep()
    job.clock.advance(max_stall_seconds(job.spec) + 1)
    holder.presence.renew()  # The snapshot of the chain is still the one from before the sleep.
    if wakes_first == "the watching thread":
        holder.availability.watch_for_sleep()
    assert holder.lease_manager.update(holder.session.snapshot, job.spec, holder.pay)
    holder.availability.watch_for_sleep()

    assert holder.lease_manager.reason is None
    (message,) = caplog.messages
    assert "asleep" in message

    for _ in range(CONTACT_SECONDS):  # A chain that really stands still is named soon afterwards.
        job.clock.advance(1)
        holder.availability.watch_for_sleep()
    holder.presence.renew()
    holder.lease_manager.update(holder.session.snapshot, job.spec, holder.pay)
    assert "chain" in caplog.messages[-1]


def test_a_paid_laggard_keeps_its_deposit_and_claims_again(start_job: StartJob) -> None:
    job = start_job(replicas=2, rounds=replace(ROUNDS, seconds=1))
    returning = drop_as_laggard(job)
    lease = job.chain.get_lease(JOB, FIRST)

    assert (lease.dropped, lease.burnt) == (True, False)
    assert returning.claims_after(60)


def test_a_worker_that_sleeps_every_night_waits_no_longer_than_after_the_first() -> None:
    clock = ManualClock()
    skipped = SkippedJobs(Mock(), clock.now)
    job: Any = Mock(id=JOB, number=1)
    for _ in range(7):
        skipped.add(job, JobUnavailableError("it was asked to leave"))
        clock.advance(60)
        assert not skipped.contains(JOB)
        clock.advance(86_400)
