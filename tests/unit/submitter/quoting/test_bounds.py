"""The quote prices all work, and refuses what a verifier or the coordinator would refuse."""

from dataclasses import replace

import pytest

from sentinel_market.protocol.limits import StorageCaps
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms
from sentinel_market.utils.errors import ConfigError
from testbed.job_requests import make_portable_request
from tests.unit.submitter.support import NETWORK, quote


def test_the_start_fee_pays_for_the_first_evaluation() -> None:
    requests = [make_portable_request(batch_size=8, eval_sequences=count) for count in (1, 8)]
    few, many = (plan_terms(plan_job(request), request.options, request.market).start_fee for request in requests)
    assert few < many


def test_evaluations_that_hold_up_the_rounds_are_timed_or_refused() -> None:
    rare, frequent = (
        plan_job(make_portable_request(batch_size=1, eval_steps=steps, audit="sample")) for steps in (10_000, 10)
    )
    assert frequent.seconds > 2 * rare.seconds
    request = make_portable_request(batch_size=1, eval_sequences=2000)
    with pytest.raises(ConfigError, match="--eval-sequences"):
        plan_job(replace(request, shape=replace(request.shape, validation_sequences=2000)))


@pytest.mark.slow
def test_a_job_beyond_the_coordinators_caps_gets_no_quote() -> None:
    with pytest.raises(ConfigError, match=r"coordinator.*--steps"):
        quote(
            steps=10_000_000, stages=2, local_steps=1, market=replace(NETWORK, caps=StorageCaps(max_job_messages=10**6))
        )
