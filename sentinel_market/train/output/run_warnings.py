"""The warnings about a run's training. The terminal shows them, and `run.json` and the model card keep them.

They are derived from the run's metrics, so they need no saved state. Each says what was measured, and guesses no cause.
A model card is public, so no warning has a path, a row of the data, or the text of an exception.

A result also keeps `RunSources.warnings`, which are about its data and its starting weights.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from statistics import fmean
from typing import Final

from sentinel_market.engine.config.metrics import StepMetrics
from sentinel_market.train.output.record import RunRecord
from sentinel_market.utils.text import format_count, shorten

LEFT_OUT_UPDATES: Final = "left_out_updates"
"""The metric of a local round that counts the updates which have failed the loss check."""
_MAX_WARNINGS: Final = 50
_MAX_CHARACTERS: Final = 1000
_ENTROPY_STEPS: Final = 3
"""The entropy of one step is noisy, so it is averaged over this many."""
_FLAT_STEPS: Final = 5
_FLAT_SHARE: Final = 0.9
"""A run gets a warning if this share of the groups has equal rewards in each of `_FLAT_STEPS` consecutive steps."""
_PROBLEM_STEPS: Final = 3
_PROBLEM_SHARE: Final = 0.3
_EPISODE_PROBLEMS: Final = {
    "tools/failure_frequency": "of the tool calls failed. The errors are the tools' replies in the rollouts.",
    "episodes/long_reply_ratio": "of the episodes ended at a reply that does not fit in --max-tokens.",
    "episodes/token_limit_ratio": "of the episodes ended at the limit of --max-tokens.",
    "episodes/turn_limit_ratio": "of the episodes ended at the limit of --max-tool-calling-iterations.",
}
"""The end of the warning for each metric that reaches `_PROBLEM_SHARE` in `_PROBLEM_STEPS` consecutive steps."""


def list_result_warnings(record: RunRecord, metrics: Mapping[int, StepMetrics]) -> tuple[str, ...]:
    """Return a record's own warnings, followed by those about its steps, its validation and its sources.

    Args:
        metrics: The metrics of each step, by its zero-based index in this run.
    """
    warnings = list(record.warnings)
    if record.spec.training.sampling:
        warnings += warn_of_sampling(metrics, steps_before=record.spec.start.steps)
    num_left_out = sum(values.get(LEFT_OUT_UPDATES, 0) for values in metrics.values())
    if num_left_out:
        updates = format_count(round(num_left_out), "update")
        warnings.append(f"Up to step {record.end.steps}, the run left out {updates} that failed the loss check.")
    before = record.validation_before
    after = record.validation_after
    if after.value is not None and after.merit < before.merit:
        warnings.append(
            f"The validation {record.spec.training.main_metric} got worse, from {before.value:.6g} at step "
            f"{record.spec.start.steps} to {after.value:.6g} at step {record.end.steps}."
        )
    return bound_warnings([*warnings, *record.source.warnings])


def bound_warnings(warnings: Iterable[str]) -> tuple[str, ...]:
    """Deduplicate untrusted warnings, make them printable, and limit their number and length."""
    distinct = list(dict.fromkeys(warnings))
    if len(distinct) > _MAX_WARNINGS:
        kept = distinct[: _MAX_WARNINGS - 1]
        distinct = [*kept, f"{len(distinct) - len(kept)} more warnings are left out."]
    return tuple(shorten(warning, _MAX_CHARACTERS) for warning in distinct)


def warn_of_sampling(metrics: Mapping[int, StepMetrics], *, steps_before: int) -> list[str]:
    """Return the warnings about the steps of GRPO. Each names its first occurrence, so later steps never change it.

    Args:
        metrics: The metrics of each step, by its zero-based index in this run.
        steps_before: The steps of the runs that this run continues.
    """
    by_step = {steps_before + position + 1: metrics[position] for position in sorted(metrics)}
    warnings = []
    for name, problem in _EPISODE_PROBLEMS.items():
        steps = _find_streak(by_step, name, share=_PROBLEM_SHARE, length=_PROBLEM_STEPS)
        if steps:
            warnings.append(f"In steps {steps[0]} to {steps[-1]}, at least {100 * _PROBLEM_SHARE:.0f} % {problem}")
    steps = _find_streak(by_step, "frac_reward_zero_std", share=_FLAT_SHARE, length=_FLAT_STEPS)
    if steps:
        warnings.append(
            f"In steps {steps[0]} to {steps[-1]}, at least {100 * _FLAT_SHARE:.0f} % of the groups had equal rewards, "
            f"and so no advantage. In step {steps[-1]}, {_describe_flat_step(by_step[steps[-1]])}"
        )
    return warnings + _warn_of_entropy(by_step)


def _find_streak(by_step: Mapping[int, StepMetrics], name: str, *, share: float, length: int) -> list[int]:
    """Return the first `length` consecutive steps in which a metric reaches a share, or []."""
    streak = []
    for step, values in by_step.items():
        if values.get(name, 0) >= share:
            streak.append(step)
        else:
            streak.clear()
        if len(streak) == length:
            return streak
    return []


def _describe_flat_step(values: StepMetrics) -> str:
    if "reward" not in values:
        return "the rewards skipped every completion."
    for name, problem in _EPISODE_PROBLEMS.items():
        if values.get(name, 0) >= _PROBLEM_SHARE:
            return f"{100 * values[name]:.0f} % {problem}"
    if values.get("tools/call_frequency") == 0:
        return "the model made no well-formed tool call."
    if values.get("completions/clipped_ratio", 0) > 0.5:
        return "most completions ended at the limit of --max-tokens."
    return f"the mean reward was {values['reward']:.3g}. Check the scores in the rollouts."


def _warn_of_entropy(by_step: Mapping[int, StepMetrics]) -> list[str]:
    """Return a warning if the entropy has at any time been below half of its mean in the run's first steps."""
    entropies = []
    for step, values in by_step.items():
        if "entropy" not in values:
            continue
        entropies.append(values["entropy"])
        first = fmean(entropies[:_ENTROPY_STEPS])
        recent = fmean(entropies[-_ENTROPY_STEPS:])
        if recent < first / 2:
            return [
                f"By step {step}, the entropy fell from {first:.3g} to {recent:.3g} nats. That is expected if each "
                "prompt has one right answer. Otherwise, check the rollouts for reward hacking."
            ]
    return []
