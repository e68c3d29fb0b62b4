"""The owner's choice of leftover samples, and what the client refuses to believe about samples."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from sentinel_market.network.chain.leftovers import choose_samples
from sentinel_market.network.chain.market import Market
from sentinel_market.network.chain.rpc import ReorganizationError
from sentinel_market.network.chain.structs import decode_sample
from sentinel_market.network.transport.client import parse_job_file
from sentinel_market.protocol.settlement import Outcome, Payroll
from sentinel_market.utils.errors import ChainUnavailableError, ConfigError, SpecError
from testbed.small_job import DIGEST, make_spec, make_terms


def make_struct(number: int, outcome: int = 0) -> dict[str, object]:
    counts = dict.fromkeys(("steps", "firstRound", "lastRound", "openedAt", "openedSteps"), 1)
    return counts | {"number": number, "worker": "", "isExcess": False, "outcome": outcome}


def test_the_owner_must_name_frozen_pay() -> None:
    chain, job = MagicMock(), MagicMock()
    chain.market.list_samples.return_value = [decode_sample(make_struct(1 + outcome, outcome)) for outcome in Outcome]

    assert [sample.outcome for sample in choose_samples(chain, job, ())] == [Outcome.PENDING]
    assert [sample.outcome for sample in choose_samples(chain, job, (3, 5))] == [Outcome.FAILED, Outcome.DAMAGED]
    with pytest.raises(ConfigError, match="sample 4"):
        choose_samples(chain, job, (1, 4))


@pytest.mark.parametrize(
    ("page", "error"),
    [
        ([make_struct(1)], ReorganizationError),
        ([make_struct(1), make_struct(3)], ReorganizationError),
        ([make_struct(1), make_struct(2, outcome=7)], ChainUnavailableError),
    ],
)
def test_samples_that_do_not_fit_the_job_are_refused(page: list[object], error: type[Exception]) -> None:
    reader = MagicMock()
    reader.call.return_value = page
    with pytest.raises(error):
        Market(reader, MagicMock(), MagicMock()).list_samples(MagicMock(id=DIGEST, payroll=Payroll(num_samples=2)))


def test_the_terms_cannot_close_more_samples_than_the_job_file_states() -> None:
    spec = make_spec(replicas=2)
    terms = make_terms(spec)
    assert parse_job_file(spec.to_bytes(), terms) == spec
    with pytest.raises(SpecError, match=r"samples_per_record is 1 .* but 9"):
        parse_job_file(spec.to_bytes(), replace(terms, samples_per_record=9))
