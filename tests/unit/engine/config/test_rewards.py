"""The syntax of `--reward`, and the forms that the Python API accepts."""

from __future__ import annotations

import math
from functools import partial

import pytest

from sentinel_market.engine.config.rewards import as_reward, parse_reward
from sentinel_market.train.options import TrainOptions
from sentinel_market.utils.errors import ConfigError


@pytest.mark.parametrize(
    "text",
    [
        "exact",
        "number weight=3 start=####",
        r"number start=\boxed{ end=}",
        "contains text='thank you'",
        "math",
        "length weight=-0.25 max_chars=4",
        "rewards.py:fields_match weight=0",
        "'my folder/rewards.py:fields_match' weight=2",
    ],
)
def test_a_reward_prints_as_it_is_written(text: str) -> None:
    assert str(parse_reward(text)) == text


@pytest.mark.parametrize(
    "text",
    [
        *("", "regex", "python", "exact weight=x", "exact weight=nan", "exact text=a", "format", "json a"),
        *("exact end='", "rewards.py", "rewards.py:", "rewards.py:f start=x", "rewards.py:f source=x"),
    ],
)
def test_a_bad_reward_is_refused(text: str) -> None:
    with pytest.raises(ConfigError) as raised:
        parse_reward(text)
    assert repr(text) in str(raised.value)


def test_python_takes_functions_with_or_without_a_weight() -> None:
    options = TrainOptions(objective="grpo", rewards=[len, (partial(max, 0), 0.5), ("exact", 2)], metrics=len)
    described = [(reward.name, reward.weight) for reward in map(as_reward, (*options.rewards, *options.metrics))]
    assert described == [("len", 1), ("max", 0.5), ("exact", 2), ("len", 1)]


@pytest.mark.parametrize("entry", [3, None, (len, "2"), (len, math.inf), (2, len)])
def test_other_values_are_refused(entry: object) -> None:
    with pytest.raises(ConfigError):
        TrainOptions(objective="grpo", rewards=[entry])
