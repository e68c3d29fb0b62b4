"""A job's cost, as the chain charges it."""

from dataclasses import replace

from tests.unit.protocol.support import make_job, make_spec


def test_a_job_costs_its_pay_the_coordinators_share_and_the_storage_of_its_recorded_steps() -> None:
    posted = make_job(make_spec(), [])
    posted = replace(posted, terms=replace(posted.terms, storage_fee=7))
    running = replace(posted, accepted_at=5, rounds=3, paid=1000, recorded_steps=50)

    assert posted.spent(fee_bps=250) == 0
    assert running.spent(fee_bps=250) == 1000 + 25 + 3
