"""Is a swarm sound when it is nearly empty? Check a quote for 64 slots with 8 and with all 64 workers.

Nothing is trained. The job pretrains 1.1B with default options and prices, on unequal cards of two classes. Its rounds
are played out by `lab.bench.swarm_price.simulate`, and a cheat is drawn by the verifiers' own `list_draws`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import count
from statistics import fmean
from typing import Final

from lab.bench.swarm_price import make_mixed_request, simulate
from sentinel_market.estimates.workload import count_evaluations
from sentinel_market.node.estimates.machines import VERIFIER_PRESENCE
from sentinel_market.protocol.costs import fees, rates
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId, RoundRecord, Work
from sentinel_market.submitter.quoting.pricing import plan_terms, total_verifier_pay
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.verification.draw import list_draws

_SLOTS: Final = 64
_NUM_NATIVE: Final = 20
_NUM_CHEATS: Final = 200


@dataclass(frozen=True, kw_only=True)
class Soundness:
    """Three ratios, each of which must exceed 1.

    Attributes:
        slash: A cheat's slash over its mean pay for skipped steps.
        verifier_pay: The verifier's pay over its gas and the price that it asks for its time.
        deadline: The time until the deadline over the job's duration.
        seconds: That duration.
    """

    slash: float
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
    run = simulate(replace(plan, workers=tuple(by_speed[stride // 2 :: stride])), seed=0)

    evaluating = count_evaluations(spec.training) * plan.workload.validation_seconds(spec)
    seconds = run.verifier_seconds + evaluating + VERIFIER_PRESENCE * run.seconds
    record_cost = fees.record_cost(spec, 1, market.gas_price, num_staffed=num_staffed)
    gas = (fees.UNPAID_RECORDS + run.num_rounds) * record_cost
    skipped = fmean(_count_skipped_steps(spec, num_staffed, seed) for seed in range(_NUM_CHEATS))
    return Soundness(
        slash=terms.stake / 2 / (skipped * terms.highest_price),
        verifier_pay=total_verifier_pay(terms) / (gas + rates.step_price(plan.verifiers[0].hourly_price, seconds)),
        deadline=terms.deadline / run.seconds,
        seconds=run.seconds,
    )


def _count_skipped_steps(spec: JobSpec, num_staffed: int, seed: int) -> int:
    """Return the paid steps of a cheat that states all local steps, until its first draw and for the whole lag."""
    steps = [spec.training.local_steps] + [spec.by_class[-1].usual_update_steps] * (num_staffed - 1)
    work = tuple(Work(slot=slot, lease=1, steps=stated, newest_update="") for slot, stated in enumerate(steps))
    roster = tuple(LeaseId(slot, 1) for slot in range(num_staffed))
    record = RoundRecord(job="", parent="", work=work, checkpoint="", roster=roster, cursors=(), dropped=(), last=False)

    def is_drawn(number: int) -> bool:
        return work[0] in list_draws(spec, record, str(number), roster=roster, verifier="", link=str(seed))

    return (next(filter(is_drawn, count(1))) + spec.verification.lag) * steps[0]
