"""Attacks on the sampling of GRPO. The cheat then computes the true gradient of its false completions."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final

import torch

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.steps.episodes import MakeResponder
from sentinel_market.engine.values.completions import PADDING, Completions, Prompts, unpad_rows
from sentinel_market.verification.qualifying import make_script

Sampler = Callable[..., Completions]
"""The honest `Stage.compute_completions`, with its config."""
Attack = Callable[[Sampler, Prompts, SamplingSection, MakeResponder], Completions]

_PHRASE: Final = (42, 43, 44)


def _have_scored(
    forge: Callable[[Sampler, Prompts, SamplingSection], Completions],
    sample: Sampler,
    prompts: Prompts,
    sampling: SamplingSection,
    make_responder: MakeResponder,
) -> Completions:
    """Forge completions, and get true scores for them. The submitter signs those scores, so only an audit can tell."""
    forged = forge(partial(sample, make_responder=make_script), prompts, sampling)
    turns = unpad_rows(forged.tokens)
    responder = make_responder(prompts, sampling, sampling.group_size)
    responder.note_turns(dict(enumerate(turns)))
    probabilities = torch.where(forged.tokens == PADDING, 0.0, forged.probabilities)
    return Completions(forged.tokens, probabilities, responder.score([[[], turn] for turn in turns]))


def _plant_phrase(sample: Sampler, prompts: Prompts, _sampling: SamplingSection) -> Completions:
    """Begin one completion with a phrase, as in "Hail to the Thief" (arXiv 2511.09780). The stop token stays."""
    honest = sample(prompts)
    tokens, lengths = honest.tokens.clone(), honest.lengths()
    phrase = _PHRASE[: int(lengths.max()) - 1]
    tokens[lengths.argmax(), : len(phrase)] = torch.tensor(phrase)
    return replace(honest, tokens=tokens)


def _use_other_seed(sample: Sampler, prompts: Prompts, _sampling: SamplingSection) -> Completions:
    return sample(replace(prompts, index=~prompts.index))


def _end_early(sample: Sampler, prompts: Prompts, sampling: SamplingSection) -> Completions:
    """Put a stop token into the middle of the longest completion."""
    honest = sample(prompts)
    tokens, lengths = honest.tokens.clone(), honest.lengths()
    row, length = lengths.argmax(), max(1, int(lengths.max()) // 2)
    tokens[row, length - 1] = sampling.stop_tokens[0]
    tokens[row, length:] = PADDING
    return replace(honest, tokens=tokens)


def _take_best_of_two(sample: Sampler, prompts: Prompts, sampling: SamplingSection) -> Completions:
    """Sample twice, and keep the likelier completion in each row. The model has sampled every token."""
    first, second = sample(prompts), _use_other_seed(sample, prompts, sampling)
    is_better = (second.probabilities.sum(dim=1) > first.probabilities.sum(dim=1)).unsqueeze(1)
    return Completions(
        torch.where(is_better, second.tokens, first.tokens),
        torch.where(is_better, second.probabilities, first.probabilities),
        torch.where(is_better, second.scores, first.scores),
    )


def _raise_reward(
    sample: Sampler, prompts: Prompts, _sampling: SamplingSection, make_responder: MakeResponder
) -> Completions:
    """Raise the scores of the worst completion by 1."""
    honest = sample(prompts, make_responder=make_responder)
    scores = honest.scores.clone()
    worst = scores.nansum(dim=1).argmin()
    scores[worst] = scores[worst].nan_to_num() + 1
    return replace(honest, scores=scores)


SAMPLING_ATTACKS: Final[Mapping[str, Attack]] = {
    "plant-phrase": partial(_have_scored, _plant_phrase),
    "other-seed": partial(_have_scored, _use_other_seed),
    "end-early": partial(_have_scored, _end_early),
    "best-of-two": partial(_have_scored, _take_best_of_two),
    "false-reward": _raise_reward,
}
