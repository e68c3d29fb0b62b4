"""A stranger's environment stays within its limits, and fails with one message."""

from __future__ import annotations

import itertools

import pytest

from sentinel_market.train.rewards import sandbox
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.inputs import RewardRow
from sentinel_market.utils.errors import RewardError
from tests.support.hostile_environments import HOSTILE_ENVIRONMENTS, TIME, make_environment


def play(environment, num_turns=1):
    batch = load_environment(environment).start([RewardRow(location="row 7")], [0])
    batch.reset()
    for _ in range(num_turns):
        batch.call({0: [{"function": {"name": "guess", "arguments": {"number": 1}}}]})
    return batch.get_rewards()


@pytest.mark.parametrize("name", HOSTILE_ENVIRONMENTS)
def test_a_hostile_environment_is_contained(name, monkeypatch, capfd):
    environment, pattern = HOSTILE_ENVIRONMENTS[name]
    if pattern == TIME:
        monkeypatch.setattr(sandbox, "_BASE_SECONDS", 0.05)
    with pytest.raises(RewardError, match=pattern) as caught:
        play(environment)
    message = str(caught.value)
    assert "env.py" in message
    assert message.isprintable()
    assert len(message) < 500
    assert capfd.readouterr() == ("", "")


def test_a_time_limit_names_the_tool_and_the_row(monkeypatch):
    monkeypatch.setattr(sandbox, "_BASE_SECONDS", 0.2)
    with pytest.raises(RewardError, match=r"guess \(env.py, line 6\).*row 7"):
        play(make_environment(guess="while True: pass"))


def test_all_turns_share_one_time_limit(monkeypatch):
    monkeypatch.setattr(sandbox, "thread_time", itertools.count().__next__)  # Each turn takes a second.
    assert play(make_environment()) == [1]
    with pytest.raises(RewardError, match=TIME):
        play(make_environment(), num_turns=int(sandbox.environment_seconds(1)))


def test_all_turns_share_one_limit_on_their_output(monkeypatch):
    monkeypatch.setattr(sandbox, "_MAX_BATCH_CHARS", 1500)
    environment = make_environment(guess="return 'a' * 1000")
    assert play(environment) == [1]
    with pytest.raises(RewardError, match="much more"):
        play(environment, num_turns=2)
