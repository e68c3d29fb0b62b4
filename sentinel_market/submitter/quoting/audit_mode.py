"""Plans a job whose options may name no audit mode. All functions are pure.

The default is `all`, because a risk is something that the user chooses by name. But the verifier then repeats the work
of every worker, so a swarm is no faster than its verifier. Where that matters, the user has to choose.
"""

from dataclasses import replace
from typing import Any, Final

from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms, total_cost
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import format_duration

_MAX_SLOWDOWN: Final = 2
"""Unless the user asks for it, replaying every update may make a job this many times as long."""
_RISK: Final = "With `sample`, a false update that is not replayed can enter the model, and plant a backdoor."


def plan_audited_job(request: JobRequest) -> JobPlan:
    """Return the plan in the mode that the options name, or else with `--audit all`.

    Raises:
        UserError: The job cannot run, or the user has to choose a mode. The message then names both.
    """
    if request.options.audit:
        return plan_job(request)
    full = _try_plan(request, audit="all")
    if isinstance(full, JobPlan) and not _is_slowed(full):
        return full

    sampled = _try_plan(request, audit="sample")
    if isinstance(full, JobPlan):
        # The planner may choose other machines for `sample`, or none, and then there is nothing to choose.
        if isinstance(sampled, ConfigError) or full.total_seconds <= _MAX_SLOWDOWN * sampled.total_seconds:
            return full
        problem = "would more than double this job's time"
    elif isinstance(sampled, JobPlan):
        problem = "is not possible for this job"
    else:
        raise full
    raise ConfigError(
        f"replaying every update {problem}, so choose a mode:\n"
        f"  --audit all     {_describe_full(request, full)}\n"
        f"  --audit sample  {_describe_plan(request, sampled)}\n"
        f"{_RISK}"
    )


def _with_options(request: JobRequest, **changes: Any) -> JobRequest:
    return replace(request, options=replace(request.options, **changes))


def _try_plan(request: JobRequest, **changes: Any) -> JobPlan | ConfigError:
    """Return the plan with these options, or the reason why there is none."""
    try:
        return plan_job(_with_options(request, **changes))
    except ConfigError as refusal:
        return refusal


def _is_slowed(plan: JobPlan) -> bool:
    """Return whether sampling would be much faster on the same machines. This spares most quotes a second search."""
    spec = replace(plan.spec, verification=replace(plan.spec.verification, audit="sample"))
    return plan.total_seconds > _MAX_SLOWDOWN * replace(plan, spec=spec).total_seconds


def _describe_full(request: JobRequest, full: JobPlan | ConfigError) -> str:
    """Return the time and the price of `--audit all`, also if only the budget or the deadline forbids it."""
    if isinstance(full, JobPlan):
        return _describe_plan(request, full)
    unlimited = _with_options(
        request, audit="all", budget=None, deadline_hours=request.market.bounds.max_duration / 3600
    )
    plan = _try_plan(unlimited)
    return f"{_describe_plan(unlimited, plan)}, but {full}" if isinstance(plan, JobPlan) else str(full)


def _describe_plan(request: JobRequest, plan: JobPlan) -> str:
    terms = plan_terms(plan, request.options, request.market)
    price = total_cost(terms, terms.price, request.market.fee_bps)
    return f"about {format_duration(plan.total_seconds)}, for at most {show_amount(price)}"
