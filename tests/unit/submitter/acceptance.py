"""The checks with which workers and verifiers accept a job, applied to a plan."""

from unittest.mock import Mock, patch

from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.submitter.quoting.pricing import plan_terms
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from tests.unit.worker.support import accepted_job
from verifier.jobs.acceptance import require_fair_terms
from worker.job_selection import require_worthwhile
from worker.trainer import require_paying_step


def require_accepted(request: JobRequest, plan: JobPlan, *, slowdown: float = 1.0) -> None:
    """Raise unless the planned machines take the job. A worker's timed step takes `slowdown` times its estimate."""
    spec, market = plan.spec, request.market
    terms = plan_terms(plan, request.options, market)
    require_fair_terms(spec, terms, hourly_price=plan.verifier.hourly_price, gas_price=market.gas_price)
    job = accepted_job(terms=terms, rounds=spec.checkpoint_rounds)  # A newcomer then has the most to catch up.
    for worker in plan.workers:
        policy = JobPolicy(
            machine=worker.machine, hourly_price=worker.hourly_price, has_default_price=worker.has_default_price
        )
        require_worthwhile(job, spec, policy, account="", max_deposit=terms.deposit, grace_period=market.grace_period)
        seconds = slowdown * plan.workload.on_worker(spec, worker.machine).step_seconds
        with patch("worker.trainer._time_step", return_value=seconds):
            require_paying_step(Mock(), worker.machine.choose_class(spec), policy, Mock(), price=terms.price)
