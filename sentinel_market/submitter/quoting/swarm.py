"""The defaults of a swarm. All functions are pure, and keep the values that the options give."""

from __future__ import annotations

import math
from bisect import bisect
from contextlib import suppress
from dataclasses import replace
from statistics import median_high
from typing import Final

from sentinel_market.engine.config.spec import ComputeClass, GradientBits, Optimizer, TrainSpec
from sentinel_market.node.estimates.judges import judging_seconds
from sentinel_market.node.estimates.machines import find_missed_round, find_worker_shortage, workload_on
from sentinel_market.node.estimates.memory import list_memory_plans
from sentinel_market.node.estimates.swarm import SwarmWorkload
from sentinel_market.node.estimates.workload import JobWorkload
from sentinel_market.protocol.costs.review import pool_needs_judges
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import MAX_LOCAL_ROUND_SECONDS, MAX_ROUND_SECONDS, REPLAY_SHARE, max_round_seconds
from sentinel_market.protocol.listing import Machine
from sentinel_market.protocol.settlement import PERIODS_PER_SLOT
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.defaults import NEGLIGIBLE_SECONDS, make_job, plan_job_training, plan_rounds
from sentinel_market.submitter.quoting.pricing import asked_price, newcomer_price, worker_price
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.train.planning.hyperparameters import MIN_SWARM_ROUNDS
from sentinel_market.utils.errors import SpecError

_ROUND_SECONDS: Final = (10, 20, 30, 45, 60, 90, 120, 180, 300, 450, 600, 900, 1200, 1500, MAX_ROUND_SECONDS)
"""The candidate times of a round. The first is also the usual minimum, since the estimates leave out small delays."""
_MIN_POOL_ROUND_SECONDS: Final = 3
"""A pool's round never ends before its time, so its default allows less for those delays."""
_LONG_ROUND_SECONDS: Final = range(2 * MAX_ROUND_SECONDS, MAX_LOCAL_ROUND_SECONDS + 1, MAX_ROUND_SECONDS)
"""Further candidates.

Replicas learn less in long rounds, so these are tried only if transfers and merges are too slow for shorter rounds.
"""
_MAX_PACE: Final = 2
"""By default, an update may have this many times the steps that the median worker does in a round."""
_MIN_ROUND_STEPS: Final = {"adamw": 8, "muon": 128}
"""The fewest steps in a default round of one replica. `lab.bench.restarts` measures what such rounds cost."""
_ROUND_MARGIN: Final = 1.25
"""A synchronous round, or that of a single replica, lasts up to this many times the median worker's time.

If a worker is missing, the others wait until that limit.
"""
_TOLERANCE: Final = 1.01
"""A shorter round is preferred if the job takes at most this many times as long."""
_MAX_BITS_SLOWDOWN: Final = 1.02
"""Updates have 8 bits if that makes a round at most this many times as long as with 4."""
_MAX_PRICE_FACTOR: Final = 3
"""The quote does not count on a worker that asks more than this many times the median price of a step."""
_MIN_SPEEDUP: Final = 2
"""The speedup over synchronous steps that local steps must reach, because they learn less per token."""
_COMPUTE_PER_WAIT: Final = 4
"""The target ratio of computing time to waiting time, in a synchronous step and in a long round."""
_HOME_PC_BYTES: Final = 27 * 10**9
"""The free main memory of a PC with 32 GB, beside its system and a few programs."""


def write_spec(request: JobRequest, compute_class: ComputeClass, workload: JobWorkload) -> TrainSpec:
    """Return a spec whose local steps, batch size and bits suit the links."""
    assert isinstance(workload, SwarmWorkload)
    choose = _choose_local_steps if workload.parallelism.replicas > 1 else _choose_single_local_steps
    local_steps = request.options.local_steps or choose(request, workload, compute_class)
    return _draft_spec(request, compute_class, replace(workload, local_steps=local_steps))


def add_rounds(workload: JobWorkload, spec: TrainSpec, options: Options) -> JobSpec:
    """Return the job file with the time of its rounds."""
    assert isinstance(workload, SwarmWorkload)
    training = spec.training
    if not training.has_local_steps or spec.parallelism.replicas == 1:  # Each worker should take all its steps.
        needed = _ROUND_MARGIN * workload.update_seconds(training.batch_size, training.bits, training.local_steps)
    else:
        needed = workload.update_seconds(training.batch_size, training.bits, training.local_steps / _MAX_PACE)
    shortest = _MIN_POOL_ROUND_SECONDS if workload.is_pool else _ROUND_SECONDS[0]
    wanted_seconds = max(shortest, math.ceil(needed))
    seconds = options.round_seconds or min(wanted_seconds, max_round_seconds(training.local_steps))
    steps = workload.count_update_steps(training, seconds)
    rounds = plan_rounds(workload, spec, options, round_steps=steps, round_seconds=seconds)
    return make_job(workload, spec, options, rounds=rounds, num_audits=PERIODS_PER_SLOT)


def choose_round_steps(steps: int, optimizer: Optimizer) -> int:
    """Return the default local steps of a single replica, whose job has this many steps.

    The job gets 20 rounds, because about five are replayed whole. It gets fewer if rounds would be so short that the
    restarts of the inner optimizer raise the loss.
    """
    return min(steps, max(steps // MIN_SWARM_ROUNDS, _MIN_ROUND_STEPS[optimizer]))


def without_outliers(request: JobRequest, plan: JobPlan) -> JobPlan:
    """Return the plan without the workers that would miss its rounds, or would raise the price of every slot.

    The job is not planned again without them, because that would raise the median, and leave out ever more workers.
    """
    spec = plan.spec
    prices = {worker: worker_price(spec, [worker]) for worker in plan.workers}
    median_price = median_high(prices.values())
    limit = _MAX_PRICE_FACTOR * median_price
    if spec.portable is not None:
        # A mixed job pays the native price. It pays more only if it would otherwise lose half of its workers.
        native_price = max(asked_price(spec, worker) for worker in plan.workers if prices[worker] <= limit)
        limit = min(limit, max(native_price, median_price, newcomer_price(plan)))

    def misses_rounds(machine: Machine) -> bool:
        own = machine.choose_class(spec)
        return bool(find_missed_round(workload_on(own, machine), own, grace_period=request.market.grace_period))

    workers = tuple(worker for worker in plan.workers if prices[worker] <= limit and not misses_rounds(worker.machine))
    if len(workers) < spec.parallelism.stages:
        return plan  # The planner's own checks will name the obstacle.
    return replace(plan, workers=workers)


def _first_fast_choice(seconds: dict[JobSpec, float]) -> JobSpec:
    """Return the first job that is nearly as fast as the fastest."""
    tolerated = _TOLERANCE * min(seconds.values())
    return next(job for job in seconds if seconds[job] <= tolerated)


def _draft_spec(request: JobRequest, compute_class: ComputeClass, workload: JobWorkload) -> TrainSpec:
    """Return the spec for the workload's local steps."""

    def can_send(batch_size: int, bits: GradientBits) -> bool:
        # Four bits always pass this test, so 2 bits are never the default. With 2 bits, a large model learns much less.
        return workload.pace_seconds(batch_size, bits) <= _MAX_BITS_SLOWDOWN * workload.pace_seconds(batch_size, 4)

    # Without local steps, enlarge the step until computing outweighs the waits for transfers and for the record.
    # With local steps, those waits are already spread over several steps.
    waiting = workload.pace_seconds(1, request.options.bits or 8) - workload.compute_seconds(1)
    min_step_seconds = 0.0 if workload.has_local_steps else _COMPUTE_PER_WAIT * waiting
    training = plan_job_training(request, workload, min_step_seconds=min_step_seconds, can_send=can_send)
    spec = request.to_spec(training, workload.parallelism, compute_class)
    # A pool's workers come later, and may have less memory than those that are online now.
    if request.options.crowdfund and request.options.batch_size is None and workload.has_local_steps:
        batch_size = _find_home_batch_size(spec)
        if 0 < batch_size < min(training.batch_size, workload.max_batch_size):
            return _draft_spec(request, compute_class, replace(workload, max_batch_size=batch_size))
    return spec


def _find_home_batch_size(spec: TrainSpec) -> int:
    """Return the largest batch, up to the spec's own, that a PC with a small card can hold. It is 0 if none fits."""

    def needed_bytes(batch_size: int) -> int:
        resized = replace(spec, training=replace(spec.training, batch_size=batch_size))
        return list_memory_plans(resized, on_gpu=True, is_verifier=False)[-1].host_bytes

    return bisect(range(1, spec.training.batch_size + 1), _HOME_PC_BYTES, key=needed_bytes)


def _draft_job(request: JobRequest, compute_class: ComputeClass, workload: SwarmWorkload) -> JobSpec:
    """Return the job for the workload's local steps, without measuring the lengths of the data again."""
    return add_rounds(workload, _draft_spec(replace(request, lengths=None), compute_class, workload), request.options)


def _list_round_times(options: Options) -> tuple[int, ...]:
    return (options.round_seconds,) if options.round_seconds else (*_ROUND_SECONDS, *_LONG_ROUND_SECONDS)


def _choose_single_local_steps(request: JobRequest, workload: SwarmWorkload, compute_class: ComputeClass) -> int:
    """Return `choose_round_steps`, or fewer if such a round would be needlessly long, or too long to replay."""
    workload = replace(workload, local_steps=2)  # 2 is the shortest round of local steps.
    training = _draft_job(request, compute_class, workload).training
    max_steps = choose_round_steps(training.steps, training.optimizer)
    with suppress(SpecError):  # The job allows no more local steps.
        for seconds in _list_round_times(request.options):
            steps = min(max_steps, workload.count_steps_within(training, seconds / _ROUND_MARGIN))
            if steps <= workload.local_steps:
                continue
            longer = replace(workload, local_steps=steps)
            job = _draft_job(request, compute_class, longer)
            if not _can_replay(request, longer, job):
                break
            workload = longer
            has_enough_steps = steps >= _MIN_ROUND_STEPS[training.optimizer]
            if has_enough_steps and seconds >= MAX_ROUND_SECONDS and _hides_exchange(workload, job):
                break
    return workload.local_steps


def _choose_local_steps(request: JobRequest, workload: SwarmWorkload, compute_class: ComputeClass) -> int:
    """Return the local steps of the fastest round time, or 1 if local steps gain too little.

    Longer rounds save records and transfers, but make each audit longer.
    """
    options = request.options

    def draft(local_steps: int) -> tuple[JobSpec, float]:
        """Return a job and its seconds for each sequence."""
        fitted = replace(workload, local_steps=local_steps)
        job = _draft_job(request, compute_class, fitted)
        return job, fitted.training_seconds(job) / (job.training.steps * job.training.batch_size)

    choices: dict[JobSpec, float] = {}
    allows_local_steps = False
    with suppress(SpecError):  # The job allows no local steps, or no more of them.
        job, _ = draft(_MAX_PACE)
        allows_local_steps = True
        for seconds in _list_round_times(options):
            fitted = replace(workload, local_steps=job.training.local_steps)
            max_steps = job.training.steps // (MIN_SWARM_ROUNDS * options.replicas)
            steps = min(max_steps, fitted.count_steps_within(job.training, seconds))
            if steps < 1:
                continue
            job, sequence_seconds = draft(_MAX_PACE * steps)
            fitted = replace(workload, local_steps=job.training.local_steps)
            # The first choice stays even if it is too long, so that the planner's refusal names the true obstacle.
            if choices and not _can_replay(request, fitted, job):
                break
            choices[job] = sequence_seconds
            if steps == max_steps or (seconds >= MAX_ROUND_SECONDS and _hides_exchange(fitted, job)):
                break

    if not allows_local_steps and options.optimizer != "muon":
        return 1
    # Muon, 1 bit and a pipeline's strikes need local steps, however short the job and fast the links.
    if workload.inner_optimizer != "muon" and options.bits != 1 and workload.parallelism.stages == 1:
        job, sequence_seconds = draft(1)
        is_brief = replace(workload, local_steps=1).training_seconds(job) <= NEGLIGIBLE_SECONDS
        suits_all_workers = _ROUND_MARGIN * min(workload.paces) >= 1
        is_fast = not choices or (suits_all_workers and sequence_seconds <= _MIN_SPEEDUP * min(choices.values()))
        # Long rounds need local steps. So does a worker that is short of memory, because trained layers are streamed
        # only with local steps.
        needs_local_steps = job.rounds.seconds > MAX_ROUND_SECONDS or find_worker_shortage(job, workload.worker)
        if (is_brief or is_fast) and not needs_local_steps:
            return 1
    return _first_fast_choice(choices).training.local_steps if choices else _MAX_PACE


def _can_replay(request: JobRequest, workload: JobWorkload, job: JobSpec) -> bool:
    """Return whether the workload's verifier audits an update in time, and could judge a pool's report in time."""
    if workload.update_audit_seconds(job.training) > job.max_wait_seconds:
        return False
    if request.options.crowdfund and pool_needs_judges(job):
        return judging_seconds(workload, job) <= REPLAY_SHARE * request.market.slashable_period
    return True


def _hides_exchange(workload: SwarmWorkload, job: JobSpec) -> bool:
    """Return whether the local steps of a round take several times as long as its transfers and its record."""
    transfers = workload.update_seconds(job.training.batch_size, job.training.bits, steps=0)
    return job.rounds.seconds - transfers >= _COMPUTE_PER_WAIT * (transfers + job.rounds.record_seconds)
