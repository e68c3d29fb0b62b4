"""The metrics of a training step, under the names that TRL logs.

Verifiers compute them again from the signed tensors, so they must have the same bits on every machine.
Only the names that `train.output.curve` lists reach the CSV file and the trackers.
"""

from __future__ import annotations

import math
from decimal import MAX_EMAX, MIN_EMIN, Context, Decimal
from functools import reduce
from statistics import fmean, stdev

from sentinel_market.engine.config.objectives import OBJECTIVES
from sentinel_market.engine.config.spec import SamplingSection, TrainingSection
from sentinel_market.engine.steps.objectives.dpo import summarize_rewards
from sentinel_market.engine.steps.objectives.grpo import compute_advantages
from sentinel_market.engine.steps.step import Update, join_losses, mean_loss
from sentinel_market.engine.values.completions import Completions


def step_metrics(update: Update, config: TrainingSection) -> dict[str, float]:
    """Return the metrics that follow from a well-formed update. Only the last pipeline stage has any.

    GRPO has no `loss`, which stays near 0 as the model learns. Its rewards are named by index: `rewards/0/mean`.
    """
    if update.completions is not None and config.sampling is not None:
        return _measure_completions(update.completions, config.sampling)
    if update.step_losses is not None:
        return {"loss": fmean(update.step_losses.tolist())}
    if all(output.losses is None for output in update.outputs):
        return {}
    metrics = {"loss": mean_loss(update.outputs)}
    if OBJECTIVES[config.objective].uses_pairs:
        rewards = join_losses(update.outputs)[:, 1:]
        metrics |= summarize_rewards(rewards)
    return metrics


def _measure_completions(completions: Completions, sampling: SamplingSection) -> dict[str, float]:
    rewards = completions.rewards(sampling)
    group_size = sampling.group_size
    scored = [reward for reward in rewards if reward is not None]
    samples = {"reward": scored}
    for index, scores in enumerate(completions.scores.T.tolist()):
        samples[f"rewards/{index}/mean"] = [score for score in scores if not math.isnan(score)]
    advantages = compute_advantages(rewards, group_size)
    groups = [advantages[start : start + group_size] for start in range(0, len(rewards), group_size)]
    samples["frac_reward_zero_std"] = [not any(group) for group in groups]
    samples["completions/mean_length"] = completions.lengths().tolist()
    samples["completions/clipped_ratio"] = [ids[-1] not in sampling.stop_tokens for ids in completions.rows()]
    metrics = {name: fmean(values) for name, values in samples.items() if values}
    if len(scored) > 1:
        metrics["reward_std"] = stdev(scored)
    return metrics | {"entropy": _estimate_entropy(completions)}


def _estimate_entropy(completions: Completions) -> float:
    """Return the mean of -log p over the sampled tokens, in nats. Unlike `math.log`, `decimal` is portable."""
    # A dishonest worker can publish any number as a probability, so clamp it to keep the logarithm finite.
    probabilities = completions.probabilities[completions.is_sampled].clamp(2.0**-126, 1).tolist()
    context = Context(prec=20, Emin=MIN_EMIN, Emax=MAX_EMAX)
    likelihood = reduce(context.multiply, map(Decimal, probabilities))
    return abs(float(context.ln(likelihood))) / len(probabilities)
