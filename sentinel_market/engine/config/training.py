"""The hyperparameters and the learning rate schedule of a step. Start at `training_config`."""

import math
from dataclasses import dataclass, fields
from typing import Final

from sentinel_market.engine.config.spec import TrainingSection, TrainSpec

_RAMP_STEPS: Final = 4


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainingConfig(TrainingSection):
    """A run's hyperparameters, with the values from other parts of the spec that a step needs.

    `TrainingSection` declares each hyperparameter with its default and its range, which reading a spec enforces.

    Attributes:
        seed: The random seed for the order of the batches and for the initial weights.
        replicas: The number of data-parallel replicas. The schedule advances when each of them has taken a step.
        steps_before: The steps of the runs that this one continues. They count in the schedule and in `warmup_steps`.
        earliest_decay: See `StartSection`.
        clears_momentum: See `StartSection`.
    """

    seed: int = 0
    replicas: int = 1
    steps_before: int = 0
    earliest_decay: int = 0
    clears_momentum: bool = False

    @property
    def has_outer_momentum(self) -> bool:
        """Whether rounds of local steps are applied with momentum. A single replica just keeps its steps."""
        return self.replicas > 1

    @property
    def decay_start(self) -> int:
        """The steps before the decay, with those of earlier runs. A longer warm-up delays it."""
        total = self.steps_before + self.steps
        default = math.ceil(total / 5) if self.schedule == "wsd" else total
        return max(self.earliest_decay, total - (self.decay_steps or default))

    def clipping_bound(self, num_parts: int) -> float:
        """Return the norm to which each pipeline stage, or parameter group of a local step, clips its gradient.

        The whole gradient then stays within `max_grad_norm`.
        """
        return self.max_grad_norm / math.sqrt(num_parts)

    def peak_after(self, total_steps: int) -> float:
        """Return the rate of the last of `total_steps` steps, which include those of earlier runs.

        During the warm-up, return the peak to which it leads.
        """
        if total_steps <= max(self.warmup_steps, self.earliest_decay):
            return self.learning_rate
        last_rate = self.learning_rate_at(total_steps - self.steps_before - 1)
        # Rounding can put the last rate just outside of its range.
        return min(max(last_rate, self.min_learning_rate), self.learning_rate)

    def ramp_steps(self, position: int) -> int:
        """Return the local steps over which the rate rises in the round after `position` steps. 1 means no ramp.

        Without a ramp, a restarted AdamW moves every weight by the full learning rate. A single replica's very first
        round restarts nothing, so it has only the warm-up of the schedule, like a run without rounds.
        """
        if self.replicas == 1 and self.steps_before + position == 0:
            return 1
        return min(_RAMP_STEPS, self.local_steps)

    def learning_rate_at(self, position: int) -> float:
        """Return the learning rate after `position` steps of this run: linear warm-up, the peak, and the decay."""
        step = (self.steps_before + position) // self.replicas
        warmup = math.ceil(self.warmup_steps / self.replicas)
        if step < warmup:
            return round(self.learning_rate * (step + 1) / warmup, 12)
        decay_start = self.decay_start // self.replicas
        if step < decay_start or self.schedule == "constant":
            return self.learning_rate
        last_peak = max(warmup, decay_start - 1)
        last_step = math.ceil((self.steps_before + self.steps) / self.replicas) - 1
        span = last_step - last_peak
        if self.schedule == "linear":
            span += 1  # As in `transformers`, the rate reaches its minimum just after the last step.
        progress = min(1.0, (step - last_peak) / span) if span > 0 else 1.0
        share = 0.5 * (1.0 + _cosine(math.pi * progress)) if self.schedule == "cosine" else 1.0 - progress
        return round(self.min_learning_rate + (self.learning_rate - self.min_learning_rate) * share, 12)


def training_config(spec: TrainSpec) -> TrainingConfig:
    """Return the settings of a run's steps. Positions in its schedule count from the start of this run."""
    settings = {field.name: getattr(spec.training, field.name) for field in fields(spec.training)}
    return TrainingConfig(
        **settings,
        seed=spec.seed,
        replicas=spec.parallelism.replicas,
        steps_before=spec.start.steps,
        earliest_decay=spec.start.earliest_decay,
        clears_momentum=spec.start.clears_momentum,
    )


def _cosine(x: float) -> float:
    """Return the cosine of x from 0 to pi by its Taylor series. The last bit of `math.cos` depends on the system."""
    result = 1.0
    for n in range(32, 0, -2):
        result = 1.0 - result * x * x / (n * (n - 1))
    return result
