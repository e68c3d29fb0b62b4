"""Scores completions with all rewards of a run, and loads the functions that a user names."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sentinel_market.engine.config.rewards import FIRST_STEP, Reward, TrainerState, as_reward
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.rewards.batches import EnvironmentBatch
from sentinel_market.train.rewards.builtin import score_builtin
from sentinel_market.train.rewards.functions import call_function, load_function, name_function
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.utils.errors import RewardError
from sentinel_market.utils.files import expand_path
from sentinel_market.utils.text import shorten


@dataclass(frozen=True)
class Grader:
    """A reward, with its code.

    Attributes:
        function: The user's function. A built-in reward and an environment's `get_reward` have none.
    """

    reward: Reward
    function: Callable[..., Any] | None = None

    def score(
        self,
        rows: Sequence[RewardRow],
        completions: Sequence[Completion],
        *,
        environments: EnvironmentBatch | None = None,
        trainer_state: TrainerState = FIRST_STEP,
    ) -> list[float | None]:
        """Return the unweighted score of each completion, given its row. None skips the reward.

        Args:
            environments: The episodes of these completions, in the same order.

        Raises:
            RewardError: A Python function has failed.
        """
        reward = self.reward
        if not reward.is_python:
            pairs = zip(rows, completions, strict=True)
            return [score_builtin(reward, completion, row.references) for row, completion in pairs]
        instances = None
        if environments:
            if reward.is_get_reward:
                return environments.get_rewards()
            rows = [episode.row for episode in environments.episodes]
            instances = environments.instances
        if self.function is None:
            raise RewardError(f"the code of the reward {shorten(str(reward))} is missing; name it with --reward")
        return call_function(self.function, rows, completions, instances=instances, trainer_state=trainer_state)


def load_graders(entries: Iterable[object]) -> tuple[Grader, ...]:
    """Return the graders of the option `rewards` or `metrics`. It imports the files that the user has named.

    An entry that is a `Reward` already comes from an earlier run's spec, so its file is never imported.

    Raises:
        ConfigError: An entry is not valid, or its function cannot be imported.
    """
    return tuple(map(_load_grader, entries))


def _load_grader(entry: object) -> Grader:
    reward = as_reward(entry)
    if isinstance(entry, Reward) or not reward.is_python:
        return Grader(reward)
    given = entry[0] if isinstance(entry, tuple | list) else entry
    function = given if callable(given) else load_function(expand_path(reward.file), reward.function)
    file, name = name_function(function)
    return Grader(replace(reward, file=file, function=name), function)
