"""Sample completions of a GRPO run, and a warning when its rewards give no learning signal."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from sentinel_market.train.config.metrics import StepMetrics
from sentinel_market.train.config.spec import SamplingSection, TrainSpec
from sentinel_market.train.engine.completions import Completions, Prompts
from sentinel_market.train.evaluation.transcripts import make_transcript
from sentinel_market.train.rewards.inputs import RewardRow

_NUM_SAMPLES: Final = 5
"""A run shows about this many samples."""
_FLAT_STEPS: Final = 5
_FLAT_SHARE: Final = 0.9
"""A run gets a warning if this share of the groups has equal rewards in each of `_FLAT_STEPS` consecutive steps."""


@dataclass(frozen=True, kw_only=True)
class SampledGroup:
    """The best and the worst completion of one prompt in a step, each with its reward, or None if it has none.

    Attributes:
        prompt: The data's own text or last message if the run keeps it, or else the prompt in its template.
        flat_groups: How many of the step's `num_groups` have equal rewards, and so no advantage.
    """

    step: int
    prompt: str
    reference: str
    best: tuple[str, float | None]
    worst: tuple[str, float | None]
    flat_groups: int
    num_groups: int


def is_sample_due(spec: TrainSpec, step: int, last_step: int) -> bool:
    """Return whether to show a sample at this step of the run. `last_step` is the previous sample's step, or 0."""
    if last_step == 0:
        return step > 0
    return (step - last_step) * _NUM_SAMPLES >= spec.training.steps


def choose_group(prompts: Prompts, completions: Completions, sampling: SamplingSection, *, step: int) -> SampledGroup:
    """Return the group of a step whose rewards differ most. Raises RewardError if its row is malformed."""
    rewards, size = completions.rewards(sampling), sampling.group_size
    scored = {row: reward for row, reward in enumerate(rewards) if reward is not None}
    # Each group's rows are ranked from worst to best. A group without any reward is represented by its first row.
    ranked = [
        sorted(scored.keys() & range(start, start + size), key=scored.__getitem__) or [start]
        for start in range(0, len(rewards), size)
    ]
    spreads = [scored.get(rows[-1], 0) - scored.get(rows[0], 0) for rows in ranked]
    group = spreads.index(max(spreads))
    prompt = prompts.rows()[group]
    own = RewardRow.from_bytes(*prompts.reward_rows.take([group]))

    question = own.prompt[-1].get("content") if own.prompt and isinstance(own.prompt, list) else own.prompt

    def describe(row: int) -> tuple[str, float | None]:
        return make_transcript(prompts.vocabulary, prompt, completions.episodes()[row], sampling), rewards[row]

    return SampledGroup(
        step=step,
        prompt=str(question) if own.prompt else prompts.vocabulary.decode(prompt),
        reference=" | ".join(own.references),
        best=describe(ranked[group][-1]),
        worst=describe(ranked[group][0]),
        flat_groups=spreads.count(0),
        num_groups=len(spreads),
    )


def warn_of_flat_rewards(metrics: Mapping[int, StepMetrics], *, steps_before: int) -> list[str]:
    """Return a warning for the first `_FLAT_STEPS` consecutive steps in which almost no group has an advantage.

    Args:
        metrics: The metrics of each step, by the number of this run's steps before it.
    """
    shares = {position: metrics[position].get("frac_reward_zero_std", 0) for position in sorted(metrics)}
    for is_flat, run in groupby(shares, key=lambda position: shares[position] >= _FLAT_SHARE):
        positions = list(run)[:_FLAT_STEPS]
        if is_flat and len(positions) == _FLAT_STEPS:
            return [
                f"In steps {steps_before + positions[0] + 1} to {steps_before + positions[-1] + 1}, at least "
                f"{100 * _FLAT_SHARE:.0f} % of the groups had equal rewards, and so no advantage. "
                + _advise(metrics[positions[-1]])
            ]
    return []


def _advise(metrics: StepMetrics) -> str:
    if "reward" not in metrics:
        return "The rewards have skipped every completion; make a function return numbers."
    if metrics.get("completions/clipped_ratio", 0) > 0.5:
        return "Most completions reach the token limit; raise --max-tokens."
    return (
        f"If {metrics['reward']:.3g} is the best possible reward, stop the run or use harder prompts. Otherwise give "
        "partial credit, raise --temperature, or fine-tune on example answers first."
    )
