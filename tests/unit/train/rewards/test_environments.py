"""Environments and tools in a batch: their replies, failures, threads and lifetimes."""

from __future__ import annotations

import asyncio
import contextlib
import io
import logging
import random
import signal
import sqlite3
import sys
import threading
from functools import cache, partial
from random import randrange
from unittest.mock import Mock

import anyio
import httpx
import numpy as np
import pytest
import torch

from sentinel_market.engine.config.rewards import TrainerState
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.rewards import concurrency, functions, retries
from sentinel_market.train.rewards.batches import MAX_CALLS_PER_TURN, MAX_REPLY_CHARS
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.grading import load_graders
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.utils.errors import ConfigError, RewardError
from sentinel_market.utils.interrupts import interruptible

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


def answer(batch, calls):
    return batch.reply({index: {"tool_calls": own} for index, own in calls.items()})


def replies(batch, *calls):
    return [message["content"] for message in answer(batch, {1: calls})[1]]


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.chdir(tmp_path)

    def start(factory="env.py:Game", **parts):
        parts = {"kind": "def", "reset": "None", "reward": "1", "act": "return self._scale(value)"} | parts
        (tmp_path / "env.py").write_text(GAME.format(**parts))
        (tmp_path / "other.py").write_text(OTHER_FILE)
        loaded = load_environment(factory, ["other.py:factor"])
        return stack.enter_context(contextlib.closing(loaded.start(ROWS, SEEDS)))

    with contextlib.ExitStack() as stack:
        yield start


@pytest.fixture
def score():
    def score(entry, batch):
        (grader,) = load_graders([entry])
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
        messages = answer(batch, {index: [call("act", value=1)] * count for index, count in counts.items()})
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


class Sequential(Local):
    max_concurrency = 1


class Threaded(Local):
    max_concurrency = 32


class Async(Local):
    async def act(self) -> str:
        """Act."""
        return await self._action()


class PartlyAsync(Local):
    async def reset(self, **columns):
        pass


def set_signal_handler():
    signal.signal(signal.SIGUSR2, signal.getsignal(signal.SIGUSR2))


def act_in_both(action, cls=Local):
    with contextlib.closing(load_environment(partial(cls, action)).start(ROWS, SEEDS)) as batch:
        batch.reset()
        return [message["content"] for (message,) in answer(batch, {0: [call("act")], 1: [call("act")]}).values()]


def test_async_tools_of_different_episodes_run_concurrently():
    barrier = asyncio.Barrier(2)
    assert sorted(act_in_both(lambda: asyncio.wait_for(barrier.wait(), 30), Async)) == ["0", "1"]


def test_an_async_tool_can_use_a_timeout():
    async def wait():
        async with asyncio.timeout(0):
            await asyncio.Event().wait()

    assert act_in_both(wait) == ["{'error': ''}"] * 2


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


def test_sync_tools_wait_together_and_keep_their_own_random_numbers():
    barrier = threading.Barrier(2, timeout=10)

    def draw():
        first = random.random()
        barrier.wait()
        return [first, randrange(10**9)]

    assert act_in_both(draw, Threaded) == [
        [stream.random(), stream.randrange(10**9)] for stream in map(random.Random, SEEDS)
    ]


def test_an_instance_can_keep_a_sqlite_connection():
    class Database(Threaded):
        def __init__(self, _):
            connection = sqlite3.connect(":memory:")
            self._action = lambda: connection.execute("SELECT 7").fetchall()

    assert act_in_both(None, Database) == [[[7]]] * 2


def test_code_that_needs_the_main_thread_gets_advice_that_works():
    with contextlib.closing(sqlite3.connect(":memory:")) as shared:
        for action in (shared.cursor, set_signal_handler):
            with pytest.raises(RewardError, match="max_concurrency = 1"):
                act_in_both(action, Threaded)
            assert "error" not in str(act_in_both(action, Sequential))


def test_tools_that_mix_up_their_output_are_refused():
    stdout = sys.stdout
    with pytest.raises(RewardError, match="max_concurrency = 1"):
        act_in_both(contextlib.redirect_stdout(io.StringIO()).__enter__, Threaded)
    assert sys.stdout is stdout


def test_an_async_client_is_closed_in_the_task_that_opened_it():
    closed = []

    class Client(Local):
        async def reset(self, **columns):
            self._stack = contextlib.AsyncExitStack()
            await self._stack.enter_async_context(anyio.create_task_group())

        async def close(self):
            await self._stack.aclose()
            closed.append(self)

    act_in_both(int, Client)
    assert len(set(closed)) == 2


@pytest.mark.parametrize("limit", [1, 32])
def test_close_is_no_tool_and_is_called_once_after_a_failure(limit):
    closed = []

    class Failing:
        max_concurrency = limit

        def reset(self, **columns):
            raise KeyError

        def close(self):
            closed.append(self)

    loaded = load_environment(Failing)
    batch = loaded.start(ROWS, SEEDS)
    with pytest.raises(RewardError, match="KeyError"):
        batch.reset()
    assert len(set(closed)) == 3  # One instance has only shown its methods.
    batch.close()
    assert len(closed) == 3
    assert not loaded.spec.schemas


def test_a_tool_ends_the_episode_before_the_next_call(start):
    batch = start(act="self.done = value == 1")
    calls = {0: [call("act", value=0)], 1: [call("act", value=1), call("act", value=0)]}
    assert list(answer(batch, calls)) == [0]
    assert not answer(batch, {1: calls[0]})


def test_reset_gets_a_seed_unless_the_row_has_one():
    class Seeded:
        def reset(self, seed, **columns):
            return str(seed)

    batch = load_environment(Seeded).start([RewardRow(columns={"seed": 0}), RewardRow()], SEEDS)
    assert batch.reset() == ["0", str(2**32 - 1)]


@pytest.mark.parametrize("cls", [Local, PartlyAsync])
def test_plain_methods_run_in_the_calling_thread_by_default(cls):
    assert act_in_both(set_signal_handler, cls) == ["None"] * 2
    assert act_in_both(lambda: asyncio.run(asyncio.sleep(0, "ran")), cls) == ["ran"] * 2


@pytest.mark.parametrize("base", [Local, PartlyAsync, Threaded])
def test_an_interrupt_closes_every_instance(base):
    closed = []

    class Closing(base):
        def close(self):
            closed.append(self)

    with pytest.raises(KeyboardInterrupt):
        act_in_both(Mock(side_effect=[KeyboardInterrupt, None]), Closing)
    assert len(closed) == 3


@pytest.mark.parametrize("kind", [np.bool_, np.atleast_1d, torch.tensor, int])
@pytest.mark.parametrize("place", ["attribute", "slot", "property"])
def test_any_flag_ends_an_episode(kind, place):
    class Game:
        if place == "slot":
            __slots__ = ("done",)
        if place == "property":
            done = property(lambda self: self._over, lambda self, value: setattr(self, "_over", value))

        def reset(self, **columns):
            self.done = kind(False)

        def respond(self, text):
            self.done = kind(text == "stop")
            return "Go on."

    batch = load_environment(Game).start(ROWS, SEEDS)
    batch.reset()
    assert list(batch.reply({0: {"content": "stop"}, 1: {"content": "more"}})) == [1]


@pytest.mark.parametrize(
    ("done", "reason"), [(["a task"], "list"), (np.ones(2), "ambiguous"), (property(lambda self: self.typo), "typo")]
)
def test_a_done_that_is_no_flag_is_refused(done, reason):
    with pytest.raises(RewardError, match=reason):
        act_in_both(int, type("Game", (Local,), {"done": done}))


def test_a_tool_may_be_cached_or_named_done_and_return_numpy_numbers():
    class Game(Local):
        @staticmethod
        @cache
        def done() -> str:
            """Count the finished tasks."""
            return [np.int64(3)]

    batch = load_environment(partial(Game, int)).start(ROWS, SEEDS)
    assert replies(batch, call("done")) == [[3]]


@pytest.mark.parametrize(
    ("cls", "cpu_seconds", "model_seconds", "num_warnings"),
    [(Local, 0, 1, 1), (PartlyAsync, 0, 1, 1), (Local, 10, 1, 0), (Local, 0, 30, 0), (Threaded, 0, 1, 0)],
)
def test_a_run_that_mostly_waits_names_the_setting(monkeypatch, caplog, cls, cpu_seconds, model_seconds, num_warnings):
    clocks = {"wall": 0, "cpu": 0}
    monkeypatch.setattr(concurrency, "monotonic", lambda: clocks["wall"])
    monkeypatch.setattr(concurrency, "thread_time", lambda: clocks["cpu"])

    def act():
        clocks["wall"] += 10
        clocks["cpu"] += cpu_seconds

    with contextlib.closing(load_environment(partial(cls, act)).start(ROWS, SEEDS)) as batch:
        for _ in range(3):
            clocks["wall"] += model_seconds
            answer(batch, {0: [call("act")], 1: [call("act")]})
    assert caplog.text.count("max_concurrency") == num_warnings


@pytest.mark.parametrize(("status", "tool_calls", "reward_calls"), [(429, 7, 7), (500, 1, 7), (401, 1, 1)])
def test_only_a_passing_failure_of_a_service_is_retried(monkeypatch, status, tool_calls, reward_calls):
    monkeypatch.setattr(retries, "_FIRST_WAIT_SECONDS", 0)
    calls = []

    def request(**_):
        calls.append(1)
        httpx.Response(status, request=httpx.Request("GET", "http://judge")).raise_for_status()

    assert str(status) in act_in_both(request)[0]
    assert len(calls) == 2 * tool_calls
    calls.clear()
    with pytest.raises(RewardError, match=str(status)):
        functions.call_function(request, ROWS[:1], COMPLETIONS[:1])
    assert len(calls) == reward_calls


def test_an_environment_survives_a_lost_connection(start, monkeypatch):
    monkeypatch.setattr(retries, "_FIRST_WAIT_SECONDS", 0)
    batch = start(reward="self.judge()")
    for instance in batch.instances:
        instance.judge = Mock(side_effect=[ConnectionResetError, 3])
    assert batch.get_rewards() == [3, 3]


def test_a_tool_cannot_swallow_an_interrupt(start):
    batch = start(act="import signal\n        try: signal.raise_signal(signal.SIGTERM)\n        except: return 'error'")
    with interruptible(), pytest.raises(KeyboardInterrupt):
        replies(batch, call("act", value=1))


def test_a_base_exception_is_an_ordinary_failure(start):
    batch = start(act="raise BaseException('timed out')", reward="self.act(1)")
    assert "timed out" in replies(batch, call("act", value=1))[0]
    with pytest.raises(RewardError, match="timed out"):
        batch.get_rewards()


def test_an_environment_that_moves_the_working_directory_closes_there(start, tmp_path, monkeypatch):
    (tmp_path / "sandbox").mkdir()
    closed_in_project = []

    class Moving:
        def reset(self, **_):
            monkeypatch.chdir(tmp_path / "sandbox")

        def close(self):
            closed_in_project.append(tmp_path.samefile("."))

    with pytest.raises(RewardError, match="working directory"):
        start(Moving).reset()
    assert closed_in_project[-2:] == [False, False]  # Loading the class has closed an instance too.
    assert tmp_path.samefile(".")
