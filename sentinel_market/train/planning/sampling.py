"""Turns the options of GRPO into the job's `SamplingSection`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from sentinel_market.train.config.graders import parse_grader
from sentinel_market.train.config.objectives import DEFAULT_OBJECTIVE, OBJECTIVES
from sentinel_market.train.config.options import Options, given_or
from sentinel_market.train.config.spec import ModelSection, SamplingSection
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.evaluation.generation import saved_stop_ids
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_GROUP_SIZE: Final = 8
_MAX_TOKENS: Final = 256
_MAX_STOP_TOKENS: Final = 8


def plan_sampling(
    model: ModelSection, tokenizer: PreTrainedTokenizerBase, options: Options, *, folder: Path
) -> SamplingSection | None:
    """Return how a job samples, or None if its objective does not. It stops at the tokens at which its result will.

    Args:
        folder: The folder of the model's tokenizer.

    Raises:
        ConfigError: The options do not suit the objective.
    """
    if not OBJECTIVES[given_or(options.objective, DEFAULT_OBJECTIVE)].uses_sampling:
        _require_no_sampling(options)
        return None
    if not options.graders:
        raise ConfigError(
            f"the objective {options.objective} needs a reward; add a grader such as --grader number or --grader exact"
        )
    encoder = Encoder(tokenizer)
    ends = dict.fromkeys([encoder.end_of_answer_id, encoder.end_id, *saved_stop_ids(folder)])
    return SamplingSection(
        group_size=given_or(options.group_size, _GROUP_SIZE),
        temperature=float(given_or(options.temperature, 1)),
        max_tokens=given_or(options.max_tokens, _MAX_TOKENS),
        stop_tokens=tuple(sorted([token for token in ends if token < model.vocab_size][:_MAX_STOP_TOKENS])),
        graders=tuple(map(parse_grader, options.graders)),
    )


def require_same_sampling(earlier: SamplingSection | None, options: Options) -> None:
    """Raise ConfigError if the options of a continued job would change how it samples."""
    if earlier is None:
        _require_no_sampling(options)
        return
    given = {name: getattr(options, name) for name in ("group_size", "temperature", "max_tokens")}
    given["graders"] = tuple(map(parse_grader, options.graders)) or None
    for name, value in given.items():
        if value not in (None, getattr(earlier, name)):
            raise ConfigError(f"a continued job cannot change {name}; remove it, or start a new job with --adapter")


def _require_no_sampling(options: Options) -> None:
    given = {"--grader": options.graders, "--group-size": options.group_size, "--temperature": options.temperature}
    for flag, value in given.items():
        if value:
            raise ConfigError(
                f"{flag} is for GRPO; add --objective grpo, or use --metric to evaluate another objective"
            )
