"""Sample completions of a GRPO run, and a warning when its rewards give no learning signal.

A step states 1 minus its mean reward as its loss, because the loss of GRPO itself says nothing about progress.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from sentinel_market.train.config.spec import SamplingSection, TrainSpec
from sentinel_market.train.data.vocabulary import read_completion
from sentinel_market.train.engine.completions import Completions, Prompts
from sentinel_market.train.rewards.inputs import RewardRow

_NUM_SAMPLES: Final = 5
"""A run shows about this many samples."""
_FLAT_STEPS: Final = 5
"""A reward that is the same in this many steps gets a warning."""


@dataclass(frozen=True, kw_only=True)
class SampledGroup:
    """The best and the worst completion of one prompt in a step, each with its reward, or None if it has none.

    Attributes:
        prompt: The prompt in its chat template, without special tokens.
        flat_groups: How many of the step's `num_groups` have equal rewards, and so no gradient.
    """

    step: int
    prompt: str
    reference: str
    best: tuple[str, float | None]
    worst: tuple[str, float | None]
    flat_groups: int
    num_groups: int


def is_sample_due(spec: TrainSpec, step: int, last_step: int) -> bool:
    """Return whether a step gets a sample. Steps count within the run, and `last_step` had the last sample, or is 0."""
    return step > last_step and (last_step == 0 or (step - last_step) * _NUM_SAMPLES >= spec.training.steps)


def choose_group(prompts: Prompts, completions: Completions, sampling: SamplingSection, *, step: int) -> SampledGroup:
    """Return the group of a step whose rewards differ most. Raises RewardError if its row is malformed."""
    rewards, size = completions.rewards(sampling), sampling.group_size
    scored = {row: reward for row, reward in enumerate(rewards) if reward is not None}
    ranked = [
        sorted(scored.keys() & range(start, start + size), key=scored.__getitem__) or [start]
        for start in range(0, len(rewards), size)
    ]
    spreads = [scored.get(rows[-1], 0) - scored.get(rows[0], 0) for rows in ranked]
    group = spreads.index(max(spreads))
    prompt = prompts.rows()[group]

    def describe(row: int) -> tuple[str, float | None]:
        return read_completion(prompts.vocabulary, prompt, completions.rows()[row], sampling).text, rewards[row]

    return SampledGroup(
        step=step,
        prompt=prompts.vocabulary.decode(prompt),
        reference=" | ".join(RewardRow.from_bytes(*prompts.reward_rows.take([group])).references),
        best=describe(ranked[group][-1]),
        worst=describe(ranked[group][0]),
        flat_groups=spreads.count(0),
        num_groups=len(spreads),
    )


def warn_of_flat_rewards(losses: Mapping[int, float], *, steps_before: int) -> list[str]:
    """Return a warning for each reward at which training has stood still. Later steps only add to the list.

    Args:
        losses: The loss of each step, by the number of this run's steps before it.
    """
    warnings: dict[float, str] = {}
    for loss, run in groupby(sorted(losses), key=losses.__getitem__):
        positions = list(run)
        if len(positions) >= _FLAT_STEPS and loss not in warnings:
            first, last = (steps_before + positions[index] + 1 for index in (0, _FLAT_STEPS - 1))
            warnings[loss] = f"Steps {first} to {last} all had the reward {1 - loss:.3g}. {_advise(1 - loss)}"
    return list(warnings.values())


def _advise(reward: float) -> str:
    if reward >= 1:
        return "The task is solved, so further steps will add little; stop the run, or use harder prompts."
    if reward <= 0:
        return (
            "Zero rewards give no learning signal; raise --max-tokens, add a reward that is easier to satisfy, or "
            "fine-tune on example answers first."
        )
    return "Equal rewards within a group give no learning signal; check the rewards, or raise --temperature."
