"""The rule that a *successor*, a later job of a pool, is the same run as the pool's first job.

The organizer chooses only a recorded checkpoint and a learning rate, and the pool's money decides the steps.
`derive_successor` turns these into the job file. The verifier derives it again, and compares the bytes.
"""

from collections.abc import Iterable
from dataclasses import replace
from decimal import Decimal
from typing import Final

from sentinel_market.engine.config.training import training_config
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.utils.errors import ConfigError

MAX_RATE_REDUCTION: Final = 10
"""An organizer can divide the first job's learning rate by at most this. A rate near 0 would make steps free."""


def derive_successor(
    first: JobSpec, earlier: JobSpec, record: RoundRecord | None, *, steps: int, learning_rate: float | None = None
) -> JobSpec:
    """Return the job file of a successor.

    The data and the warm-up go on where the checkpoint has left them. The decay goes on from the rate that it had
    reached, and ends with the successor's last step.

    Args:
        first: The job file for which the backers have pledged.
        earlier: The job file of the pool's accepted job that has the checkpoint. It may be `first`.
        record: That job's record of the checkpoint. With None, the successor starts where that job started.
        steps: The successor's own steps.
        learning_rate: The rate at which it goes on, or the peak of an unfinished warm-up. None changes nothing.

    Raises:
        ConfigError: The rate is above the one at the checkpoint, or is lowered to under a tenth of the first.
        SpecError: `steps` is out of range, or the rate has decayed to 0.
    """
    start = earlier.start
    if record and record.total_steps:
        start = earlier.checkpoint_after(record.cursors, record.checkpoint)

    # A short successor decays early, and must not pass its last rate on to a long one. So the rate is at least a tenth
    # of the one that the first job has with as many steps left.
    proposed_end = first.start.steps + first.training.steps
    proposed_rate = training_config(first).peak_after(max(first.start.steps, proposed_end - steps))
    reached_rate = max(training_config(earlier).peak_after(start.steps), _reduce_fully(proposed_rate))
    rate = reached_rate if learning_rate is None else learning_rate
    tenth = _reduce_fully(first.training.learning_rate)
    lowest_rate = min(tenth, reached_rate)
    if not lowest_rate <= rate <= reached_rate:
        raise ConfigError(f"learning_rate is {rate}; this pool can go on only at {lowest_rate} to {reached_rate}")

    min_rate = earlier.training.min_learning_rate
    if rate < reached_rate:
        min_rate = min(rate, round(min_rate * rate / reached_rate, 12))
        start = replace(start, clears_momentum=True)
    warmup_steps = earlier.training.warmup_steps
    if not start.steps:
        warmup_steps = min(warmup_steps, steps)

    training = replace(
        first.training, steps=steps, learning_rate=rate, min_learning_rate=min_rate, warmup_steps=warmup_steps
    )
    return replace(first, training=training, start=replace(start, earliest_decay=start.steps)).checked()


def require_same_run(spec: JobSpec, first: JobSpec, starts: Iterable[tuple[JobSpec, RoundRecord | None]]) -> None:
    """Raise ConfigError unless `derive_successor` gives exactly this job file for one of `starts`.

    Args:
        starts: The job file of each accepted job of the pool, with None and with each of its records. They are read
            only up to the first match.
    """
    training = spec.training
    problem = "no record of its pool names the checkpoint from which it starts"
    for earlier, record in starts:
        checkpoint = record.checkpoint if record else earlier.start.checkpoint
        if checkpoint != spec.start.checkpoint:
            continue
        # Several jobs can name one checkpoint, each at its own rate.
        try:
            derived = derive_successor(
                first, earlier, record, steps=training.steps, learning_rate=training.learning_rate
            )
        except ConfigError as error:
            problem = str(error)
            continue
        if derived.to_bytes() == spec.to_bytes():
            return
        problem = "it changes more of its pool's recipe than the steps and the learning rate"
    raise ConfigError(problem)


def _reduce_fully(rate: float) -> float:
    # A decimal division gives exactly the number that a user types for a tenth.
    return float(Decimal(repr(rate)) / MAX_RATE_REDUCTION)
