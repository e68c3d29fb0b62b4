"""A submitter attacks the workers and verifiers who serve it, alone or with an admitted verifier."""

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.engine.config.spec import ModelSection, StartSection
from sentinel_market.node.job.presence import Presence
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import LeaseId
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.jobs_on_chain import accept_job, close_round
from testbed.market import STAKE, Market, make_spec
from tests.integration.programs.checks import assert_complete
from tests.integration.programs.misbehavior import ROUND_SECONDS
from verifier.jobs.acceptance import Inspection, inspect_job
from verifier.jobs.capacity import Resources

pytestmark = pytest.mark.chain


def test_a_record_that_names_nobody_does_not_hold_the_worker(market: Market, model: ModelSection) -> None:
    attacker = market.verifier()
    job_id = market.post(make_spec(model), attacker)
    accept_job(job_id, attacker)
    with Presence(market.start(attacker, lambda _: None).participant, job_id, "verifier") as presence:
        presence.set("working")
        market.start_worker()
        market.wait_until(lambda: market.job(job_id).claimed)
        close_round(job_id, attacker, LeaseId(0, 99), 0, work=())

        market.wait_until(lambda: not market.job(job_id).holders)
    next_job = market.post(make_spec(model, stages=2), market.start_verifier().party)
    market.wait_until(lambda: market.job(next_job).claimed)


def test_a_submitter_cannot_verify_its_own_job(market: Market, model: ModelSection) -> None:
    terms = market.job(market.post(make_spec(model), market.verifier())).terms
    with pytest.raises(TransactionRejectedError) as rejection:
        market.submitter.cold_chain.market.post_job(replace(terms, verifier=market.submitter.account), bytes(32))
    assert rejection.value.name == "NotAdmitted"


@pytest.mark.soak
def test_idle_jobs_do_not_fill_a_verifier_and_a_silent_claim_costs_its_deposit(
    quick_market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The verifier has room for one job. Four others lack their data, their checkpoint, or a worker."""

    def inspect_as_large(*args: Any) -> Inspection:
        inspection = inspect_job(*args)
        return replace(inspection, demand=Resources(host_bytes=1))

    monkeypatch.setattr("verifier.jobs.table.measure_capacity", lambda _: Resources(host_bytes=1))
    monkeypatch.setattr("verifier.jobs.table.inspect_job", inspect_as_large)
    market, spec = quick_market, make_spec(model, steps=2)
    verifier, attacker = market.start_verifier().party, market.party()
    market.post(replace(spec, data=replace(spec.data, digest="0" * 64)), verifier)
    market.post(replace(spec, start=StartSection(checkpoint="0" * 64)), verifier)
    pipeline = make_spec(model, stages=2, rounds=RoundsSection(steps=2, seconds=ROUND_SECONDS))
    idle = [market.post(pipeline, verifier, allowed_workers=(attacker.account,)) for _ in range(2)]
    for job_id in idle:
        market.wait_for_acceptance(job_id)
        attacker.chain.market.claim_slot(job_id, 0, attacker.account)
    attacker.chain.market.claim_slot(idle[0], 1, attacker.account)
    market.wait_until(lambda: not market.job(idle[0]).holders)
    market.start_worker()

    records = market.wait_for_end(market.post(spec, verifier))

    assert_complete(market, spec, records)
    assert market.chain.vault.get_account(attacker.account).stake == 5 * STAKE - 2 * market.job(idle[0]).terms.deposit
    assert market.job(idle[1]).rounds == 1
