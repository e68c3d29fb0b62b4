"""Turns the options of GRPO into the spec's `SamplingSection`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from sentinel_market.engine.config.objectives import OBJECTIVES
from sentinel_market.engine.config.rewards import as_reward
from sentinel_market.engine.config.spec import ModelSection, SamplingSection
from sentinel_market.engine.config.tool_format import ToolFormat
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenizer import saved_stop_ids
from sentinel_market.train.options import DEFAULT_EPISODE_TOKENS, DEFAULT_MAX_TOKENS, TrainOptions, given_or
from sentinel_market.train.rewards.environments import LoadedEnvironment, load_environment
from sentinel_market.train.rewards.grading import Grader, load_graders
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import escape_controls

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_MAX_STOP_TOKENS: Final = 8


def load_rewards(rewards: Sequence[object], environment: LoadedEnvironment | None) -> tuple[Grader, ...]:
    """Return the graders of the option `rewards`, followed by the environment's `get_reward`. Raises ConfigError."""
    graders = load_graders(rewards)
    if environment is None:
        return graders
    # A continued run inherits `get_reward` among its rewards, and must not count it twice.
    graders = (*(grader for grader in graders if not grader.reward.is_get_reward), *environment.graders)
    if not graders:
        raise ConfigError(f"{environment.spec} has no get_reward; add that method, or --reward FILE.py:FUNCTION")
    return graders


def reload_code(
    sampling: SamplingSection,
    *,
    rewards: Sequence[object] = (),
    environment_factory: object = None,
    tools: Sequence[object] = (),
) -> tuple[tuple[Grader, ...], LoadedEnvironment | None]:
    """Return the graders and the environment of an existing run, from the code that the user has named again.

    If `rewards` has only Python functions, they replace the run's functions in order, and its built-in rewards stay.

    Raises:
        ConfigError: Code is missing or cannot be imported, or the tools differ from those in the run's prompts.
    """
    saved = sampling.environment
    environment = load_environment(environment_factory, tools)
    if saved and (environment is None or (saved.factory and not environment.factory)):
        raise ConfigError(escape_controls(f"the run needs {saved}; name the code with --environment and --tool"))
    if environment and (saved is None or environment.spec.schemas != saved.schemas):
        raise ConfigError(
            f"the tools of {environment.spec} differ from those in the earlier run's prompts; pass all of those, with "
            "the same type hints and docstrings, or start a new run with --adapter"
        )

    if all(as_reward(entry).is_python for entry in rewards):
        functions = iter(rewards)
        replaced: list[object] = []
        for reward in sampling.rewards:
            replaced.append(next(functions, reward) if reward.is_python else reward)
        rewards = [*replaced, *functions]  # Any functions that are left over come last.
    graders = load_rewards(rewards, environment)
    for grader in graders:
        if grader.reward.is_python and not (grader.function or grader.reward.is_get_reward):
            raise ConfigError(escape_controls(f"the run needs {grader.reward}; name each function with --reward"))
    return graders, environment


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
    stop_tokens = [token for token in ends if token < model.vocab_size]
    return SamplingSection(
        group_size=options.group_size,
        temperature=options.temperature,
        max_tokens=given_or(options.max_tokens, DEFAULT_EPISODE_TOKENS if environment else DEFAULT_MAX_TOKENS),
        stop_tokens=tuple(sorted(stop_tokens[:_MAX_STOP_TOKENS])),
        rewards=tuple(grader.reward for grader in graders),
        environment=environment.spec if environment else None,
        max_tool_calling_iterations=options.max_tool_calling_iterations if environment else None,
        tool_format=tool_format,
    )
