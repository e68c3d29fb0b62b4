"""Scores completions with all rewards of a run, and loads the functions that a user names."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sentinel_market.train.config.rewards import Reward, Source, as_reward
from sentinel_market.train.rewards.batches import EnvironmentBatch, NativeBatch
from sentinel_market.train.rewards.builtin import score_builtin
from sentinel_market.train.rewards.functions import call_function, load_function, read_source
from sentinel_market.train.rewards.inputs import FIRST_STEP, Completion, RewardRow, TrainerState
from sentinel_market.train.rewards.sandbox import call_in_sandbox
from sentinel_market.utils.files import expand_path


@dataclass(frozen=True)
class Grader:
    """A reward, and the way in which this process computes it.

    Attributes:
        function: The user's own function, which runs as ordinary Python. Without it, the source of a Python reward
            is untrusted, and runs in the sandbox.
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
        spec = instances = None
        if environments and environments.spec.factory:
            if reward.is_get_reward:
                return environments.get_rewards()
            rows = environments.rows
            # Instances cannot enter or leave the sandbox, so only a function on their side of it gets them.
            if isinstance(environments, NativeBatch) == (self.function is not None):
                spec = environments.spec
                instances = environments.instances
        if self.function is not None:
            return call_function(self.function, rows, completions, instances=instances, trainer_state=trainer_state)
        source = Source.from_reward(reward)
        return call_in_sandbox(
            source, rows, completions, environment=spec, instances=instances, trainer_state=trainer_state
        )


def load_graders(entries: Iterable[object]) -> tuple[Grader, ...]:
    """Return the graders of the option `rewards` or `metrics`. It imports the files that the user has named.

    An entry that is a `Reward` already comes from an earlier run's spec, so its source stays in the sandbox.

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
    source = read_source(function)
    return Grader(replace(reward, file=source.file, function=source.function, source=source.text), function)


def sum_scores(rewards: Sequence[Reward], scores: Sequence[float]) -> float | None:
    """Return a completion's reward: the weighted sum of its scores that are not NaN, or None if all of them are."""
    terms = [reward.weight * score for reward, score in zip(rewards, scores, strict=True) if not math.isnan(score)]
    return math.fsum(terms) if terms else None
