"""The logged metrics of training steps and of evaluations, and the choice of the best checkpoint."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Annotated, Final

from pydantic import Field

StepMetrics = Mapping[str, float]
"""The metrics of one step under TRL's names, such as `loss`, `reward` and `grad_norm`. Undefined metrics are absent."""
EPISODE_ENDS: Final = ("answered", "done", "token_limit", "long_reply", "turn_limit")
"""Why an episode can end. The metric `episodes/END_ratio` is the share of each. See docs/agents.md#episodes."""
MAX_SOURCE_CURVES: Final = 16
"""A mixture of up to this many sources has a validation loss for each."""
# Earlier results lack these values, and their records must keep their bytes.
_OptionalReward = Annotated[float | None, Field(exclude_if=lambda reward: reward is None)]


@dataclass(frozen=True)
class ValidationPoint:
    """The evaluation of a checkpoint on the validation data.

    Attributes:
        steps: The steps of this run that are in the checkpoint.
        checkpoint: The digest that names the checkpoint.
        loss: The validation loss in nats. GRPO has none.
        accuracy: In DPO, the share of the validation pairs that are ranked correctly.
        reward: In GRPO, the mean reward of greedy decoding, unless the rewards have skipped every completion.
        error: The reason why a job's last checkpoint could not be evaluated, if any.
        source_losses: In a mixture, the validation loss of each source, or None if none of its rows was evaluated.
        chosen_reward: In DPO, the mean implicit reward of the chosen answers.
        rejected_reward: The same for the rejected answers.
    """

    steps: int
    checkpoint: str
    loss: float | None = None
    accuracy: float | None = None
    reward: float | None = None
    error: str = ""
    source_losses: tuple[float | None, ...] = ()
    chosen_reward: _OptionalReward = None
    rejected_reward: _OptionalReward = None

    @property
    def value(self) -> float | None:
        """The loss or the reward."""
        return self.loss if self.reward is None else self.reward

    @property
    def merit(self) -> float:
        """A number that is higher for a better checkpoint: the reward, the negative loss, or else -Inf."""
        if self.reward is not None:
            return self.reward
        return -math.inf if self.loss is None else -self.loss


def find_best(points: Iterable[ValidationPoint]) -> ValidationPoint | None:
    """Return the point with the lowest loss or the highest reward, or None. The later point wins a tie."""
    measured = (point for point in points if point.value is not None)
    return max(measured, key=lambda point: (point.merit, point.steps), default=None)


def average_metrics(replicas: Sequence[StepMetrics]) -> StepMetrics:
    """Return the mean of each metric over the replicas of a round that have it."""
    values: dict[str, list[float]] = {}
    for metrics in replicas:
        for name, value in metrics.items():
            values.setdefault(name, []).append(value)
    return {name: fmean(values[name]) for name in values}
