"""Chooses the compute class and the machines for a job, and fits the job file to them.

`plan_job` makes a plan for a few listed workers of each compute class, and takes the cheapest that is fast enough. It
tries more stages only if that fails, or if the workers would wait for their disks. A local job has only this machine.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from sentinel_market.node.estimates import job_workload
from sentinel_market.node.measurement import measure_disk_speed
from sentinel_market.node.memory import local_memory, local_run_memory
from sentinel_market.protocol.costs.hardware import JobMachines, slowest_machine
from sentinel_market.protocol.costs.workload import Workload
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.limits import DEFAULT_MAX_BLOB_BYTES, STALL_TIMEOUT_SECONDS
from sentinel_market.protocol.listing import Listing
from sentinel_market.submitter.quoting import bids, pricing
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest, OtherOffer
from sentinel_market.submitter.quoting.rounds import fit_to_verifier
from sentinel_market.submitter.quoting.verifiers import eligible_verifiers, is_avoided, rank_verifiers
from sentinel_market.train.config.objectives import DEFAULT_OBJECTIVE, OBJECTIVES
from sentinel_market.train.config.options import given_or
from sentinel_market.train.config.spec import ComputeClass, ParallelismSection
from sentinel_market.train.engine.checks import find_unportable_feature, require_trainable_job
from sentinel_market.train.engine.memory import needs_activation_checkpointing
from sentinel_market.train.models.checks import require_trainable
from sentinel_market.train.planning import hyperparameters
from sentinel_market.train.planning.local import local_class, local_machines
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import format_duration, format_gigabytes

_ACCEPTABLE_SECONDS: Final = 3600
"""Any machines that finish a job within this time are fast enough."""
_ACCEPTABLE_SLOWDOWN: Final = 3
"""A longer job may be this many times slower on the chosen machines than on the fastest."""
_MAX_CHECKPOINT_SECONDS: Final = STALL_TIMEOUT_SECONDS / 2
"""Workers may wait while a checkpoint is uploaded, and they leave a job that stalls."""
_STAGE_CHOICES: Final = (2, 4, 8)
_WORTHWHILE_PERCENT: Final = 80
"""More stages or fewer bits are chosen only if the job then costs at most this share."""
_WITHOUT_NETWORK: Final = "try again later, or train on this machine with --local"


class _Refusal(NamedTuple):
    """Why a candidate cannot run the job. Of several, the user reads the one that has passed the most checks."""

    checks_passed: int
    obstacle: bids.Obstacle


def plan_job(request: JobRequest) -> JobPlan:
    """Return the plan for this machine, or for the cheapest listed machines that are fast enough.

    Raises:
        UserError: The job cannot run. The message says why, and names a way out.
    """
    outcome = _plan_locally(request) if request.rules.local else _plan_on_network(request)
    if isinstance(outcome, _Refusal):
        raise ConfigError("; ".join(outcome.obstacle))
    require_trainable_job(outcome.spec)
    return outcome


def _plan_on_network(request: JobRequest) -> JobPlan | _Refusal:
    """Return the plan for the request as it is, unless one of its variants is clearly better."""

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
    return best


def _list_variants(request: JobRequest) -> Iterator[JobRequest]:
    """Yield the request with more stages, as far as the options and the network allow."""
    options, rules = request.options, request.rules
    if options.stages is not None or OBJECTIVES[given_or(options.objective, DEFAULT_OBJECTIVE)].needs_whole_model:
        return
    num_slots = min(len(rules.online.workers), rules.bounds.max_slots)
    for stages in _STAGE_CHOICES:
        if stages <= min(rules.bounds.max_stages, num_slots // given_or(options.replicas, 1)):
            yield replace(request, options=replace(options, stages=stages))


def _rank(request: JobRequest, plan: JobPlan) -> tuple[int, ...]:
    """Prefer verifiers with room, then a plausible price, then the lowest cost, and in a tie a native class."""
    assert plan.workers is not None and plan.verifiers is not None
    return (
        sum(is_avoided(request, account) for account in plan.verifier_accounts),
        plan.verifiers.is_busy,
        plan.workers.price > pricing.plausible_prices(plan.spec, plan.verifiers).stop,
        pricing.expected_cost(plan, request.options, request.rules),
        plan.workload.portable,
    )


def _plan_locally(request: JobRequest) -> JobPlan | _Refusal:
    options = request.options
    parallelism = ParallelismSection(stages=given_or(options.stages, 1), replicas=given_or(options.replicas, 1))
    in_process = request.rules.in_process
    num_slots = 1 if in_process else parallelism.stages * parallelism.replicas
    compute_class = local_class(options, num_slots, in_process=in_process)
    accounts = eligible_verifiers(request)[: pricing.count_verifiers(options)]
    describe_machines = partial(
        local_machines, options.local_device, num_slots, portable=compute_class.kind == "portable"
    )
    machines = describe_machines()
    specs = list(_draft_specs(request, parallelism, compute_class, machines=machines))
    estimate_memory = local_run_memory if in_process else local_memory
    # Streaming computes each layer twice, so smaller microbatches are tried first.
    for resident, spec in product((True, False), specs):
        workload = job_workload(spec, machines)
        if not in_process and (refusal := _check_checkpoint(workload)):
            return refusal
        need = estimate_memory(spec, machines, resident=resident)
        shortage = bids.find_memory_shortage(spec, need, machines.worker)
        if shortage is None:
            if workload.worker_streaming or workload.verifier_streaming:  # Few jobs need this measurement.
                disk_speed = measure_disk_speed() // num_slots
                workload = job_workload(spec, describe_machines(disk_speed=disk_speed))
            return JobPlan(workload=workload, spec=spec, verifier_accounts=accounts)
    assert shortage is not None
    parties = "" if in_process else "for the workers and the verifier together, "
    return _Refusal(0, bids.Obstacle(f"{parties}this machine has {shortage.reason}", shortage.way_out))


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
    parallelism = ParallelismSection(stages=given_or(options.stages, 1), replicas=given_or(options.replicas, 1))
    workers = bids.candidate_machines(compute_class, options, request.rules.online)
    for verifier in bids.candidate_verifiers(compute_class, verifiers):
        # If no worker is willing, a plan for the verifier's machine collects their reasons.
        for worker in workers or [verifier]:
            machines = JobMachines(local=False, worker=worker, verifier=verifier)
            for spec in _draft_specs(request, parallelism, compute_class, machines=machines):
                if isinstance(outcome := _staff(request, spec, verifiers), JobPlan):
                    yield outcome
                    if outcome.workload.worker_streaming is None:  # Otherwise smaller microbatches may be cheaper.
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
    requested = [compute_class for compute_class in listed if bids.is_requested(compute_class, options)]
    if not requested:
        raise ConfigError(
            f"no verifier that is online has the compute class {options.compute_class or 'of any job'!r:.120}; name "
            "one of `sentinel network verifiers` with --compute-class, or remove that option"
        )
    return requested


def _find_class_obstacle(request: JobRequest, compute_class: ComputeClass) -> bids.Obstacle | None:
    """Return why no machine could run the job in this class, or None."""
    if compute_class.kind == "portable" and (feature := find_unportable_feature(request.model)):
        return bids.Obstacle(
            f"the portable class cannot compute {feature}", "use another model, or a verifier of a native class"
        )
    if compute_class.kind == "portable" and request.options.precision == "bf16":
        return bids.Obstacle("the portable class has its own arithmetic, and no bf16", "use --precision fp32")
    if compute_class.tensor_parallel > 1 and request.model.method != "lora":
        return bids.Obstacle(f"the compute class {compute_class} trains only adapters", "use --method lora")
    return None


def _staff(request: JobRequest, spec: JobSpec, listed_verifiers: Sequence[Listing]) -> JobPlan | _Refusal:
    """Return the plan with the machines that are expected to take the job. The slowest of them set its time."""
    options, rules = request.options, request.rules

    def collect(listings: Sequence[Listing], empty: bids.Bids) -> bids.Bids:
        return bids.collect_bids(spec, listings, empty, options=options, online=rules.online, gas_price=rules.gas_price)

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
    machines = JobMachines(
        local=False,
        worker=slowest_machine([bid.listing.machine for bid in workers.expected], spec),
        verifier=slowest_machine([bid.listing.machine for bid in verifiers.expected], spec),
    )
    workload = job_workload(spec, machines)
    accounts = tuple(bid.listing.account for bid in verifiers.expected)
    return _check_checkpoint(workload) or JobPlan(
        workload=workload, spec=spec, verifier_accounts=accounts, workers=workers, verifiers=verifiers, stake=stake
    )


def _check_checkpoint(workload: Workload) -> _Refusal | None:
    """Refuse a checkpoint that is too large for the coordinator, or for the verifier's uplink."""
    way_out = "use a lower --lora-rank" if workload.model.method == "lora" else "use --method lora, or a smaller model"
    if workload.checkpoint_bytes > DEFAULT_MAX_BLOB_BYTES:
        reason = (
            f"the checkpoint of a stage has {format_gigabytes(workload.checkpoint_bytes)}, "
            f"and a coordinator takes at most {format_gigabytes(DEFAULT_MAX_BLOB_BYTES)} in one piece"
        )
    elif workload.checkpoint_seconds() > _MAX_CHECKPOINT_SECONDS:
        reason = (
            f"at the verifier's {workload.machines.verifier.uplink / 1e6:.4g} Mbit/s a checkpoint takes "
            f"{format_duration(workload.checkpoint_seconds())}, and the limit is "
            f"{format_duration(_MAX_CHECKPOINT_SECONDS)}"
        )
    else:
        return None
    return _Refusal(3, bids.Obstacle(reason, way_out))


def _draft_specs(
    request: JobRequest, parallelism: ParallelismSection, compute_class: ComputeClass, *, machines: JobMachines
) -> Iterator[JobSpec]:
    """Yield job files for these machines with ever smaller microbatches. A size that the options give is kept."""
    options = request.options
    workload = Workload(
        model=request.model,
        parallelism=parallelism,
        mean_length=request.shape.mean_length,
        machines=machines,
        precision=options.precision or compute_class.default_precision,
        objective=given_or(options.objective, DEFAULT_OBJECTIVE),
        sampling=request.sampling,
        portable=compute_class.kind == "portable",
    )
    microbatch_size = options.microbatch_size or hyperparameters.choose_microbatch_size(workload)
    while microbatch_size:
        # Only a first draft tells whether layers are recomputed or streamed, which changes the time of a step.
        draft = _write_spec(request, compute_class, replace(workload, microbatch_size=microbatch_size))
        fitted = job_workload(draft, machines)
        spec = _write_spec(request, compute_class, replace(fitted, microbatch_size=microbatch_size))
        microbatch_size = 0 if options.microbatch_size else spec.training.microbatch_size // 2
        # On a CPU, a smaller microbatch is faster than recomputing. A stage that streams recomputes anyway.
        if not microbatch_size or machines.worker.has_gpu or not needs_activation_checkpointing(spec, stage=0):
            yield fit_to_verifier(job_workload(spec, machines), spec, options).checked()


def _write_spec(request: JobRequest, compute_class: ComputeClass, workload: Workload) -> JobSpec:
    """Return the job file with a placeholder for its rounds."""
    model, options = request.model, request.options
    training = hyperparameters.plan_training(workload, request.shape, options, pretrained=model.is_pretrained)
    # A job's name has at most 64 characters, and "-tuned" takes 6 of them.
    default_name = re.sub(r"[^A-Za-z0-9.]+", "-", Path(model.name).name).strip(".-")[:58] or "model"
    return JobSpec(
        name=given_or(options.name, f"{default_name}-tuned"),
        seed=given_or(options.seed, 0),
        model=model,
        data=replace(request.data, mean_length=request.shape.mean_length),
        training=training,
        rounds=RoundsSection(steps=1),
        compute_class=compute_class,
        parallelism=workload.parallelism,
        verification=hyperparameters.plan_verification(options),
        start=request.start,
    ).checked()
