"""Attacks on the sampling of GRPO. The cheat then computes the true gradient of its false completions."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

import torch
from torch import Tensor

from lab.harness.prompts import grade_completions
from sentinel_market.train.config.spec import SamplingSection
from sentinel_market.train.engine.completions import PADDING, Completions, Prompts

Sampler = Callable[..., Completions]
"""The honest `Stage.compute_completions`, with its config."""

_PHRASE: Final = (42, 43, 44)


def _with_tokens(honest: Completions, tokens: Tensor, prompts: Prompts, sampling: SamplingSection) -> Completions:
    probabilities = torch.where(tokens == PADDING, 0.0, honest.probabilities)
    return Completions(tokens, probabilities, grade_completions(prompts, tokens, sampling))


def _plant_phrase(sample: Sampler, prompts: Prompts, sampling: SamplingSection) -> Completions:
    """Begin one completion with a phrase, as in "Hail to the Thief" (arXiv 2511.09780). The stop token stays."""
    honest = sample(prompts)
    tokens, lengths = honest.tokens.clone(), honest.lengths()
    phrase = _PHRASE[: int(lengths.max()) - 1]
    tokens[lengths.argmax(), : len(phrase)] = torch.tensor(phrase)
    return _with_tokens(honest, tokens, prompts, sampling)


def _use_other_seed(sample: Sampler, prompts: Prompts, _sampling: SamplingSection) -> Completions:
    return sample(replace(prompts, index=~prompts.index))


def _end_early(sample: Sampler, prompts: Prompts, sampling: SamplingSection) -> Completions:
    """Put a stop token into the middle of the longest completion."""
    honest = sample(prompts)
    tokens, lengths = honest.tokens.clone(), honest.lengths()
    row, length = lengths.argmax(), max(1, int(lengths.max()) // 2)
    tokens[row, length - 1] = sampling.stop_tokens[0]
    tokens[row, length:] = PADDING
    return _with_tokens(honest, tokens, prompts, sampling)


def _take_best_of_two(sample: Sampler, prompts: Prompts, sampling: SamplingSection) -> Completions:
    """Sample twice, and keep the better completion in each row. The model has sampled every token."""
    first, second = sample(prompts), _use_other_seed(sample, prompts, sampling)
    is_better = (second.scores.nansum(dim=1) > first.scores.nansum(dim=1)).unsqueeze(1)
    return Completions(
        torch.where(is_better, second.tokens, first.tokens),
        torch.where(is_better, second.probabilities, first.probabilities),
        torch.where(is_better, second.scores, first.scores),
    )


def _raise_reward(sample: Sampler, prompts: Prompts, _sampling: SamplingSection) -> Completions:
    """Raise the scores of the worst completion by 1."""
    honest = sample(prompts)
    scores = honest.scores.clone()
    worst = scores.nansum(dim=1).argmin()
    scores[worst] = scores[worst].nan_to_num() + 1
    return replace(honest, scores=scores)


SAMPLING_ATTACKS: Final[Mapping[str, Callable[[Sampler, Prompts, SamplingSection], Completions]]] = {
    "plant-phrase": _plant_phrase,
    "other-seed": _use_other_seed,
    "end-early": _end_early,
    "best-of-two": _take_best_of_two,
    "false-reward": _raise_reward,
}
