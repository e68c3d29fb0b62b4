"""Is a swarm sound when it is nearly empty? Check a quote for 64 slots with 8 and with all 64 workers.

Nothing is trained. The job pretrains 1.1B with default options and prices, on unequal cards of two classes. Its rounds
are played out by `lab.bench.swarm_price.simulate`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from lab.bench.swarm_price import make_mixed_request, simulate
from sentinel_market.estimates.workload import count_evaluations
from sentinel_market.node.estimates.machines import VERIFIER_PRESENCE
from sentinel_market.protocol.costs import fees, rates
from sentinel_market.submitter.quoting.pricing import plan_terms, total_verifier_pay
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest

_SLOTS: Final = 64
_NUM_NATIVE: Final = 20


@dataclass(frozen=True, kw_only=True)
class Soundness:
    """Two ratios, each of which must exceed 1.

    Attributes:
        verifier_pay: The verifier's pay over its gas and the price that it asks for its time.
        deadline: The time until the deadline over the job's duration.
        seconds: That duration.
    """

    verifier_pay: float
    deadline: float
    seconds: float


def make_open_request(tokens: float, *, num_online: int = _SLOTS) -> JobRequest:
    """Return the request for 64 slots, with this many of the 64 cards online. The fastest are the first to be there."""
    request = make_mixed_request(_SLOTS, _NUM_NATIVE, tokens=tokens)
    online = (*request.market.list_online("verifier"), *request.market.list_online("worker")[:num_online])
    return replace(request, market=replace(request.market, online=online))


def measure(request: JobRequest, plan: JobPlan, num_staffed: int) -> Soundness:
    """Play out a job with this many of its planned workers, which are spread evenly from the fastest to the slowest."""
    spec, market = plan.spec, request.market
    terms = plan_terms(plan, request.options, market)
    by_speed = sorted(plan.workers, key=lambda worker: -worker.machine.half_flops)
    stride = len(by_speed) // num_staffed
    run = simulate(replace(plan, workers=tuple(by_speed[stride // 2 :: stride])))

    evaluating = count_evaluations(spec.training) * plan.workload.validation_seconds(spec)
    seconds = run.verifier_seconds + evaluating + VERIFIER_PRESENCE * (run.seconds + run.settling_seconds)
    record_cost = fees.record_cost(spec, market.gas_price, num_staffed=num_staffed)
    gas = (fees.UNPAID_RECORDS + run.num_rounds) * record_cost
    gas += fees.settling_cost(spec, market.gas_price, num_transactions=run.num_replays)
    return Soundness(
        verifier_pay=total_verifier_pay(terms) / (gas + rates.step_price(plan.verifier.hourly_price, seconds)),
        deadline=terms.deadline / run.seconds,
        seconds=run.seconds,
    )
