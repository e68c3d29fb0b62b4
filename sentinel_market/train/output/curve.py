"""The curves of a run: `read_curves` gives the points that trackers get, and that a result has as CSV.

Steps are numbered as in the terminal: the first step from the base model is step 1. A validation value at step n was
measured after that step.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from sentinel_market.engine.config.metrics import EPISODE_ENDS, StepMetrics, ValidationPoint
from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.engine.config.training import training_config

_PAIR_METRICS: Final = ("rewards/chosen", "rewards/rejected", "rewards/margins", "rewards/accuracies")
_COMPLETION_METRICS: Final = ("frac_reward_zero_std", "completions/mean_length", "completions/clipped_ratio", "entropy")
_AGENT_METRICS: Final = (
    "tools/call_frequency",
    "tools/failure_frequency",
    *(f"episodes/{end}_ratio" for end in EPISODE_ENDS),
)

CurvePoint = tuple[str, int]
"""The name of a curve, and the number of steps after which it was measured."""


def read_curves(
    spec: TrainSpec, metrics: Mapping[int, StepMetrics], validation: Iterable[ValidationPoint]
) -> dict[CurvePoint, float]:
    """Return the known points of all curves, such as `train/grad_norm` and `eval/reward`.

    Args:
        metrics: The metrics of each step, by its zero-based index in this run. Unknown names are ignored.
    """
    config = training_config(spec)
    names = _name_curves(spec)
    points: dict[CurvePoint, float | None] = {}
    for position, values in metrics.items():
        step = spec.start.steps + position + 1
        points |= {(f"train/{name}", step): values.get(key) for key, name in names.items()}
        points["train/learning_rate", step] = config.learning_rate_at(position)
        points["train/perplexity", step] = config.perplexity(values.get("loss"))
        points["train/num_tokens", step] = spec.tokens_after(position + 1)
    for point in validation:
        step = spec.start.steps + point.steps
        points["eval/loss", step] = point.loss
        points["eval/perplexity", step] = config.perplexity(point.loss)
        if point.chosen_reward is not None and point.rejected_reward is not None:
            points["eval/rewards/chosen", step] = point.chosen_reward
            points["eval/rewards/rejected", step] = point.rejected_reward
            points["eval/rewards/margins", step] = point.chosen_reward - point.rejected_reward
        points["eval/rewards/accuracies", step] = point.accuracy
        points["eval/reward", step] = point.reward
        for number, loss in enumerate(point.source_losses, 1):
            points[f"eval/source_{number}/loss", step] = loss
    return {key: value for key, value in points.items() if value is not None}


def _name_curves(spec: TrainSpec) -> dict[str, str]:
    """Return the logged name of each metric of a step. Rewards that share a name get their number too."""
    if spec.training.sampling is None:
        return {name: name for name in ("loss", *_PAIR_METRICS, "grad_norm")}
    names = {name: name for name in ("reward", "reward_std", *_COMPLETION_METRICS, *_AGENT_METRICS, "grad_norm")}
    labels = [re.sub(r"\W", "", reward.name.replace(".", "_")) for reward in spec.training.sampling.rewards]
    for index, label in enumerate(labels):
        suffix = f"-{index + 1}" if labels.count(label) > 1 else ""
        names[f"rewards/{index}/mean"] = f"rewards/{label}{suffix}/mean"
    return names


def curve_csv(curves: Mapping[CurvePoint, float]) -> str:
    """Return a table with a row for each step and a column for each curve. An unknown value is an empty cell."""
    names = list(dict.fromkeys(name for name, _ in curves))
    lines = [",".join(["step", *names])]
    for step in sorted({step for _, step in curves}):
        cells = (f"{curves[name, step]:.9g}" if (name, step) in curves else "" for name in names)
        lines.append(",".join([str(step), *cells]))
    return "\n".join(lines) + "\n"
