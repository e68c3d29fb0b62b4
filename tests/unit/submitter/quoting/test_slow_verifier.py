"""The quote for an 8B model on a GPU, whose verifier is a CPU server."""

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.estimates.step_time import count_evaluations
from sentinel_market.node.process.job_process import max_pass_seconds
from sentinel_market.protocol.costs import rates
from sentinel_market.protocol.rounds import max_stall_seconds
from sentinel_market.submitter.quoting.listings import find_verifier_obstacle
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms
from sentinel_market.submitter.quoting.quote import _check_times
from sentinel_market.submitter.quoting.request import JobPlan
from sentinel_market.utils.errors import ConfigError
from testbed.job_requests import make_portable_request
from testbed.machines import MACHINES
from tests.unit.submitter.acceptance import require_accepted
from tests.unit.submitter.support import listing

pytestmark = pytest.mark.slow

GPU, SERVER = MACHINES["24gb"], MACHINES["cpu server"]


def plan(slowdown: float = 1, **options: Any) -> JobPlan:
    verifier = SERVER.model_copy(update={"portable_flops": int(SERVER.portable_flops / slowdown)})
    request = make_portable_request(verifier, **{"batch_size": 8} | options)
    return plan_job(replace(request, market=replace(request.market, grace_period=3 * 3600)))


def test_local_steps_and_evaluations_fall_with_the_speed_of_the_verifier() -> None:
    fast, slow = (plan(slowdown).spec for slowdown in (1 / 30, 1))
    assert fast.training.local_steps > slow.training.local_steps
    assert count_evaluations(fast.training) > count_evaluations(slow.training) >= 2


def test_what_the_options_give_is_kept() -> None:
    spec = plan(num_audits=7, local_steps=3, eval_sequences=5).spec
    assert spec.verification.num_audits == 7
    assert spec.rounds.steps == 3
    assert spec.training.eval_sequences == 5


def test_the_worker_is_paid_for_its_waits() -> None:
    request = make_portable_request()
    planned = plan_job(request)
    terms = plan_terms(planned, request.options, request.market)
    hourly = rates.hourly_price(terms.price, planned.seconds / terms.steps)
    assert hourly == pytest.approx(1.25 * request.market.list_online("worker")[0].hourly_price, rel=0.1)


@pytest.mark.parametrize("options", [{}, {"slowdown": 3}, {"audit": "all"}, {"replicas": 2, "audit": "all"}])
def test_the_time_limits_allow_for_the_verifier(options: dict[str, Any]) -> None:
    planned = plan(**options)
    spec, workload = planned.spec, planned.workload
    assert 1.25 * spec.rounds.audit_seconds < max_stall_seconds(spec)
    assert 2 * workload.replay_seconds < max_pass_seconds(spec)
    require_accepted(make_portable_request(), planned)


def test_a_verifier_that_is_too_slow_is_refused_with_the_way_out() -> None:
    with pytest.raises(ConfigError, match=r"too slow, with .* for an audit.*--batch-size"):
        plan(3, batch_size=32)
    assert plan(3, batch_size=2).spec.rounds.audit_seconds > 0


def test_a_slow_verifier_is_not_chosen_for_rounds_that_a_fast_one_could_audit() -> None:
    fast = plan(1 / 30)
    slow = replace(fast, workload=replace(fast.workload, verifier=SERVER))
    assert find_verifier_obstacle(make_portable_request(), fast) is None
    assert "for an audit" in str(find_verifier_obstacle(make_portable_request(), slow))


def test_a_fast_verifier_is_preferred() -> None:
    request = make_portable_request(batch_size=8)
    online = request.market.online
    fast = listing(99, role="verifier", kind="24gb", classes=online[0].machine.classes)
    admitted = (online[0].account, fast.account)
    market = replace(request.market, admitted=admitted, online=(*online, fast))
    planned = plan_job(replace(request, market=market))
    assert planned.verifier == fast


def test_short_periods_get_a_warning() -> None:
    def warnings(grace_period: int, **options: Any) -> str:
        request = make_portable_request(**options)
        planned, market = plan_job(request), replace(request.market, grace_period=grace_period)
        return " ".join(_check_times(planned, plan_terms(planned, request.options, market), market))

    assert not warnings(3 * 3600, audit="sample")
    assert "grace period" in warnings(600, audit="all")
    assert "--deadline-hours" in warnings(3 * 3600, deadline_hours=1, audit="sample")


def test_a_job_file_leaves_out_an_audit_time_of_zero() -> None:
    spec = plan().spec
    assert b"audit_seconds" in spec.to_bytes()
    assert b"audit_seconds" not in replace(spec, rounds=replace(spec.rounds, audit_seconds=0)).to_bytes()
