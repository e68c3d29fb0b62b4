"""Estimates how many samples a swarm has, and how long its pay is held. `protocol.settlement` has the rules.

All functions need only the job file, and no torch. They assume that the workers keep their slots and the planned pace.
Times are in seconds.
"""

from __future__ import annotations

import math

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.settlement import MAX_SAMPLE_SECONDS, SAMPLES_PER_JOB


def pay_wait_seconds(spec: JobSpec, num_staffed: int | None = None) -> int:
    """Return the expected time from the start of a sample's first update to the release of its pay.

    Later updates of the sample wait less. The first samples of a job ripen together, so the last of them can wait up to
    twice as long. A single replica holds no pay, so its result is 0.

    Args:
        num_staffed: The replicas that work, by default all.
    """
    if not spec.round_kind.holds_pay:
        return 0
    num_staffed = num_staffed or spec.parallelism.replicas
    num_workers = num_staffed * spec.parallelism.stages
    num_rounds = count_rounds(spec, num_staffed)
    per_record = min(num_workers, spec.verification.samples_per_record)
    replaying = per_record * replay_seconds(spec)

    # A sample must become ripe, and the samples of all other workers get their turn before it.
    ripening = count_ripening_rounds(spec, num_rounds) * _round_seconds(spec)
    taking_turns = num_workers / per_record * max(_round_seconds(spec), replaying)
    until_all_settled = num_rounds * _round_seconds(spec) + num_workers * replay_seconds(spec)
    return math.ceil(min(max(ripening, taking_turns) + replaying, until_all_settled))


def settling_seconds(spec: JobSpec) -> int:
    """Return the expected time from the job's end to its last settlement, which is 0 for a single replica."""
    if not spec.round_kind.holds_pay:
        return 0
    return math.ceil(spec.num_slots * replay_seconds(spec))


def replay_seconds(spec: JobSpec) -> float:
    """Return the planned time to replay a sample of the median worker. It includes all stages of a pipeline."""
    usual_share = spec.usual_update_steps / spec.training.local_steps
    # The job file rounds the time of an audit down to whole seconds.
    return max(1.0, spec.parallelism.stages * usual_share * spec.rounds.audit_seconds)


def count_rounds(spec: JobSpec, num_staffed: int) -> int:
    """Return the rounds of a swarm in which this many replicas work at the median worker's pace."""
    return math.ceil(spec.training.steps / (num_staffed * spec.usual_update_steps))


def count_ripening_rounds(spec: JobSpec, num_rounds: int) -> int:
    """Return how many records a sample covers until it is old enough to be closed, in a job of `num_rounds`."""
    by_steps = math.ceil(num_rounds / SAMPLES_PER_JOB)
    by_age = 1 + math.ceil(MAX_SAMPLE_SECONDS / _round_seconds(spec))
    return min(by_steps, by_age)


def count_early_samples(spec: JobSpec, *, num_workers: int, num_rounds: int) -> int:
    """Return how many samples the records close before the job's end, which closes one more of each worker."""
    ripening_rounds = count_ripening_rounds(spec, num_rounds)
    # From the first ripe sample on, each period of this length closes a worker's sample at most once.
    num_periods, last_rounds = divmod(num_rounds - ripening_rounds, ripening_rounds)
    per_record = spec.verification.samples_per_record
    per_period = min(num_workers, per_record * ripening_rounds)
    in_last_rounds = min(num_workers, per_record * last_rounds)
    return num_periods * per_period + in_last_rounds


def count_samples(spec: JobSpec, num_staffed: int) -> int:
    """Return the samples of the whole job if this many replicas work. A single replica has none."""
    if not spec.round_kind.holds_pay:
        return 0
    num_workers = min(num_staffed, spec.training.steps) * spec.parallelism.stages
    return num_workers + count_early_samples(spec, num_workers=num_workers, num_rounds=count_rounds(spec, num_staffed))


def count_priced_samples(spec: JobSpec) -> int:
    """Return the samples for which a verifier is paid. This is the most for any priced number of replicas."""
    staffings = range(spec.round_kind.priced_replicas(), spec.parallelism.replicas + 1)
    return max(count_samples(spec, num_staffed) for num_staffed in staffings)


def _round_seconds(spec: JobSpec) -> int:
    rounds = spec.rounds
    return rounds.seconds + rounds.record_seconds
