"""Chooses the compute classes and the machines for a job, and fits the job file to them. All functions are pure.

The planner applies fixed rules, because a user could not predict the result of a search over machines and settings.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain, product
from typing import Final

from sentinel_market.engine.config.spec import ComputeClass, TrainSpec
from sentinel_market.engine.models.architecture import has_independent_layers
from sentinel_market.engine.stages.checks import require_portable
from sentinel_market.estimates.step_time import Workload
from sentinel_market.node.machine.judges import require_judges
from sentinel_market.protocol.costs.storage import find_storage_excess
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import ListedRole, Listing
from sentinel_market.submitter.quoting import listings, pricing, rounds
from sentinel_market.submitter.quoting.job_time import JobWorkload
from sentinel_market.submitter.quoting.listings import LargeStageError, Ranking
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.submitter.quoting.verifiers import is_avoided, list_eligible_verifiers
from sentinel_market.train.options import given_or
from sentinel_market.train.planning.fitting import draft_specs, draft_workload
from sentinel_market.train.planning.hyperparameters import plan_training
from sentinel_market.utils.errors import ConfigError, SpecError
from sentinel_market.utils.text import format_duration

_ACCEPTABLE_SECONDS: Final = 3600
"""Any class that finishes a job within this time is fast enough."""
_ACCEPTABLE_SLOWDOWN: Final = 3
"""A longer job may be this many times slower in the chosen class than in the fastest."""
_MAX_DEFAULT_STAGES: Final = 16
"""A longer pipeline needs `--stages`, because each size that does not fit costs the quote a whole search."""
_MIXED_SLOWDOWN: Final = 1.1
"""A mixed job is preferred at any price, up to this slowdown.

It is compared with the fastest plan that has at least as many workers.
"""


def plan_job(request: JobRequest) -> JobPlan:
    """Return the best plan for the machines that are online.

    The workers of several replicas may come weeks later. So if too few are online, and no plan suits them, the
    job is planned for stand-in workers: the verifiers' machines, on a home link and at the usual price.

    Raises:
        UserError: The job cannot run. The message gives the reason and a way out.
    """
    options = request.options
    market = request.market
    if options.replicas == 1 or options.listed_workers or len(market.list_online("worker")) >= options.replicas:
        return _choose_stages(request)
    with suppress(ConfigError):
        return _choose_stages(request)
    stand_ins = [listings.as_worker(item) for item in list_eligible_verifiers(request)] * given_or(options.stages, 1)
    online = (*market.list_online("verifier"), *stand_ins)
    staffed_market = replace(market, online=online)
    return _choose_plan(replace(request, market=staffed_market))


def _choose_stages(request: JobRequest) -> JobPlan:
    """Return the plan with the fewest stages that fit the machines, unless the options give their number.

    If no pipeline fits either, this raises the error of a single stage.
    """
    try:
        return _choose_plan(request)
    except LargeStageError:
        for stages in _list_default_stages(request):
            try:
                return _choose_plan(replace(request, options=replace(request.options, stages=stages)))
            except LargeStageError:
                continue
            except ConfigError as error:
                raise ConfigError(f"the machines need at least {stages} stages for this model, and {error}") from None
        raise


def _list_default_stages(request: JobRequest) -> range:
    """Return the sizes of the pipelines that a job may get unasked.

    Adapters stream their frozen layers instead, and a pipeline would freeze a tied embedding.
    """
    options, model, market = request.options, request.model, request.market
    if options.stages is not None or not model.trained_table_params or not has_independent_layers(model):
        return range(0)
    num_workers = min(len(market.list_online("worker")), market.bounds.max_slots // options.replicas)
    return range(2, min(model.num_layers, market.bounds.max_stages, num_workers, _MAX_DEFAULT_STAGES) + 1)


def _choose_plan(request: JobRequest) -> JobPlan:
    """Make one plan for each compute class, and return the cheapest that is fast enough.

    Several replicas of one stage also get a mixed plan for each native class that a worker has. Such a plan comes
    first, because it excludes no GPU, and lets each GPU train in its fastest class.
    """
    # Report a mistyped address now. Later it would only seem that no worker can take the job.
    pricing.parse_allowed_workers(request.options)
    verifiers = list_eligible_verifiers(request)
    classes = _list_classes(request, verifiers)
    plans = []
    refusals = []
    for compute_class in classes:
        try:
            plans.append(_plan_in_classes(request, [compute_class], verifiers))
        except ConfigError as refusal:
            refusals.append(refusal)
    if not plans:
        raise refusals[0]
    if request.options.replicas > 1 and given_or(request.options.stages, 1) == 1:
        staffed = _collect_classes(request.market.list_online("worker"))
        for main, second in product(classes, classes):
            if second.is_portable and not main.is_portable and main in staffed:
                with suppress(SpecError, ConfigError):  # Too few judges may have one of its classes.
                    plans.append(_plan_in_classes(request, [main, second], verifiers))

    return min(plans, key=partial(_list_drawbacks, request, plans))


def _list_drawbacks(request: JobRequest, plans: Sequence[JobPlan], plan: JobPlan) -> tuple[int, ...]:
    """Return a plan's sort key, in which speed, a good verifier, two classes and filled slots outweigh the cost."""
    terms = pricing.plan_terms(plan, request.options, request.market)
    # A job's time is estimated for all its replicas, so a plan with fewer workers only seems to be faster.
    fastest_seconds = min(other.seconds for other in plans if len(other.workers) >= len(plan.workers))
    is_slow = plan.seconds > max(_ACCEPTABLE_SECONDS, _ACCEPTABLE_SLOWDOWN * fastest_seconds)
    has_avoided_verifier = is_avoided(request, terms.verifier)
    is_mixed_and_fast = plan.spec.portable is not None and plan.seconds <= _MIXED_SLOWDOWN * fastest_seconds
    cost = pricing.total_cost(terms, terms.price, request.market.fee_bps)
    return is_slow, has_avoided_verifier, plan.verifier.is_busy, not is_mixed_and_fast, -len(plan.workers), cost


def _list_classes(request: JobRequest, verifiers: Sequence[Listing]) -> list[ComputeClass]:
    """Return the verifiers' classes that the options allow.

    Classes with workers come first, and native before portable. The first class wins a tie, and its error is shown if
    no class can run the job.
    """
    workers = request.market.list_online("worker")
    if not workers:
        raise ConfigError(
            "no worker is online, so the job has no price; try again later, or train on this machine with --local"
        )
    classes = list(filter(request.options.allows_class, _collect_classes(verifiers)))
    if not classes:
        raise ConfigError(
            f"no verifier that is online has the compute class {request.options.compute_class or 'of any job'!r:.120}; "
            "name one of `sentinel network verifiers` with --compute-class, or remove that option"
        )
    staffed = _collect_classes(workers)
    return sorted(classes, key=lambda item: (item not in staffed, item.is_portable))


def _collect_classes(members: Sequence[Listing]) -> list[ComputeClass]:
    return list(dict.fromkeys(chain.from_iterable(member.machine.classes for member in members)))


def _require_capable_class(request: JobRequest, compute_class: ComputeClass) -> None:
    """Raise ConfigError if no machine of this class could compute the job."""
    if compute_class.is_portable:
        require_portable(request.model)
    if compute_class.needs_fp32 and request.options.precision == "bf16":
        raise ConfigError(f"the compute class {compute_class} has no bf16; use --precision fp32")
    if compute_class.tensor_parallel > 1 and not request.model.is_lora:
        raise ConfigError(f"the compute class {compute_class} trains only adapters; use --method lora")


def _plan_in_classes(request: JobRequest, classes: Sequence[ComputeClass], eligible: Sequence[Listing]) -> JobPlan:
    """Rank the machines that have the classes, and plan the job for the best of them. Raises ConfigError.

    Args:
        classes: One class, or the native and the portable class of a mixed job.
    """
    for compute_class in classes:
        _require_capable_class(request, compute_class)

    def collect(role: ListedRole, members: Sequence[Listing], needed: int) -> Ranking:
        exclusions = {member: listings.find_exclusion(request, member, classes) for member in members}
        return Ranking(role=role, needed=needed, listings=members).without(exclusions)

    options = request.options
    verifiers = collect("verifier", eligible, needed=1)
    workers = collect("worker", request.market.list_online("worker"), given_or(options.stages, 1))
    workers = replace(workers, num_replicas=options.replicas)
    [reference] = verifiers.take()
    workload = draft_workload(request, classes[0], reference.machine)
    verifiers = listings.rank_verifiers(request, verifiers, workload)
    workers = listings.rank_workers(workers, workload, classes[0], reference.machine)
    staff = partial(_staff, request, classes, verifiers)
    try:
        return staff(workers)
    except ConfigError:
        # A false speed can lead to steps that no verifier can audit. A minority of false listings must not block
        # every quote, so try again without the best worker, and then without the better half.
        for num_skipped in sorted({1, len(workers.listings) // 2} - {0}):
            with suppress(ConfigError):
                return staff(replace(workers, listings=workers.listings[num_skipped:]))
        raise


def _staff(request: JobRequest, classes: Sequence[ComputeClass], verifiers: Ranking, workers: Ranking) -> JobPlan:
    """Plan for the best machines. If a machine cannot take the job, the next takes its place. Raises ConfigError."""
    while True:
        [verifier] = verifiers.take()
        for plan in _draft_plans(request, classes, verifier, workers.take()):
            verifier_obstacle = listings.find_verifier_obstacle(request, plan)
            stake = pricing.choose_stake(plan, request.options, request.market)
            unfit_workers = {
                item: listings.find_worker_obstacle(request, plan, item, stake=stake) for item in plan.workers
            }
            if not verifier_obstacle and not any(unfit_workers.values()):
                _require_acceptable(request, plan)
                return plan
        # No microbatch size fits all machines. Replace the verifier first, because a slow one makes workers wait,
        # which raises their price and can make them seem unfit.
        if verifier_obstacle:
            verifiers = verifiers.without({verifier: verifier_obstacle})
        else:
            workers = workers.without(unfit_workers)


def _require_acceptable(request: JobRequest, plan: JobPlan) -> None:
    """Raise ConfigError if the network would refuse the job's size, terms or deadline, or a pool lacks judges."""
    spec = plan.spec
    market = request.market
    obstacle = find_storage_excess(spec, market.caps, uploads_start=request.uploads_start)
    if obstacle:
        raise ConfigError("; ".join(obstacle))
    terms = pricing.plan_terms(plan, request.options, market)
    if request.options.crowdfund and not spec.audits_every_step:
        require_judges(spec, market.describe_court(spec), terms.verifier)
    duration = pricing.default_duration(plan)
    max_duration = market.bounds.max_duration
    if request.options.deadline_hours is None and duration > max_duration:
        excess = f"a deadline of {format_duration(duration)}, and this network allows {format_duration(max_duration)}"
        if spec.audits_every_step and plan.workload.replay_devices <= spec.min_replicas:  # More workers would wait.
            raise ConfigError(
                f"the job needs {excess}; use fewer --tokens, a verifier with more devices, or --audit sample"
            )
        raise ConfigError(
            f"with only {spec.min_replicas} of its {spec.parallelism.replicas} workers, the job needs {excess}; "
            "use more --replicas or fewer --tokens, or set --deadline-hours if you can count on more workers"
        )


def _draft_plans(
    request: JobRequest, classes: Sequence[ComputeClass], verifier: Listing, workers: tuple[Listing, ...]
) -> Iterator[JobPlan]:
    """Yield plans for these machines, with ever smaller microbatches.

    A mixed job gets the settings that it would have if all its workers had the native class.
    """
    options = request.options
    compute_class = classes[0]
    # A single replica waits for its slowest worker, whereas several are planned for their median worker.
    worker = listings.slowest_machine(workers, compute_class, (len(workers) - 1) // 2 if options.replicas > 1 else 0)

    def on_machines(spec: TrainSpec) -> JobWorkload:
        return JobWorkload(
            spec=spec,
            worker=worker,
            verifier=verifier.machine,
            chain_seconds=request.market.chain_seconds,
            is_pool=bool(options.crowdfund),
        )

    def write(workload: Workload) -> JobSpec:
        workload = replace(workload, local_steps=options.local_steps or 1)
        speed = min(1, replace(workload, hardware=verifier.machine).flops() / workload.flops())
        training = plan_training(workload, request.shape, options, evaluation_speed=speed)
        spec = rounds.write_job(request, on_machines(request.to_spec(training, workload.parallelism, compute_class)))
        # A pool's workers come later, and may have less memory than those that are online now.
        if options.crowdfund and options.batch_size is None:
            batch_size = rounds.find_home_batch_size(spec)
            if 0 < batch_size < min(training.batch_size, workload.max_batch_size):
                return write(replace(workload, max_batch_size=batch_size))
        return spec

    # A microbatch must keep the fastest GPU busy, also in the portable class, which launches more kernels.
    fastest = listings.slowest_machine(workers, compute_class, num_skipped=len(workers) - 1)
    sizing = replace(draft_workload(request, compute_class, fastest), portable=classes[-1].is_portable)
    for draft in draft_specs(sizing, options, write=write, fit=lambda spec: on_machines(spec).stepping):
        spec = rounds.add_portable_class(draft, classes[1], on_machines(draft)) if len(classes) > 1 else draft
        spec = spec.checked()
        yield _make_plan(request, spec, on_machines(spec.by_class[0]), verifier, workers)


def _make_plan(
    request: JobRequest, spec: JobSpec, workload: JobWorkload, verifier: Listing, workers: tuple[Listing, ...]
) -> JobPlan:
    """Return the plan without the workers that would miss its rounds, or would refuse its price.

    The job is not planned again without them, because that would raise the median, and leave out ever more workers.
    """
    misses = partial(listings.find_missed_round, spec, grace_period=request.market.grace_period)
    punctual = tuple(item for item in workers if not misses(workload.on_worker(spec, item.machine)))
    if len(punctual) >= spec.parallelism.stages:  # Otherwise the planner's own checks name the obstacle.
        workers = punctual
    workers, asked_price = pricing.choose_workers(spec, workload, workers)
    return JobPlan(workload=workload, spec=spec, workers=workers, verifier=verifier, asked_price=asked_price)
