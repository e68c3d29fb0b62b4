"""Sample completions of a GRPO run, and a warning when its rewards give no learning signal.

A step states 1 minus its mean reward as its loss, because the loss of GRPO itself says nothing about progress.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from sentinel_market.train.config.graders import MAX_REWARD
from sentinel_market.train.config.spec import TrainSpec
from sentinel_market.train.engine.completions import Completions, Prompts

_NUM_SAMPLES: Final = 5
"""A run shows about this many samples."""
_FLAT_STEPS: Final = 5
"""A reward that is the same in this many steps gets a warning."""


@dataclass(frozen=True, kw_only=True)
class SampledGroup:
    """The best and the worst completion of one prompt in a step, each with its reward from 0 to 1.

    Attributes:
        prompt: The prompt in its chat template, without special tokens.
        flat_groups: How many of the step's `num_groups` have equal rewards, and so no gradient.
    """

    step: int
    prompt: str
    reference: str
    best: tuple[str, float]
    worst: tuple[str, float]
    flat_groups: int
    num_groups: int


def is_sample_due(spec: TrainSpec, step: int, last_step: int) -> bool:
    """Return whether a step gets a sample. Steps count within the run, and `last_step` had the last sample, or is 0."""
    return step > last_step and (last_step == 0 or (step - last_step) * _NUM_SAMPLES >= spec.training.steps)


def choose_group(
    prompts: Prompts, completions: Completions, *, step: int, stop_tokens: Collection[int]
) -> SampledGroup:
    """Return the group of a step whose rewards differ most."""
    rewards = completions.rewards.view(len(prompts.tokens), -1)
    spreads = rewards.amax(dim=1) - rewards.amin(dim=1)
    group = int(spreads.argmax())

    def describe(member: int) -> tuple[str, float]:
        tokens = completions.rows()[group * rewards.shape[1] + member]
        text = prompts.vocabulary.decode(token for token in tokens if token not in stop_tokens)
        return text, int(rewards[group, member]) / MAX_REWARD

    return SampledGroup(
        step=step,
        prompt=prompts.vocabulary.decode(prompts.rows()[group]),
        reference=prompts.references.decode([group]),
        best=describe(int(rewards[group].argmax())),
        worst=describe(int(rewards[group].argmin())),
        flat_groups=int((spreads == 0).sum()),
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
            "Zero rewards give no learning signal; raise --max-tokens, add a grader that is easier to satisfy, or "
            "fine-tune on example answers first."
        )
    return "Equal rewards within a group give no learning signal; check the graders, or raise --temperature."
