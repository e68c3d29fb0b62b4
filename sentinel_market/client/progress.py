"""The progress of a job, as `Client.follow` reports it.

`read_progress` takes the figures from a `JobHistory`, and `PaceEstimator` adds the time that is left. A step is
*recorded* when a round record, the transaction that ends a round, has paid for it.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from typing import Final

from sentinel_market.protocol.market import Job
from sentinel_market.result.history import JobHistory
from sentinel_market.result.incidents import describe_incidents
from sentinel_market.utils.text import format_duration

_LAST_LOSS_SECONDS: Final = 120
"""The last held-out loss is measured after the job has ended. It is awaited this long."""


@dataclass(frozen=True, kw_only=True)
class JobProgress:
    """The state of a job at one moment. `str` gives one line with the step, the loss and the time that is left.

    Steps count from the base model, so they include those of the jobs that this one continues.

    Attributes:
        steps: The step at which the job is complete.
        step: The steps that workers have published.
        recorded: The steps that are verified, paid and in a checkpoint.
        loss: The training loss of the newest step, in nats per token, or per pair in DPO. It is None before the first.
        held_out: A pair of a step and the held-out loss for each measurement, oldest first.
        accuracy: In DPO, a pair of a step and the share of held-out pairs that were ranked correctly.
        paid: What workers and verifiers have earned, in the smallest unit of the currency.
        seconds_left: An estimate from the pace that was observed, or None until two steps have been seen.
        notes: Sentences about who was flagged, dropped or slashed, and about what the job waits for.
    """

    steps: int
    step: int = 0
    recorded: int = 0
    loss: float | None = None
    held_out: tuple[tuple[int, float], ...] = ()
    accuracy: tuple[tuple[int, float], ...] = ()
    paid: int = 0
    seconds_left: float | None = None
    notes: tuple[str, ...] = ()

    @property
    def held_out_loss(self) -> float | None:
        """The newest held-out loss, or None before the first measurement."""
        return self.held_out[-1][1] if self.held_out else None

    def __str__(self) -> str:
        loss = "" if self.loss is None else f"  loss {self.loss:.3f}"
        time_left = f"  {format_duration(self.seconds_left)} left" if self.seconds_left else ""
        return f"step {self.step}/{self.steps}{loss}{time_left}"


class PaceEstimator:
    """Estimates the time that is left from the steps that were done since the first one it saw."""

    def __init__(self) -> None:
        self._first_step: int | None = None
        self._first_time = 0.0

    def add_time_left(self, progress: JobProgress) -> JobProgress:
        """Return the progress with `seconds_left`, as soon as that can be estimated."""
        if self._first_step is None:
            if progress.loss is not None:
                self._first_step = progress.step
                self._first_time = time.monotonic()
            return progress
        if progress.step <= self._first_step:
            return progress
        step_seconds = (time.monotonic() - self._first_time) / (progress.step - self._first_step)
        return replace(progress, seconds_left=step_seconds * (progress.steps - progress.step))


def read_progress(history: JobHistory) -> JobProgress:
    """Return the progress that a refreshed history shows, without `seconds_left`."""
    job = history.job
    steps_before = history.spec.start.steps
    held_out = history.held_out
    return JobProgress(
        steps=steps_before + job.terms.steps,
        step=steps_before + min(job.terms.steps, max(history.steps_seen, job.recorded_steps)),
        recorded=steps_before + job.recorded_steps,
        loss=history.losses[max(history.losses)] if history.losses else None,
        held_out=tuple(sorted((steps_before + point.steps, point.loss) for point in held_out)),
        accuracy=tuple(
            (steps_before + point.steps, point.accuracy) for point in held_out if point.accuracy is not None
        ),
        paid=job.paid,
        notes=(*describe_incidents(history), *_describe_wait(job)),
    )


def awaits_last_loss(job: Job, progress: JobProgress) -> bool:
    """Return whether all steps are recorded, and the held-out loss of the last checkpoint may still arrive."""
    is_measured = any(steps == progress.steps for steps, _ in progress.held_out)
    return progress.recorded == progress.steps and not is_measured and job.time < job.ends_at + _LAST_LOSS_SECONDS


def _describe_wait(job: Job) -> list[str]:
    """Return a sentence about what the job waits for, or an empty list if it does not wait."""
    if job.has_ended:
        return []
    if job.is_closed:
        return ["The job is closed. Waiting for its last record."]
    stages = job.terms.stages
    # `slot % stages` is the pipeline stage of a worker. Training needs a worker in every stage.
    if num_vacant_stages := stages - len({holder.slot % stages for holder in job.holders}):
        return ["Waiting for a worker." if num_vacant_stages == 1 else "Waiting for a worker in each stage."]
    return [] if job.rounds else [_describe_wait_for_verifiers(job)]


def _describe_wait_for_verifiers(job: Job) -> str:
    if job.submitter not in job.terms.verifiers:
        return "Waiting for the verifiers to begin."
    return "You are a verifier of this job. Run `sentinel stake deposit NAME 1`, then `sentinel run verifier NAME`."
