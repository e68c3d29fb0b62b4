"""The progress of a run, and the lines that report its changes."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TypeVar

from sentinel_market.train.config.spec import TrainSpec
from sentinel_market.train.evaluation.rewards import SampledGroup, warn_of_flat_rewards
from sentinel_market.train.output.record import HeldOutPoint
from sentinel_market.utils.text import escape_controls, format_duration

P = TypeVar("P", bound="TrainProgress")


@dataclass(frozen=True, kw_only=True)
class TrainProgress:
    """The state of a run at one moment. `str` gives a line with the step, the loss, and the time left or the wait.

    Steps count from the base model, so they include those of the runs that this one continues.

    Attributes:
        steps: The step at which the run is complete.
        step: The steps that are done.
        loss: The training loss of the newest step, in nats per token, or per pair in DPO. It is None before the first.
        held_out: A pair of a step and the held-out loss for each measurement, oldest first.
        accuracy: In DPO, a pair of a step and the share of held-out pairs that were ranked correctly.
        has_rewards: Whether the run is GRPO. Each loss is then 1 minus a mean reward.
        sample: In GRPO, completions of a recent step.
        seconds_left: An estimate from the pace that was observed, or None during a wait and until two steps are seen.
        notes: Sentences about incidents, and warnings about rewards.
        wait: The reason for a wait or a stall. It is None while training advances.
        is_stalled: Whether the next progress is overdue.
    """

    steps: int
    step: int = 0
    loss: float | None = None
    held_out: tuple[tuple[int, float], ...] = ()
    accuracy: tuple[tuple[int, float], ...] = ()
    has_rewards: bool = False
    sample: SampledGroup | None = None
    seconds_left: float | None = None
    notes: tuple[str, ...] = ()
    wait: str | None = None
    is_stalled: bool = False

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
        state = self.wait or ("stalled" if self.is_stalled else "")
        return f"step {self.step}/{self.steps}{loss}{f'  {state}' if state else time_left}"


def add_losses(progress: P, spec: TrainSpec, losses: Mapping[int, float], held_out: Iterable[HeldOutPoint]) -> P:
    """Return the progress with the newest of the training losses, and with the held-out losses."""
    points = sorted(held_out, key=lambda point: point.steps)
    before = spec.start.steps
    return replace(
        progress,
        loss=losses[max(losses)] if losses else None,
        held_out=tuple((before + point.steps, point.loss) for point in points),
        accuracy=tuple((before + point.steps, point.accuracy) for point in points if point.accuracy is not None),
    )


def describe_changes(previous: TrainProgress, progress: TrainProgress, *, with_step: bool) -> list[str]:
    """Return a line for each new held-out loss, note and wait, and optionally for the step. They are safe to print."""
    known = dict(previous.held_out)
    by_step = [
        (steps, _describe_held_out(steps, loss, progress)) for steps, loss in progress.held_out if steps not in known
    ]
    if with_step:
        by_step.insert(0, (progress.step, str(replace(progress, wait=None))))
    lines = [line for _, line in sorted(by_step, key=lambda item: item[0])]
    lines += [note for note in progress.notes if note not in previous.notes]
    if previous.is_stalled and not progress.is_stalled:
        lines.append("The job is no longer stalled.")
    if progress.wait and progress.wait != previous.wait:
        lines.append(progress.wait)
    return list(map(escape_controls, lines))


def _describe_held_out(steps: int, loss: float, progress: TrainProgress) -> str:
    accuracy = dict(progress.accuracy).get(steps)
    when = f"after step {steps}" if steps else "before training"
    ranked = "" if accuracy is None else f", {100 * accuracy:.0f} % of the pairs ranked correctly"
    return f"held-out {describe_loss(loss, is_reward=progress.has_rewards)} {when}{ranked}"


def describe_loss(loss: float, *, is_reward: bool) -> str:
    """Return "loss 0.250", or in GRPO "reward 0.750"."""
    return f"reward {1 - loss:.3f}" if is_reward else f"loss {loss:.3f}"


def add_rewards(progress: P, spec: TrainSpec, losses: Mapping[int, float], sample: SampledGroup | None) -> P:
    """Return the progress with GRPO's sample and its warnings about rewards."""
    if spec.training.sampling is None:
        return progress
    notes = (*progress.notes, *warn_of_flat_rewards(losses, steps_before=spec.start.steps))
    return replace(progress, has_rewards=True, sample=sample, notes=notes, accuracy=())


class PaceEstimator:
    """Estimates the time that is left from the steps that were done since the last wait."""

    def __init__(self) -> None:
        self._first_step: int | None = None
        self._first_time = 0.0

    def add_time_left(self, progress: P) -> P:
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
