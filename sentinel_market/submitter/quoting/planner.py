"""Chooses the compute class and the machines for a job, and fits the job file to them.

`plan_job` makes a plan for a few listed workers of each compute class, and takes the cheapest that is fast enough. It
tries more stages only if that fails, or if the workers would wait for their disks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from sentinel_market.node.estimates.deterrence import USUAL_AUDITS, count_deterring_audits, find_weak_deterrence
from sentinel_market.node.estimates.machines import job_workload
from sentinel_market.node.estimates.swarm import SwarmWorkload
from sentinel_market.node.estimates.workload import JobWorkload, slowest_machine
from sentinel_market.protocol.costs.storage import find_storage_excess
from sentinel_market.protocol.job import JobSpec, RoundsSection, VerificationSection
from sentinel_market.protocol.listing import Listing, Machine
from sentinel_market.submitter.quoting import bids, pricing
from sentinel_market.submitter.quoting.links import plan_job_training
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest, OtherOffer
from sentinel_market.submitter.quoting.rounds import fit_to_verifier
from sentinel_market.submitter.quoting.swarm import choose_local_steps
from sentinel_market.submitter.quoting.verifiers import eligible_verifiers, is_avoided, rank_verifiers
from sentinel_market.train.config.objectives import OBJECTIVES
from sentinel_market.train.config.options import given_or
from sentinel_market.train.config.spec import ComputeClass, ParallelismSection, TrainSpec
from sentinel_market.train.engine.checks import find_unportable_feature, require_trainable
from sentinel_market.train.planning.fitting import draft_specs
from sentinel_market.train.rewards.sandbox import SANDBOX_VERSION
from sentinel_market.utils.errors import ConfigError, Obstacle

_ACCEPTABLE_SECONDS: Final = 3600
"""Any machines that finish a job within this time are fast enough."""
_ACCEPTABLE_SLOWDOWN: Final = 3
"""A longer job may be this many times slower on the chosen machines than on the fastest."""
_NUM_AUDITS: Final = 20
_STAGE_CHOICES: Final = (2, 4, 8)
_WORTHWHILE_PERCENT: Final = 80
"""More stages are chosen only if the job then costs at most this share."""
_WITHOUT_NETWORK: Final = "try again later, or train on this machine with --local"


class _Refusal(NamedTuple):
    """A candidate's obstacle. Of several, the user reads the one that has passed the most checks."""

    checks_passed: int
    obstacle: Obstacle


def plan_job(request: JobRequest) -> JobPlan:
    """Return the plan for the cheapest listed machines that are fast enough. More stages must be clearly better.

    Raises:
        UserError: The job cannot run. The message gives the reason and a way out.
    """
    # Report a mistyped address now. The bids would only say that no worker can take the job.
    pricing.parse_accounts("allowed_workers", request.options.allowed_workers)

    def cost(plan: JobPlan) -> int:
        return pricing.expected_cost(plan, request.options, request.rules)

    best = _choose_machines(request)
    for variant in _list_variants(request):
        if isinstance(best, JobPlan) and not best.workload.waits_for_disk(best.spec.training.batch_size):
            break
        try:
            require_trainable(variant.model, given_or(variant.options.stages, 1))
        except ConfigError:
            continue
        plan = _choose_machines(variant)
        if isinstance(plan, JobPlan) and (
            isinstance(best, _Refusal) or 100 * cost(plan) <= _WORTHWHILE_PERCENT * cost(best)
        ):
            best = plan
    if isinstance(best, _Refusal):
        raise ConfigError("; ".join(best.obstacle))
    return _fit_audits(request, best) if best.spec.is_swarm else best


def _fit_audits(request: JobRequest, plan: JobPlan) -> JobPlan:
    """Return a swarm's plan with the fewest audits that deter, unless the options give them. Raises ConfigError."""
    options, rules = request.options, request.rules
    terms = pricing.plan_terms(plan, options, rules)
    num_audits = 0
    while options.num_audits is None and not plan.spec.audits_every_step:
        # Workers ask for the time that they wait, so more audits raise the price, which may call for more audits.
        num_audits = max(num_audits, count_deterring_audits(plan.spec, terms.stake, terms.highest_price))
        if num_audits == plan.spec.verification.num_audits:
            break
        spec = replace(plan.spec, verification=VerificationSection(num_audits=num_audits))
        if isinstance(outcome := _staff(request, spec, _listed_verifiers(request)), _Refusal):
            break
        plan = replace(outcome, other_offer=plan.other_offer)
        terms = pricing.plan_terms(plan, options, rules)
    court = rules.describe_court(plan.spec)
    if obstacle := find_weak_deterrence(
        plan.spec, court, verifiers=terms.verifiers, stake=terms.stake, highest_price=terms.highest_price
    ):
        raise ConfigError("; ".join(obstacle))
    return plan


def _list_variants(request: JobRequest) -> Iterator[JobRequest]:
    """Yield the request with more stages, as far as the options and the network allow."""
    options, rules = request.options, request.rules
    if options.stages or given_or(options.local_steps, 1) > 1 or OBJECTIVES[options.objective].needs_whole_model:
        return
    num_slots = min(len(rules.online.workers), rules.bounds.max_slots)
    for stages in _STAGE_CHOICES:
        if stages <= min(rules.bounds.max_stages, num_slots // options.replicas):
            yield replace(request, options=replace(options, stages=stages))


def _rank(request: JobRequest, plan: JobPlan) -> tuple[int, ...]:
    """Prefer verifiers with room, then a plausible price, then the lowest cost, and in a tie a native class."""
    return (
        sum(is_avoided(request, account) for account in plan.verifier_accounts),
        plan.verifiers.is_busy,
        plan.workers.price > pricing.plausible_prices(plan.spec, plan.verifiers).stop,
        pricing.expected_cost(plan, request.options, request.rules),
        plan.workload.portable,
    )


def _choose_machines(request: JobRequest) -> JobPlan | _Refusal:
    """Return the plan for the cheapest machines that are fast enough, with the offer of the other kind of class."""
    verifiers = _listed_verifiers(request)
    if not request.rules.online.workers:
        raise ConfigError(f"no worker is online, so the job has no price; {_WITHOUT_NETWORK}")
    native: list[JobPlan | _Refusal] = []
    portable: list[JobPlan | _Refusal] = []
    for compute_class in _requested_classes(request, verifiers):
        outcomes = portable if compute_class.kind == "portable" else native
        outcomes.extend(_plan_in_class(request, compute_class, verifiers))
    best = _choose_outcome(request, native + portable)
    if isinstance(best, _Refusal) or request.options.compute_class is not None:
        return best
    return replace(best, other_offer=_make_offer(request, native if best.workload.portable else portable))


def _plan_in_class(
    request: JobRequest, compute_class: ComputeClass, verifiers: Sequence[Listing]
) -> Iterator[JobPlan | _Refusal]:
    """Yield a plan or a refusal for each pair of a worker's and a verifier's machine that is worth one."""
    options = request.options
    if obstacle := _find_class_obstacle(request, compute_class):
        yield _Refusal(-1, obstacle)
        return
    workers = bids.candidate_machines(compute_class, options, request.rules.online)
    for verifier in bids.candidate_verifiers(compute_class, verifiers):
        # If no worker is willing, a plan for the verifier's machine collects their reasons.
        for worker in workers or [verifier]:
            for spec in _draft_jobs(request, compute_class, worker=worker, verifier=verifier):
                if isinstance(outcome := _staff(request, spec, verifiers), JobPlan):
                    yield outcome
                    if outcome.workload.streaming is None:  # Otherwise smaller microbatches may be cheaper.
                        break
            if isinstance(outcome, _Refusal):
                yield outcome


def _choose_outcome(request: JobRequest, outcomes: Sequence[JobPlan | _Refusal]) -> JobPlan | _Refusal:
    """Return the cheapest plan that is fast enough, or else the refusal that has passed the most checks."""
    if not (plans := [outcome for outcome in outcomes if isinstance(outcome, JobPlan)]):
        refusals = [outcome for outcome in outcomes if isinstance(outcome, _Refusal)]
        return max(refusals, key=lambda refusal: refusal.checks_passed)
    max_seconds = max(_ACCEPTABLE_SECONDS, _ACCEPTABLE_SLOWDOWN * min(plan.seconds for plan in plans))
    return min((plan for plan in plans if plan.seconds <= max_seconds), key=lambda plan: _rank(request, plan))


def _make_offer(request: JobRequest, outcomes: Sequence[JobPlan | _Refusal]) -> OtherOffer:
    if not outcomes:
        return OtherOffer(obstacle="no verifier that is online lists it")
    best = _choose_outcome(request, outcomes)
    if isinstance(best, _Refusal):
        return OtherOffer(obstacle=best.obstacle.reason)
    return OtherOffer(cost=pricing.expected_cost(best, request.options, request.rules), seconds=best.seconds)


def _listed_verifiers(request: JobRequest) -> list[Listing]:
    """Return the listings of the verifiers that the job may have. Raises ConfigError if too few are online."""
    listings = []
    for account in eligible_verifiers(request):
        if listing := request.rules.online.find_verifier(account):
            listings.append(listing)
        elif request.options.verifiers:
            raise ConfigError(f"the verifier {account} is not online; try again later, or remove --verifier")
    if not listings:
        raise ConfigError(f"no admitted verifier is online, so the job has no price; {_WITHOUT_NETWORK}")
    return listings


def _requested_classes(request: JobRequest, verifiers: Sequence[Listing]) -> list[ComputeClass]:
    """Return the verifiers' classes that the options allow. Workers are not asked, because anybody can list one.

    Raises:
        ConfigError: There is none.
    """
    options = request.options
    listed = list(dict.fromkeys(item for listing in verifiers for item in listing.machine.classes))
    requested = [compute_class for compute_class in listed if options.allows_class(compute_class)]
    if not requested:
        raise ConfigError(
            f"no verifier that is online has the compute class {options.compute_class or 'of any job'!r:.120}; name "
            "one of `sentinel network verifiers` with --compute-class, or remove that option"
        )
    return requested


def _find_class_obstacle(request: JobRequest, compute_class: ComputeClass) -> Obstacle | None:
    """Return the obstacle that keeps every machine of this class from the job, or None."""
    if compute_class.kind == "portable" and (feature := find_unportable_feature(request.model)):
        return Obstacle(
            f"the portable class cannot compute {feature}", "use another model, or a verifier of a native class"
        )
    if compute_class.kind == "portable" and request.options.precision == "bf16":
        return Obstacle("the portable class has its own arithmetic, and no bf16", "use --precision fp32")
    if compute_class.tensor_parallel > 1 and request.model.method != "lora":
        return Obstacle(f"the compute class {compute_class} trains only adapters", "use --method lora")
    if compute_class.tensor_parallel > 1 and given_or(request.options.local_steps, 1) > 1:
        return Obstacle(f"the compute class {compute_class} takes no local steps", "use --local-steps 1")
    return None


def _staff(request: JobRequest, spec: JobSpec, listed_verifiers: Sequence[Listing]) -> JobPlan | _Refusal:
    """Return the plan with the machines that are expected to take the job. The slowest of them set its time."""
    options, rules = request.options, request.rules

    def collect(listings: Sequence[Listing], empty: bids.Bids) -> bids.Bids:
        return bids.collect_bids(
            spec,
            listings,
            empty,
            options=options,
            online=rules.online,
            gas_price=rules.gas_price,
            grace_period=rules.grace_period,
        )

    verifiers = collect(listed_verifiers, bids.Bids(role="verifier", needed=pricing.count_verifiers(options)))
    verifiers = pricing.affordable_verifiers(verifiers, options)
    if not verifiers.is_complete:
        return _Refusal(0, verifiers.describe_shortage())
    num_stages = spec.parallelism.stages
    workers = collect(rules.online.workers, bids.Bids(role="worker", needed=num_stages * spec.parallelism.replicas))
    workers, stake = pricing.affordable_workers(workers, spec, options, rules=rules)
    if not workers.is_complete:
        has_class = any(spec.compute_class in listing.machine.classes for listing in rules.online.workers)
        return _Refusal(2 if has_class else 1, workers.describe_shortage())

    # An idle worker gets a slot before a busy one, unless its price is beyond the auction.
    too_high = pricing.plausible_prices(spec, verifiers).stop
    ranked = sorted(workers.bids, key=lambda bid: (bid.price > too_high, bid.listing.is_busy, bid.price))
    workers = replace(workers, bids=tuple(ranked))
    verifiers = rank_verifiers(request, verifiers, workers_pay=num_stages * workers.price)
    workload = job_workload(
        spec,
        worker=slowest_machine([bid.listing.machine for bid in workers.expected], spec),
        verifier=slowest_machine([bid.listing.machine for bid in verifiers.expected], spec),
    )
    if excess := find_storage_excess(spec, verifiers.needed, rules.caps):
        return _Refusal(3, excess)
    plan = JobPlan(workload=workload, spec=spec, workers=workers, verifiers=verifiers, stake=stake)
    # The price is set later. Another class, or more stages, may have the judges that this plan lacks.
    court = rules.describe_court(spec)
    obstacle = find_weak_deterrence(spec, court, verifiers=plan.verifier_accounts, stake=stake, highest_price=0)
    return _Refusal(4, obstacle) if obstacle else plan


def _draft_jobs(
    request: JobRequest, compute_class: ComputeClass, *, worker: Machine, verifier: Machine
) -> Iterator[JobSpec]:
    """Yield job files for these machines with ever smaller microbatches."""
    options = request.options
    workload_type = SwarmWorkload if options.replicas > 1 else JobWorkload
    workload = workload_type(
        model=request.model,
        parallelism=ParallelismSection(stages=given_or(options.stages, 1), replicas=options.replicas),
        mean_length=request.shape.mean_length,
        hardware=worker,
        verifier=verifier,
        precision=options.precision or compute_class.default_precision,
        objective=options.objective,
        sampling=request.sampling,
        local_steps=given_or(options.local_steps, 1),
        portable=compute_class.kind == "portable",
        chain_seconds=request.rules.chain_seconds,
    )
    num_audits = given_or(options.num_audits, USUAL_AUDITS if workload.is_swarm else _NUM_AUDITS)
    verification = VerificationSection(audit=options.audit, num_audits=num_audits)

    def fit(spec: TrainSpec) -> JobWorkload:
        return replace(job_workload(spec, worker, verifier), chain_seconds=workload.chain_seconds)

    def write(fitted: JobWorkload) -> TrainSpec:
        if fitted.is_swarm and options.local_steps is None:
            fitted = replace(fitted, local_steps=choose_local_steps(request, fitted, compute_class, verification))
        return request.to_spec(plan_job_training(fitted, request.shape, options), fitted.parallelism, compute_class)

    for spec in draft_specs(workload, options, write=write, fit=fit):
        job = JobSpec.from_train_spec(spec, rounds=RoundsSection(steps=1), verification=verification)
        job = replace(job, sandbox=SANDBOX_VERSION if job.has_code else "")
        yield fit_to_verifier(fit(spec), job, options).checked()
