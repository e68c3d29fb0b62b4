"""Runs the environments of a batch of episodes. It knows messages, but no tokens."""

from __future__ import annotations

import inspect
import json
import logging
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import wait
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any, Final

from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.rewards.calls import CallError, check_scores
from sentinel_market.train.rewards.concurrency import EpisodeExecutor
from sentinel_market.train.rewards.functions import (
    THREAD_ADVICE,
    USER_ERRORS,
    describe_function,
    explain_exception,
    warn_when_slow,
)
from sentinel_market.train.rewards.inputs import Message
from sentinel_market.train.rewards.retries import call_with_retries, is_overloaded, is_transient
from sentinel_market.utils.errors import RewardError

logger = logging.getLogger(__name__)

RESERVED_METHODS: Final = ("reset", "respond", "get_reward", "close")
"""The public methods of an environment that are not tools."""
MAX_CALLS_PER_TURN: Final = 32
MAX_REPLY_CHARS: Final = 100_000
"""A tool's reply is cut to this length."""
_ROLE: Final = "environment's"
_THREAD_ERRORS: Final = ("SQLite objects created in a thread", "signal only works in main thread")


class EpisodeEnvironment:
    """The user's code for one episode. The methods run in `executor`, and raise RewardError if the code fails.

    Args:
        functions: The plain tools by name.
        parameters: The JSON schema of the arguments of each tool, whether plain or a method, by name.

    Attributes:
        row: After `reset`, the row's prompt ends with the returned text, as rewards see it in TRL.
        instance: The factory's result, or None if there are only plain tools.
    """

    def __init__(
        self,
        row: RewardRow,
        seed: int,
        *,
        functions: Mapping[str, Callable[..., Any]],
        parameters: Mapping[str, Any],
        limit: threading.Semaphore | None,
    ) -> None:
        self.row = row
        self.seed = seed
        self.instance: Any = None
        self.num_calls = 0
        self.num_failures = 0
        self.executor = EpisodeExecutor(seed, limit)
        self._functions = functions
        self.parameters = parameters
        self._was_reset = False

    @property
    def is_done(self) -> bool:
        """Whether the instance has ended the episode with `self.done = True`."""
        return getattr(self.instance, "__dict__", {}).get("done") is True

    def can_reply(self, turn: Message) -> bool:
        """Return whether a turn of the model goes to a tool or to `respond`."""
        return "tool_calls" in turn or hasattr(type(self.instance), "respond")

    def create(self, factory: Callable[[], object]) -> None:
        """Make the instance."""
        self.instance = self._call(factory)

    def reset(self) -> str:
        """Start the episode, and return the text that it adds to its prompt."""
        if self.instance is None:
            return ""
        columns: dict[str, Any] = {**self.row.columns, "prompt": self.row.prompt}
        if "seed" in inspect.signature(self.instance.reset).parameters and columns.get("seed") is None:
            columns["seed"] = self.seed % 2**32  # NumPy takes no larger seed.
        text = self._call_for_text(self.instance.reset, **columns)
        self._was_reset = True
        match self.row.prompt:
            case [{"content": ""}] if not text:
                reason = "returned no text, and the row has no prompt; return the task, or add a column `prompt`"
                raise self._explain(self.instance.reset, CallError(reason))
            case [*earlier, {"content": str(content)} as last] if text:
                self.row = replace(self.row, prompt=[*earlier, last | {"content": content + text}])
        return text or ""

    def reply(self, turn: Message) -> list[Message]:
        """Return a tool message for each call of a turn, or the user's next message, or nothing if the episode ends."""
        if self.is_done or not self.can_reply(turn):
            return []
        if "tool_calls" not in turn:
            text = self._call_for_text(self.instance.respond, turn["content"])
            return [] if text is None or self.is_done else [{"role": "user", "content": text}]
        replies = []
        for position, call in enumerate(turn["tool_calls"]):
            name = call["function"]["name"]
            content = self._call_tool(name, call["function"]["arguments"], position)
            if self.is_done:
                return []  # type: ignore[unreachable]  # The tool has set `done`.
            replies.append({"role": "tool", "name": name, "content": content})
        return replies

    def get_reward(self) -> float | None:
        """Return the checked result of the instance's `get_reward`."""
        try:
            return check_scores([self._call(self.instance.get_reward)], 1)[0]
        except CallError as failure:
            raise self._explain(self.instance.get_reward, failure) from None

    def close(self) -> None:
        """Call the instance's `close`, if it has one. A failure is only logged, because the scores are still valid."""
        try:
            if hasattr(type(self.instance), "close"):
                self._call(self.instance.close)
        except RewardError as error:
            if self._was_reset:  # Otherwise `close` may only miss what `reset` opens.
                logger.warning("%s", error)
        finally:
            self.executor.shutdown()

    def _call_tool(self, name: str, arguments: Any, position: int) -> object:
        """Return the content of a tool message. As in TRL, an exception becomes the reply, and a list stays a list."""
        self.num_calls += 1
        problem = self._check_call(name, arguments, position)
        if not problem:
            tool = self._functions.get(name) or getattr(self.instance, name)
            try:
                # A tool can have side effects, so only a request that the service has turned down is repeated.
                return _as_reply(call_with_retries(partial(self._run, tool, **arguments), is_overloaded))
            except USER_ERRORS as error:
                problem = str(error)
                if isinstance(error, MemoryError | SystemExit) or problem.startswith(_THREAD_ERRORS):
                    raise self._explain(tool, explain_exception(tool, error)) from error
        self.num_failures += 1
        return _as_reply({"error": problem})

    def _check_call(self, name: str, arguments: object, position: int) -> str:
        """Return the problem with a call, or "". Python's own messages differ between its versions."""
        schema = self.parameters.get(name)
        if schema is None:
            return f"Tool {name} not found."
        if position >= MAX_CALLS_PER_TURN:
            return f"A turn can have at most {MAX_CALLS_PER_TURN} calls."
        names = schema["properties"].keys()
        if not isinstance(arguments, dict) or not set(schema.get("required", ())) <= arguments.keys() <= names:
            return f"Tool {name} takes the arguments ({', '.join(names)})."
        return ""

    def _call_for_text(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> str | None:
        text = self._call(method, *args, **kwargs)
        if not isinstance(text, str | None):
            raise self._explain(method, CallError(f"returned {type(text).__name__}, not a text or None"))
        return text

    def _call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        try:
            return call_with_retries(partial(self._run, function, *args, **kwargs), is_transient)
        except USER_ERRORS as error:
            raise self._explain(function, explain_exception(function, error)) from error

    def _run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with warn_when_slow(function, [self.row], role=_ROLE):
            result = function(*args, **deepcopy(kwargs))
            return self.executor.run_coroutine(result) if inspect.iscoroutine(result) else result

    def _explain(self, function: Callable[..., Any], failure: CallError) -> RewardError:
        return failure.explain(describe_function(function, failure.line, role=_ROLE), self.row)


class EnvironmentBatch:
    """The environments of some episodes, which run concurrently. An error in any method closes all of them.

    Raises:
        RewardError: In any method, the user's code has failed. The error is that of the first such episode.
    """

    def __init__(self, episodes: Sequence[EpisodeEnvironment], factory: Callable[[], object] | None) -> None:
        self.episodes = episodes
        self._is_closed = False
        if factory:
            self._run({episode: partial(episode.create, factory) for episode in episodes})

    @property
    def instances(self) -> list[Any]:
        """The `environments` of a reward function. Plain tools have none."""
        return [episode.instance for episode in self.episodes if episode.instance is not None]

    def reset(self) -> list[str]:
        """Start each episode, and return the text that it adds to its prompt."""
        return self._run({episode: episode.reset for episode in self.episodes})

    def reply(self, turns: Mapping[int, Message]) -> dict[int, list[Message]]:
        """Answer the turns of some episodes by their indices. An episode that ends is left out of the result."""
        calls = {self.episodes[index]: partial(self.episodes[index].reply, turn) for index, turn in turns.items()}
        return {index: replies for index, replies in zip(turns, self._run(calls), strict=True) if replies}

    def get_rewards(self) -> list[float | None]:
        """Return the result of each episode's `get_reward`."""
        return self._run({episode: episode.get_reward for episode in self.episodes})

    def close(self, max_seconds: float = 60) -> None:
        """Close each instance, once. The wait is bounded, because a tool may hang."""
        if not self._is_closed:
            self._is_closed = True
            wait([episode.executor.submit(episode.close) for episode in self.episodes], max_seconds)

    def _run(self, calls: Mapping[EpisodeEnvironment, Callable[[], object]]) -> list[Any]:
        if self._is_closed:
            raise RewardError("the environments of these episodes are closed")
        stdout = sys.stdout
        futures = []
        try:
            futures = [episode.executor.submit(call) for episode, call in calls.items()]
            results = [future.result() for future in futures]
            if sys.stdout is not stdout:  # Overlapping uses of `redirect_stdout` have mixed up the replies.
                sys.stdout = stdout
                raise RewardError(f"the environment has replaced sys.stdout. {THREAD_ADVICE}")
        except BaseException as error:
            for future in futures:
                future.cancel()
            if isinstance(error, KeyboardInterrupt):
                self.close(max_seconds=5)
            else:
                self.close()
            raise
        return results


def _as_reply(result: object) -> object:
    text = str(result)
    if isinstance(result, list) and len(text) <= MAX_REPLY_CHARS:
        return json.loads(json.dumps(result, default=str))
    return text[:MAX_REPLY_CHARS]
