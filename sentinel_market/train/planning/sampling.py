"""Turns the options of GRPO into the spec's `SamplingSection`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from sentinel_market.train.config.objectives import OBJECTIVES
from sentinel_market.train.config.options import TrainOptions, given_or
from sentinel_market.train.config.spec import ModelSection, SamplingSection
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenizer import saved_stop_ids
from sentinel_market.train.rewards.grading import Grader

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_MAX_TOKENS: Final = 256
_MAX_STOP_TOKENS: Final = 8


def plan_sampling(
    model: ModelSection,
    tokenizer: PreTrainedTokenizerBase,
    options: TrainOptions,
    *,
    folder: Path,
    graders: Sequence[Grader],
) -> SamplingSection | None:
    """Return how a run samples, or None if its objective does not.

    Sampling uses the same stop tokens as generation with the trained model. `fitting` chooses the wave size later.

    Args:
        folder: The folder of the model's tokenizer.
        graders: The loaded `options.rewards`.
    """
    if not OBJECTIVES[options.objective].uses_sampling:
        return None
    encoder = Encoder(tokenizer)
    ends = dict.fromkeys([encoder.end_of_answer_id, encoder.end_id, *saved_stop_ids(folder)])
    return SamplingSection(
        group_size=options.group_size,
        temperature=options.temperature,
        max_tokens=given_or(options.max_tokens, _MAX_TOKENS),
        stop_tokens=tuple(sorted([token for token in ends if token < model.vocab_size][:_MAX_STOP_TOKENS])),
        rewards=tuple(grader.reward for grader in graders),
    )
