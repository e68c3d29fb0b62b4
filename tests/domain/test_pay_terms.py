"""What the chain knows of a job's prices."""

from __future__ import annotations

import dataclasses

import pytest

from sentinel_market.domain import merkle
from sentinel_market.domain.job_spec import parse_job
from sentinel_market.domain.pay_terms import pay_terms
from sentinel_market.domain.quote import stage_prices
from tests.domain.test_money import keccak256, with_market
from tests.support.models import job_file

SPEC = parse_job(job_file())


def test_the_shares_of_all_seats_are_the_pots_and_the_pots_are_the_workers_part() -> None:
    terms = pay_terms(SPEC, keccak256)
    assert [stage.price for stage in terms.stages] == list(stage_prices(SPEC))
    assert sum(stage.pot for stage in terms.stages) == SPEC.market.budget * 10 // 11  # 0.1 of 0.11 a microbatch
    for stage in terms.stages:
        shares = [stage.limit(seat, 3) for seat in range(3)]
        assert 2 * stage.pot - 3 < sum(shares) <= 2 * stage.pot


def test_a_seat_has_the_share_of_what_it_drives() -> None:
    stage = dataclasses.replace(pay_terms(SPEC, keccak256).stages[0], pot=400, price=8, microbatches=4)
    assert [stage.limit(seat, 3) for seat in range(3)] == [400, 200, 200]  # it drives two, one, one of four
    assert stage.room(0, 3, 0) == 50
    assert stage.room(0, 3, 49) == 1
    assert stage.room(0, 3, 51) == 0


@pytest.mark.parametrize("change", ["price_per_microbatch", "budget"])
def test_other_prices_have_another_root(change: str) -> None:
    other = with_market(SPEC, **{change: getattr(SPEC.market, change) + 40})
    assert pay_terms(other, keccak256).root != pay_terms(SPEC, keccak256).root


def test_proofs_lead_to_the_root() -> None:
    terms = pay_terms(SPEC, keccak256)
    for number, stage in enumerate(terms.stages):
        said = keccak256(b"".join(n.to_bytes(32, "big") for n in (number, stage.price, stage.pot, stage.microbatches)))
        assert merkle.verify(terms.root, merkle.commitment_node(said, keccak256), stage.proof, keccak256)
