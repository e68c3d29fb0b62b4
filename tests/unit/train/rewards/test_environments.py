"""Environments and tools give the same replies and rewards natively and in the sandbox."""

from __future__ import annotations

import asyncio
import logging
import random
import sys
import threading
from functools import partial

import pytest

from sentinel_market.train.rewards import functions
from sentinel_market.train.rewards.batches import MAX_CALLS_PER_TURN
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.grading import Grader, load_graders
from sentinel_market.train.rewards.inputs import Completion, RewardRow, TrainerState
from sentinel_market.train.rewards.sandbox import MAX_REPLY_CHARS
from sentinel_market.utils.errors import ConfigError, RewardError

ROWS = [RewardRow(prompt="q", columns={"secret": line}, location=f"train.jsonl, line {line}") for line in (1, 2)]
SEEDS = [5, 2**64 - 1]
COMPLETIONS = [Completion(text="", answer="")] * 2
GAME = '''import asyncio, random
FACTOR = 2
class Game:
    def __init__(self):
        self.first = random.random()
    {kind} reset(self, secret, prompt):
        self.secret = secret
        return {reset}
    {kind} get_reward(self):
        return {reward}
    {kind} act(self, value: int, unused: int = 0) -> str:
        """Act.

        Args:
            value: A number.
            unused: Another.
        """
        {act}
    @staticmethod
    def _scale(value):
        return FACTOR * value
def is_game(environments, **kwargs):
    return [isinstance(game, Game) for game in environments]
'''
OTHER_FILE = '''FACTOR = 10
def factor() -> int:
    """Return the factor."""
    return FACTOR
def scaled(environments, trainer_state, **kwargs):
    return [FACTOR * game._scale(game.secret) + trainer_state.global_step for game in environments]
def failing(environments, **kwargs):
    return [1 / (game.secret - 2) for game in environments]
'''


def call(name, **arguments):
    return {"type": "function", "function": {"name": name, "arguments": arguments}}


def replies(batch, *calls):
    return [message["content"] for message in batch.call({1: calls})[1]]


@pytest.fixture(params=[False, True], ids=["native", "sandbox"])
def is_sandboxed(request):
    return request.param


@pytest.fixture
def start(is_sandboxed, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.chdir(tmp_path)

    def start(factory="env.py:Game", **parts):
        parts = {"kind": "def", "reset": "None", "reward": "1", "act": "return self._scale(value)"} | parts
        (tmp_path / "env.py").write_text(GAME.format(**parts))
        (tmp_path / "other.py").write_text(OTHER_FILE)
        loaded = load_environment(factory, ["other.py:factor"])
        return (load_environment(loaded.spec) if is_sandboxed else loaded).start(ROWS, SEEDS)

    return start


@pytest.fixture
def score(is_sandboxed):
    def score(entry, batch):
        (grader,) = load_graders([entry])
        grader = Grader(grader.reward) if is_sandboxed else grader
        return grader.score(ROWS, COMPLETIONS, environments=batch, trainer_state=TrainerState(3, 9))

    return score


@pytest.mark.parametrize(("kind", "pause"), [("def", "pass"), ("async def", "await asyncio.sleep(0)")])
def test_each_episode_has_its_own_random_numbers(start, kind, pause):
    users_state = random.getstate()
    act = f"{pause}; return random.random()"
    batch = start(kind=kind, reset="f'{self.first} {random.random()}'", act=act, reward="random.random()")
    streams = [random.Random(seed) for seed in SEEDS]
    assert batch.reset() == [f"{stream.random()} {stream.random()}" for stream in streams]
    for counts in ({0: 1, 1: 2}, {1: 1}):
        messages = batch.call({index: [call("act", value=1)] * count for index, count in counts.items()})
        for index, count in counts.items():
            expected = [{"role": "tool", "name": "act", "content": str(streams[index].random())} for _ in range(count)]
            assert messages[index] == expected
    assert batch.get_rewards() == [stream.random() for stream in streams]
    assert random.getstate() == users_state


def test_a_bad_call_gets_an_error_in_its_place(start):
    batch = start()
    batch.reset()
    for name in ("absent", "_scale", "__init__", "reset", "get_reward"):
        assert replies(batch, call(name)) == [f"{{'error': 'Tool {name} not found.'}}"]
    error = "{'error': 'Tool act takes the arguments (value, unused).'}"
    calls = [call("act"), call("act", value=2), call("act", value=1, other=1), call("factor")]
    assert replies(batch, *calls) == [error, "4", error, "10"]
    assert replies(batch, *[call("factor")] * 40).count("10") == MAX_CALLS_PER_TURN


@pytest.mark.parametrize(
    ("act", "reply"),
    [
        ("raise ValueError('Game over.')", "{'error': 'Game over.'}"),
        ("raise TimeoutError('Slow.')", "{'error': 'Slow.'}"),
        ("return {}['a']", "{'error': \"'a'\"}"),
        ("return {'a': (1.5, None)}", "{'a': (1.5, None)}"),
        ("return [(1, 'a')]", [[1, "a"]]),
        pytest.param("return 'a' * 10**6", "a" * MAX_REPLY_CHARS, id="long"),
    ],
)
def test_a_result_or_an_exception_becomes_the_reply(start, act, reply):
    batch = start(act=act)
    batch.reset()
    assert replies(batch, call("act", value=1)) == [reply]


def test_a_tool_cannot_change_the_call_that_rewards_see(start):
    batch = start(act="return value.pop()")
    batch.reset()
    popping = call("act", value=[7])
    assert replies(batch, popping, popping) == ["7", "7"]


def test_plain_tools_need_no_factory(start):
    batch = start(factory=None)
    assert batch.reset() == ["", ""]
    assert replies(batch, call("factor")) == ["10"]


def test_rewards_of_any_file_get_the_instances(start, score):
    batch = start(act="self.secret = value")
    batch.reset()
    replies(batch, call("act", value=7))
    assert score("other.py:scaled", batch) == [23, 143]
    assert score("env.py:is_game", batch) == [1, 1]


def play(batch):
    batch.reset()
    replies(batch, call("act", value=1))
    batch.get_rewards()


@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.parametrize(
    ("parts", "line", "reason"),
    [
        ({"reset": "str(1 / (secret - 2))"}, 8, "ZeroDivisionError"),
        ({"reset": "[None, 5][secret - 1]"}, 6, "returned int"),
        ({"reward": "1 / (self.secret - 2)"}, 10, "ZeroDivisionError"),
        ({"reward": "[1, 'a'][self.secret - 1]"}, 9, "returned str"),
        ({"act": "raise SystemExit"}, "(11|18)", "SystemExit"),
        ({"act": "return 'a' * 10**18"}, 18, "(?i:memory)"),
    ],
)
def test_a_failure_names_the_file_the_line_and_the_row(start, kind, parts, line, reason):
    with pytest.raises(RewardError, match=rf"env.py, line {line}\).*train.jsonl, line 2.*{reason}"):
        play(start(kind=kind, **parts))


def test_a_reward_that_fails_on_an_instance_names_its_row(start, score):
    batch = start()
    batch.reset()
    with pytest.raises(RewardError, match=r"other.py, line 8\).*train.jsonl, line 2"):
        score("other.py:failing", batch)


@pytest.mark.parametrize("is_sandboxed", [True])
def test_a_static_method_that_is_called_on_its_class_is_refused(start):
    with pytest.raises(RewardError, match=r"line 19.*staticmethod"):
        start(act="return Game._scale(value)").reset()


class Local:
    def __init__(self, action):
        self._action = action

    @property
    def broken(self):
        raise AssertionError

    def reset(self, **columns):
        pass

    def act(self) -> str:
        """Act."""
        return self._action()


def act_in_both(action):
    batch = load_environment(partial(Local, action)).start(ROWS, SEEDS)
    return [message["content"] for (message,) in batch.call({0: [call("act")], 1: [call("act")]}).values()]


def test_async_tools_of_different_episodes_run_concurrently():
    barrier = asyncio.Barrier(2)
    assert sorted(act_in_both(lambda: asyncio.wait_for(barrier.wait(), 30))) == ["0", "1"]


def test_an_async_tool_can_use_a_timeout():
    async def wait():
        async with asyncio.timeout(0):
            await asyncio.Event().wait()

    assert act_in_both(wait) == ["{'error': ''}"] * 2


def test_a_sync_tool_runs_in_the_callers_thread():
    assert act_in_both(threading.get_ident) == [str(threading.get_ident())] * 2


def test_a_slow_tool_gets_a_warning_with_its_row(monkeypatch):
    warned = threading.Event()

    class Notice(logging.Handler):
        def emit(self, record):
            if "act (test_environments.py" in record.getMessage() and "train.jsonl, line 1" in record.getMessage():
                warned.set()

    monkeypatch.setattr(functions, "_SLOW_SECONDS", 0.05)
    monkeypatch.setattr(functions.logger, "handlers", [Notice()])
    assert act_in_both(lambda: warned.wait(30)) == ["True", "True"]


def test_the_search_for_a_failing_row_runs_no_environment_again():
    runs = []
    batch = load_environment(lambda: Local(lambda: runs.append(1))).start(ROWS, SEEDS)
    (grader,) = load_graders([lambda **kwargs: [game.act() for game in kwargs["environments"]][5]])
    with pytest.raises(RewardError, match="IndexError"):
        grader.score(ROWS, COMPLETIONS, environments=batch)
    assert len(runs) == 2


def test_instances_that_only_run_locally_are_reused_when_their_batch_is_over():
    loaded = load_environment(lambda: Local(None))
    first = set(loaded.start(ROWS, SEEDS).instances)
    second = loaded.start(ROWS, SEEDS)
    assert set(second.instances) == first
    assert first.isdisjoint(loaded.start(ROWS, SEEDS).instances)


def test_rewards_get_the_prompt_with_the_text_of_reset_and_the_whole_chat():
    class Talking:
        def reset(self, **columns):
            return " Go."

    rows = [RewardRow(prompt=[{"role": "user", "content": "Hi."}])]
    chat = [{"role": "assistant", "content": "", "tool_calls": [call("act")]}, {"role": "tool", "content": "1"}]
    batch = load_environment(Talking).start(rows, [0])
    batch.reset()
    seen = {}
    (grader,) = load_graders([lambda **keywords: [seen.update(keywords)]])
    grader.score(rows, [Completion(text="", answer="", messages=tuple(chat))], environments=batch)
    assert seen["prompts"] == [[{"role": "user", "content": "Hi. Go."}]]
    assert seen["completions"] == [chat]


def test_a_class_of_a_notebook_runs_in_the_sandbox(monkeypatch):
    cells = ["TEXT = 'a'", "class Game:\n    def reset(self, **columns):\n        return TEXT"]
    notebook = type(sys)("__main__")
    notebook._ih = cells
    monkeypatch.setitem(sys.modules, "__main__", notebook)
    exec("\n".join(cells), vars(notebook))
    assert load_environment(load_environment(notebook.Game).spec).start(ROWS, SEEDS).reset() == ["a", "a"]


@pytest.mark.parametrize(
    ("factory", "tools", "value"),
    [({"a": Local}, [], "'a'"), ("env.py", [], "env.py"), (dict, [], "reset"), (None, [play], "play.*docstring")],
)
def test_what_is_no_environment_is_refused(factory, tools, value):
    with pytest.raises(ConfigError, match=value):
        load_environment(factory, tools)


def wait() -> None:
    """Do nothing."""


def reset() -> None:
    """Start again."""


@pytest.mark.parametrize("tools", [[wait, wait], [reset]])
def test_a_tool_needs_a_name_of_its_own(tools: list[object]) -> None:
    with pytest.raises(ConfigError, match="is taken; rename"):
        load_environment(None, tools)
