"""What proves a pay root false, and what does not."""

from __future__ import annotations

from typing import Any

import pytest

from sentinel_market.domain.job_spec import parse_job
from sentinel_market.domain.pay_terms import pay_terms
from sentinel_market.domain.root_check import faults
from tests.domain.test_money import address, keccak256
from tests.support.models import job_file

TERMS = pay_terms(parse_job(job_file()), keccak256)
WORKER, SEAT, STRANGER = address(1), address(2), address(3)
POT = TERMS.stages[1].pot
HONEST: dict[str, Any] = {
    "leaves": {WORKER: 50, SEAT: 20},
    "total": 70,
    "workers": {WORKER: {1}},
    "others": {SEAT},
    "before": {WORKER: 50},
    "earned": {SEAT: 20},
}


@pytest.mark.parametrize("changes", [{}, {"total": 71}, {"leaves": {WORKER: POT, SEAT: 20}, "total": POT + 20}])
def test_a_root_that_may_be_right_has_no_fault(changes: dict[str, Any]) -> None:
    assert faults(TERMS, **{**HONEST, **changes}) == []


@pytest.mark.parametrize(
    ("changes", "part"),
    [
        ({"total": 69}, "its total is"),
        ({"leaves": {WORKER: POT + 1}, "total": POT + 1}, f"{WORKER} gets"),
        ({"leaves": {WORKER: 50, STRANGER: 1}}, f"{STRANGER} gets"),
        ({"leaves": {WORKER: 49, SEAT: 20}}, "less than"),
        ({"leaves": {WORKER: 50, SEAT: 21}, "total": 71}, f"{SEAT} gets"),
        ({"earned": {WORKER: 49}}, f"{WORKER} gets"),
    ],
)
def test_each_proof_names_who_gets_what(changes: dict[str, Any], part: str) -> None:
    found = faults(TERMS, **{**HONEST, **changes})
    assert len(found) == 1 and part in found[0]
