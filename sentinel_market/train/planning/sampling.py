"""Turns the options of GRPO into the spec's `SamplingSection`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from sentinel_market.train.config.objectives import OBJECTIVES
from sentinel_market.train.config.options import TrainOptions, given_or
from sentinel_market.train.config.spec import ModelSection, SamplingSection
from sentinel_market.train.config.tool_format import ToolFormat
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenizer import saved_stop_ids
from sentinel_market.train.rewards.environments import LoadedEnvironment
from sentinel_market.train.rewards.grading import Grader, load_graders
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

DEFAULT_MAX_TOKENS: Final = 256
DEFAULT_EPISODE_TOKENS: Final = 1024
_MAX_STOP_TOKENS: Final = 8


def load_rewards(options: TrainOptions, environment: LoadedEnvironment | None) -> tuple[Grader, ...]:
    """Return the graders of `options.rewards`, followed by the environment's `get_reward`. Raises ConfigError."""
    graders = load_graders(options.rewards)
    if environment is None:
        return graders
    # A continued run inherits `get_reward` among its rewards, and must not count it twice.
    graders = (*(grader for grader in graders if not grader.reward.is_get_reward), *environment.graders)
    if not graders:
        raise ConfigError(f"{environment.spec} has no get_reward; add that method, or --reward FILE.py:FUNCTION")
    return graders


def plan_sampling(
    model: ModelSection,
    tokenizer: PreTrainedTokenizerBase,
    options: TrainOptions,
    *,
    folder: Path,
    graders: Sequence[Grader],
    environment: LoadedEnvironment | None,
    tool_format: ToolFormat | None = None,
) -> SamplingSection | None:
    """Return how a run samples, or None if its objective does not.

    Sampling uses the same stop tokens as generation with the trained model. `fitting` chooses the wave size later.

    Args:
        folder: The folder of the model's tokenizer.
        graders: The result of `load_rewards`.
        tool_format: The format of calls, which is known only once the data has been read.
    """
    if not OBJECTIVES[options.objective].uses_sampling:
        return None
    encoder = Encoder(tokenizer)
    call_ends = encoder.call_end_ids if tool_format else []
    ends = dict.fromkeys([encoder.end_of_answer_id, encoder.end_id, *call_ends, *saved_stop_ids(folder)])
    return SamplingSection(
        group_size=options.group_size,
        temperature=options.temperature,
        max_tokens=given_or(options.max_tokens, DEFAULT_EPISODE_TOKENS if environment else DEFAULT_MAX_TOKENS),
        stop_tokens=tuple(sorted([token for token in ends if token < model.vocab_size][:_MAX_STOP_TOKENS])),
        rewards=tuple(grader.reward for grader in graders),
        environment=environment.spec if environment else None,
        max_tool_calling_iterations=options.max_tool_calling_iterations if environment else None,
        tool_format=tool_format,
    )
