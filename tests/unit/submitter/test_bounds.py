"""The quote prices all work, and refuses what a verifier or the coordinator would refuse."""

from __future__ import annotations

import pytest

from lab.bench.price_table import make_mixed_request
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms
from sentinel_market.utils.errors import ConfigError
from testbed.small_job import make_spec
from tests.unit.submitter.support import quote


def test_the_start_fee_pays_for_the_first_evaluation() -> None:
    requests = [make_mixed_request(batch_size=8, eval_sequences=count) for count in (1, 8)]
    few, many = (plan_terms(plan_job(request), request.options, request.market).start_fee for request in requests)
    assert few < many


def test_rounds_that_end_by_their_time_are_priced_with_their_audits() -> None:
    spec = make_spec(steps=1000, rounds=RoundsSection(steps=100, seconds=1))
    workload = plan_job(make_mixed_request()).workload
    assert workload.count_audits(spec) == pytest.approx(1000, rel=0.03)


def test_evaluations_that_do_not_fit_between_the_steps_shrink_or_are_refused() -> None:
    assert plan_job(make_mixed_request(batch_size=1, eval_steps=1)).spec.training.eval_sequences <= 6
    with pytest.raises(ConfigError, match="--eval-steps"):
        plan_job(make_mixed_request(batch_size=1, eval_steps=1, eval_sequences=16))


@pytest.mark.slow
def test_a_job_beyond_the_coordinators_caps_gets_no_quote() -> None:
    with pytest.raises(ConfigError, match=r"coordinator.*--steps"):
        quote(steps=1_000_000, stages=2, local_steps=1, batch_size=512, stake="10")
