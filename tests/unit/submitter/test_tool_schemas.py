"""The quote's trial of tools that a job inherits from an untrusted result."""

from __future__ import annotations

from dataclasses import replace

import pytest

from sentinel_market.submitter.quoting.rewards import _play
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.inputs import RewardRow
from sentinel_market.utils.errors import ConfigError


def ping() -> str:
    """Answer with pong."""
    return "pong"


@pytest.mark.parametrize("definition", ["{}", '{"function": 1}', '{"function": {"parameters": {"properties": []}}}'])
def test_a_malformed_schema_is_refused(definition: str) -> None:
    environment = load_environment(None, [ping])
    assert environment
    tool = replace(environment.spec.tools[0], definition=definition)
    with pytest.raises(ConfigError, match="schema"):
        _play(replace(environment, spec=replace(environment.spec, tools=(tool,))), [RewardRow()])
