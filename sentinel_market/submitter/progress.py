"""The progress of a job, as `Client.follow` reports it.

`read_progress` takes the figures from a `JobHistory`, and `PaceEstimator` adds the remaining time.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from sentinel_market.protocol.costs.rates import planned_step_seconds
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.status import SeenStatus
from sentinel_market.protocol.waits import describe_wait, verifier_silence, verifier_statuses
from sentinel_market.submitter.history import JobHistory
from sentinel_market.submitter.incidents import describe_incidents
from sentinel_market.train.evaluation.rewards import SampledGroup, warn_of_flat_rewards
from sentinel_market.utils.text import escape_controls, format_duration, short_address

_LAST_LOSS_SECONDS: Final = 120
"""The last held-out loss is measured after the job has ended. It is awaited this long."""
_SLOW_STEP_FACTOR: Final = 3
"""A worker that is in contact is named as awaited when its step takes this many times longer than planned."""


@dataclass(frozen=True, kw_only=True)
class JobProgress:
    """The state of a job at one moment. `str` gives a line with the step, the loss, and the time left or the wait.

    Steps count from the base model, so they include those of the jobs that this one continues.

    Attributes:
        steps: The step at which the job is complete.
        step: The steps that workers have published.
        recorded: The steps that are verified, paid and in a checkpoint.
        loss: The training loss of the newest step, in nats per token, or per pair in DPO. It is None before the first.
        held_out: A pair of a step and the held-out loss for each measurement, oldest first.
        accuracy: In DPO, a pair of a step and the share of held-out pairs that were ranked correctly.
        has_rewards: Whether the job is GRPO. Each loss is then 1 minus a mean reward.
        sample: In GRPO, completions of a recent step.
        paid: What workers and verifiers have earned, in the smallest unit of the currency.
        seconds_left: An estimate from the pace that was observed, or None during a wait and until two steps are seen.
        notes: Sentences about who was flagged, dropped or slashed, and warnings about rewards.
        wait: Who is awaited, since when, and what happens next. It is None while training advances.
    """

    steps: int
    step: int = 0
    recorded: int = 0
    loss: float | None = None
    held_out: tuple[tuple[int, float], ...] = ()
    accuracy: tuple[tuple[int, float], ...] = ()
    has_rewards: bool = False
    sample: SampledGroup | None = None
    paid: int = 0
    seconds_left: float | None = None
    notes: tuple[str, ...] = ()
    wait: str | None = None

    @property
    def held_out_loss(self) -> float | None:
        """The newest held-out loss, or None before the first measurement."""
        return self.held_out[-1][1] if self.held_out else None

    @property
    def reward(self) -> float | None:
        """In GRPO, the mean reward of the newest step, from 0 to 1."""
        return 1 - self.loss if self.has_rewards and self.loss is not None else None

    def __str__(self) -> str:
        loss = "" if self.loss is None else f"  {describe_loss(self.loss, is_reward=self.has_rewards)}"
        time_left = f"  {format_duration(self.seconds_left)} left" if self.seconds_left else ""
        return f"step {self.step}/{self.steps}{loss}{f'  {self.wait}' if self.wait else time_left}"


def describe_changes(previous: JobProgress, progress: JobProgress, *, with_step: bool) -> list[str]:
    """Return a line for each new held-out loss, note and wait, and optionally for the step. They are safe to print."""
    known = dict(previous.held_out)
    by_step = [
        (steps, _describe_held_out(steps, loss, progress)) for steps, loss in progress.held_out if steps not in known
    ]
    if with_step:
        by_step.insert(0, (progress.step, str(replace(progress, wait=None))))
    lines = [line for _, line in sorted(by_step, key=lambda item: item[0])]
    lines += [note for note in progress.notes if note not in previous.notes]
    if progress.wait and progress.wait != previous.wait:
        lines.append(progress.wait)
    return list(map(escape_controls, lines))


def _describe_held_out(steps: int, loss: float, progress: JobProgress) -> str:
    accuracy = dict(progress.accuracy).get(steps)
    when = f"after step {steps}" if steps else "before training"
    ranked = "" if accuracy is None else f", {100 * accuracy:.0f} % of the pairs ranked correctly"
    return f"held-out {describe_loss(loss, is_reward=progress.has_rewards)} {when}{ranked}"


def describe_loss(loss: float, *, is_reward: bool) -> str:
    """Return "loss 0.250", or in GRPO "reward 0.750"."""
    return f"reward {1 - loss:.3f}" if is_reward else f"loss {loss:.3f}"


def add_rewards(
    progress: JobProgress, spec: JobSpec, losses: Mapping[int, float], sample: SampledGroup | None
) -> JobProgress:
    """Return the progress with what a job that samples shows besides."""
    if spec.training.sampling is None:
        return progress
    notes = (*progress.notes, *warn_of_flat_rewards(losses, steps_before=spec.start.steps))
    return replace(progress, has_rewards=True, sample=sample, notes=notes, accuracy=())


class PaceEstimator:
    """Estimates the time that is left from the steps that were done since the last wait."""

    def __init__(self) -> None:
        self._first_step: int | None = None
        self._first_time = 0.0

    def add_time_left(self, progress: JobProgress) -> JobProgress:
        """Return the progress with `seconds_left`, as soon as that can be estimated."""
        if progress.wait is not None:
            self._first_step = None
            return replace(progress, seconds_left=None)
        if self._first_step is None:
            if progress.loss is not None:
                self._first_step = progress.step
                self._first_time = time.monotonic()
            return progress
        if progress.step <= self._first_step:
            return progress
        step_seconds = (time.monotonic() - self._first_time) / (progress.step - self._first_step)
        return replace(progress, seconds_left=step_seconds * (progress.steps - progress.step))


def read_progress(history: JobHistory, statuses: Sequence[SeenStatus]) -> JobProgress:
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
        notes=tuple(describe_incidents(history)),
        wait=_describe_wait(history, statuses),
    )


def awaits_last_loss(job: Job, progress: JobProgress, spec: JobSpec) -> bool:
    """Return whether all steps are recorded, and the held-out loss of the last checkpoint may still arrive.

    It follows the upload of the best checkpoint, which takes less time than the job allows a worker to catch up.
    Each held-out batch may take as long as two audits.
    """
    if not spec.training.eval_sequences:
        return False
    num_batches = math.ceil(spec.training.eval_sequences / spec.training.batch_size)
    evaluation_seconds = 2 * spec.parallelism.stages * num_batches * spec.rounds.audit_seconds
    timeout = max(_LAST_LOSS_SECONDS, spec.rounds.timeout_seconds) + evaluation_seconds
    is_measured = any(steps == progress.steps for steps, _ in progress.held_out)
    return progress.recorded == progress.steps and not is_measured and job.time < job.ends_at + timeout


def is_refused(job: Job, statuses: Sequence[SeenStatus]) -> bool:
    """Return whether so many verifiers refuse a job that it cannot be accepted."""
    num_refusals = sum(seen.status.state == "refused" for seen in verifier_statuses(job, statuses).values())
    return not job.is_accepted and len(job.terms.verifiers) - num_refusals < job.terms.threshold


def describe_refusals(job: Job, statuses: Sequence[SeenStatus]) -> str:
    """Return what each verifier has answered to a job that was not accepted."""
    answers = []
    by_account = verifier_statuses(job, statuses)
    for account in job.terms.verifiers:
        status = by_account[account].status if account in by_account else None
        if status is None:
            answers.append(f"verifier {short_address(account)} did not answer")
        elif status.state == "refused":
            answers.append(f"verifier {short_address(account)} refused it ({status.reason.rstrip('.')})")
        elif status.state == "checking":
            answers.append(f"verifier {short_address(account)} had not decided")
    return ", and ".join(answers) or "the acceptance did not reach the chain in time"


def find_absent_verifiers(job: Job, statuses: Sequence[SeenStatus], *, contact_seconds: int) -> tuple[str, ...]:
    """Return the verifiers of an unfinished job that have refused it, or are out of contact."""
    if job.recorded_steps == job.terms.steps:
        return ()
    present = [
        account
        for account, seen in verifier_statuses(job, statuses).items()
        if seen.status.state != "refused" and 2 * seen.age <= contact_seconds
    ]
    return tuple(account for account in job.terms.verifiers if account not in present)


def _describe_wait(history: JobHistory, statuses: Sequence[SeenStatus]) -> str | None:
    """Return the line of `describe_wait`. If the verifiers are gone, it ends with the command that goes on."""
    job, contact_seconds = history.job, history.chain.network.contact_seconds
    usual_seconds = _SLOW_STEP_FACTOR * planned_step_seconds(history.spec)
    wait = describe_wait(job, statuses, contact_seconds=contact_seconds, step_seconds=usual_seconds)
    if wait and job.is_accepted and not job.is_closed and verifier_silence(job, statuses) > contact_seconds:
        return f"{wait} Run `sentinel job continue {job.number}`."
    return wait
