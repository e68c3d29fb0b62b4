"""Sample completions of a GRPO run, and warnings when its rewards give no signal or its entropy collapses."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from statistics import fmean
from typing import Final

from sentinel_market.engine.config.metrics import StepMetrics
from sentinel_market.engine.config.spec import SamplingSection, TrainSpec
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.values.completions import Completions, Prompts
from sentinel_market.train.evaluation.transcripts import make_transcript
from sentinel_market.train.output.rollouts import save_rollouts

_NUM_SAMPLES: Final = 5
"""A run shows and saves about this many samples, and one of its last step."""
_ENTROPY_STEPS: Final = 3
"""The entropy of one step is noisy, so it is averaged over this many."""
_FLAT_STEPS: Final = 5
_FLAT_SHARE: Final = 0.9
"""A run gets a warning if this share of the groups has equal rewards in each of `_FLAT_STEPS` consecutive steps."""
_PROBLEM_STEPS: Final = 3
_PROBLEM_SHARE: Final = 0.3
_EPISODE_PROBLEMS: Final = {
    "episodes/long_reply_ratio": "Many episodes end at a reply that does not fit; shorten it, or raise --max-tokens.",
    "episodes/token_limit_ratio": "Many episodes reach the token limit; raise --max-tokens.",
    "episodes/turn_limit_ratio": "Many episodes reach the limit on turns; raise --max-tool-calling-iterations.",
    "tools/failure_frequency": "Many tool calls fail; search the saved rollouts for 'error', and check the tools.",
}
"""The advice for each metric that exceeds `_PROBLEM_SHARE` in `_PROBLEM_STEPS` consecutive steps."""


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
    own = RewardRow.from_bytes(prompts.reward_rows[group])

    question = own.prompt
    if sampling.tool_format and question and isinstance(question, list):  # The tools would hide the question.
        question = str(question[-1].get("content"))

    def describe(row: int) -> tuple[str, float | None]:
        return make_transcript(prompts.vocabulary, prompt, completions.episodes()[row], sampling), rewards[row]

    return SampledGroup(
        step=step,
        prompt=question if own.prompt and isinstance(question, str) else prompts.vocabulary.decode(prompt),
        reference=" | ".join(own.references),
        best=describe(ranked[group][-1]),
        worst=describe(ranked[group][0]),
        flat_groups=spreads.count(0),
        num_groups=len(spreads),
        file=file,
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


def warn_of_entropy_collapse(metrics: Mapping[int, StepMetrics]) -> list[str]:
    """Return a warning if the entropy has at any time been less than half of that in the run's first steps."""
    entropies = [metrics[position]["entropy"] for position in sorted(metrics) if "entropy" in metrics[position]]
    means = [fmean(entropies[end - _ENTROPY_STEPS : end]) for end in range(_ENTROPY_STEPS, len(entropies) + 1)]
    if not means or min(means) >= means[0] / 2:
        return []
    return [
        "The entropy has fallen by more than half, so the completions have become much more alike. That is expected "
        "if each prompt has one right answer, but can also mean reward hacking. Read the saved rollouts. If they have "
        "become worse, start again with a lower --learning-rate, or with --objective-arg beta=0.04."
    ]


def warn_of_episodes(steps: Collection[StepMetrics], *, min_steps: int = _PROBLEM_STEPS) -> list[str]:
    """Return a warning for each limit that keeps ending many episodes, and for tools that keep failing."""
    warnings = []
    for name, advice in _EPISODE_PROBLEMS.items():
        runs = groupby(metrics.get(name, 0) > _PROBLEM_SHARE for metrics in steps)
        if any(sum(run) >= min_steps for _, run in runs):
            warnings.append(advice)
    return warnings


def _advise(metrics: StepMetrics) -> str:
    if "reward" not in metrics:
        return "The rewards have skipped every completion; make a function return numbers."
    problems = warn_of_episodes([metrics], min_steps=1)
    if problems:
        return " ".join(problems)
    if metrics.get("tools/call_frequency") == 0:
        return "The model makes no well-formed tool call; fine-tune it on chats with calls first."
    if metrics.get("completions/clipped_ratio", 0) > 0.5:
        return "Most completions reach the token limit; raise --max-tokens."
    return (
        f"If {metrics['reward']:.3g} is the best possible reward, stop the run or use harder prompts. Otherwise give "
        "partial credit, raise --temperature, or fine-tune on example answers first."
    )
