"""Chooses the sample completions that a GRPO run shows."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from sentinel_market.engine.config.spec import SamplingSection, TrainSpec
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.values.completions import Completions, Prompts
from sentinel_market.train.evaluation.transcripts import make_transcript
from sentinel_market.train.output.rollouts import save_rollouts

_NUM_SAMPLES: Final = 5
"""A run shows and saves about this many samples, and one of its last step."""


@dataclass(frozen=True, kw_only=True)
class SampledGroup:
    """The best and the worst completion of one prompt in a step, each with its reward, or None if it has none.

    Attributes:
        prompt: The data's own text or last message if the run keeps it, or else the prompt in its template.
        flat_groups: How many of the step's `num_groups` have equal rewards, and so no advantage.
        file: Where more episodes of the step are saved.
    """

    step: int
    prompt: str
    reference: str
    best: tuple[str, float | None]
    worst: tuple[str, float | None]
    flat_groups: int
    num_groups: int
    file: Path


def is_sample_due(spec: TrainSpec, step: int, last_step: int) -> bool:
    """Return whether to show a sample at this step of the run. `last_step` is the previous sample's step, or 0."""
    if last_step == 0 or step == spec.training.steps:
        return step > last_step
    return (step - last_step) * _NUM_SAMPLES >= spec.training.steps


def take_sample(
    prompts: Prompts, completions: Completions, sampling: SamplingSection, *, step: int, folder: Path
) -> SampledGroup:
    """Save a step's rollouts in a folder, and return the group whose rewards differ most."""
    file = folder / f"step-{step}.jsonl"
    save_rollouts(file, prompts, completions, sampling=sampling, step=step)

    rewards = completions.rewards(sampling)
    scored = {row: reward for row, reward in enumerate(rewards) if reward is not None}
    ranked = []  # The rows of each group, from worst to best.
    spreads = []
    for start in range(0, len(rewards), sampling.group_size):
        rows = [row for row in range(start, start + sampling.group_size) if row in scored]
        rows.sort(key=scored.__getitem__)
        if rows:
            ranked.append(rows)
            spreads.append(scored[rows[-1]] - scored[rows[0]])
        else:  # A group without any reward is represented by its first row.
            ranked.append([start])
            spreads.append(0)
    group = spreads.index(max(spreads))
    prompt = prompts.rows()[group]
    reward_row = RewardRow.from_bytes(prompts.reward_rows[group])

    question = reward_row.prompt
    if sampling.tool_format and question and isinstance(question, list):  # The tools would hide the question.
        question = str(question[-1].get("content"))

    def describe(row: int) -> tuple[str, float | None]:
        return make_transcript(prompts.vocabulary, prompt, completions.episodes()[row], sampling), rewards[row]

    return SampledGroup(
        step=step,
        prompt=question if reward_row.prompt and isinstance(question, str) else prompts.vocabulary.decode(prompt),
        reference=" | ".join(reward_row.references),
        best=describe(ranked[group][-1]),
        worst=describe(ranked[group][0]),
        flat_groups=spreads.count(0),
        num_groups=len(spreads),
        file=file,
    )
