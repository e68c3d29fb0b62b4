"""Runs the environments of a batch of episodes. It knows messages, but no tokens."""

from __future__ import annotations

import inspect
import json
import logging
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import replace
from functools import cache, partial
from typing import Any, Final

from sentinel_market.engine.compute.classes import caller_settings
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.rewards.calls import CallError, check_scores
from sentinel_market.train.rewards.concurrency import BatchScheduler, EpisodeExecutor
from sentinel_market.train.rewards.functions import (
    describe_function,
    explain_exception,
    keep_working_directory,
    warn_when_slow,
)
from sentinel_market.train.rewards.inputs import Message
from sentinel_market.train.rewards.retries import call_with_retries, is_overloaded, is_transient
from sentinel_market.utils.errors import RewardError
from sentinel_market.utils.interrupts import reraise_interrupts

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
        is_done: Whether the instance has ended the episode with its attribute `done`.
    """

    def __init__(
        self,
        row: RewardRow,
        seed: int,
        *,
        functions: Mapping[str, Callable[..., Any]],
        parameters: Mapping[str, Any],
        scheduler: BatchScheduler,
    ) -> None:
        self.row = row
        self.seed = seed
        self.instance: Any = None
        self.is_done = False
        self.num_calls = 0
        self.num_failures = 0
        self.executor = EpisodeExecutor(seed, scheduler)
        self._functions = functions
        self.parameters = parameters
        self._was_reset = False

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
        self._update_done()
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
            if self._update_done() or text is None:
                return []
            return [{"role": "user", "content": text}]
        replies = []
        for position, call in enumerate(turn["tool_calls"]):
            name = call["function"]["name"]
            content = self._call_tool(name, call["function"]["arguments"], position)
            if self._update_done():
                return []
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
            if self._was_reset:  # Before `reset`, `close` may fail just because nothing is open yet.
                logger.warning("%s", error)
        finally:
            self.executor.shutdown()

    def _update_done(self) -> bool:
        """Set `is_done` from the instance, and return it. `done` may be a property, so it runs like a method."""
        try:
            self.is_done = self.executor.run_function(partial(_read_done, self.instance))
        except CallError as failure:
            raise self._explain(type(self.instance), failure) from None
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            failure_in_class = explain_exception(type(self.instance), error)
            raise self._explain(type(self.instance), failure_in_class) from error
        return self.is_done

    def _call_tool(self, name: str, arguments: Any, position: int) -> object:
        """Return the content of a tool message. As in TRL, an exception becomes the reply, and a list stays a list."""
        self.num_calls += 1
        problem = self._check_call(name, arguments, position)
        if not problem:
            tool = self._functions.get(name) or getattr(self.instance, name)
            try:
                # A tool can have side effects, so only a request that the service has turned down is repeated.
                return _as_reply(call_with_retries(partial(self._run, tool, **arguments), is_overloaded))
            except KeyboardInterrupt:
                raise
            except BaseException as error:
                problem = str(error)
                if isinstance(error, MemoryError | SystemExit) or problem.startswith(_THREAD_ERRORS):
                    raise self._explain(tool, explain_exception(tool, error)) from error
                if is_transient(error):
                    _warn_of_tool_error(name, type(error).__name__)  # The message could hold a URL with a key.
        self.num_failures += 1
        return _as_reply({"error": problem})

    def _check_call(self, name: str, arguments: object, position: int) -> str:
        """Return the problem with a call, or "". The text of a TypeError would depend on the version of Python."""
        schema = self.parameters.get(name)
        if schema is None:
            return f"Tool {name} not found."
        if position >= MAX_CALLS_PER_TURN:
            return f"A turn can have at most {MAX_CALLS_PER_TURN} calls."
        names = schema["properties"].keys()
        required = set(schema.get("required", ()))
        has_valid_arguments = isinstance(arguments, dict) and required <= arguments.keys() <= names
        if not has_valid_arguments:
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
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            raise self._explain(function, explain_exception(function, error)) from error

    def _run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        def call() -> Any:
            with reraise_interrupts(), warn_when_slow(function, [self.row], role=_ROLE):
                return function(*args, **deepcopy(kwargs))

        result = self.executor.run_function(call)
        if not inspect.iscoroutine(result):
            return result
        with warn_when_slow(function, [self.row], role=_ROLE):
            return self.executor.run_coroutine(result)

    def _explain(self, function: Callable[..., Any], failure: CallError) -> RewardError:
        return failure.explain(describe_function(function, failure.line, role=_ROLE), self.row)


class EnvironmentBatch:
    """The environments of some episodes. An error in any method closes all of them.

    Raises:
        RewardError: In any method, the user's code has failed. The error is that of the first such episode.
    """

    def __init__(
        self, episodes: Sequence[EpisodeEnvironment], factory: Callable[[], object] | None, scheduler: BatchScheduler
    ) -> None:
        self.episodes = episodes
        self._scheduler = scheduler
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
        calls = {}
        for index, turn in turns.items():
            episode = self.episodes[index]
            calls[episode] = partial(episode.reply, turn)
        all_replies = self._run(calls)
        return {index: replies for index, replies in zip(turns, all_replies, strict=True) if replies}

    def get_rewards(self) -> list[float | None]:
        """Return the result of each episode's `get_reward`."""
        return self._run({episode: episode.get_reward for episode in self.episodes})

    def close(self, max_seconds: float = 60) -> None:
        """Close each instance, once. `max_seconds` bounds the wait for concurrent episodes, whose tools may hang."""
        if self._is_closed:
            return
        self._is_closed = True
        deadline = time.monotonic() + max_seconds
        with caller_settings():
            futures = [episode.executor.submit(episode.close) for episode in self.episodes]
            for future in futures:
                self._scheduler.wait(future, deadline)

    def _run(self, calls: Mapping[EpisodeEnvironment, Callable[[], object]]) -> list[Any]:
        if self._is_closed:
            raise RewardError("the environments of these episodes are closed")
        # The instances close first, because `close` may delete files by their relative paths.
        with keep_working_directory("the environment or a tool", before_restoring=self.close):
            return self._run_or_close(calls)

    def _run_or_close(self, calls: Mapping[EpisodeEnvironment, Callable[[], object]]) -> list[Any]:
        stdout = sys.stdout
        limit = self._scheduler.concurrency.limit
        # A higher limit saves time only if some episodes have to wait for a slot.
        measuring = self._scheduler.meter.measure() if len(calls) > limit else nullcontext()
        futures = []
        results = []
        try:
            with caller_settings(), measuring:
                for episode, call in calls.items():
                    futures.append(episode.executor.submit(call))
                for future in futures:
                    self._scheduler.wait(future)
                    results.append(future.result())
            if limit > 1 and sys.stdout is not stdout:  # Overlapping uses of `redirect_stdout` mix up the replies.
                sys.stdout = stdout
                raise RewardError(
                    "overlapping episodes have replaced sys.stdout; set `max_concurrency = 1` on the class or the tool"
                )
        except BaseException as error:
            for future in futures:
                future.cancel()
            if isinstance(error, KeyboardInterrupt):
                self.close(max_seconds=5)
            else:
                self.close()
            raise
        return results


def _read_done(instance: Any) -> bool:
    """Return the truth value of an instance's `done`. Raises CallError if it is not a flag."""
    # The default of `getattr` would hide an AttributeError inside a property.
    is_property = isinstance(getattr(type(instance), "done", None), property)
    done = instance.done if is_property else getattr(instance, "done", None)
    if done is None or callable(done):  # A tool may be named `done`.
        return False
    if not hasattr(done, "__bool__"):  # Numbers, arrays and tensors have this method, and lists and texts do not.
        raise CallError(f"has a {type(done).__name__} in `done`, which ends an episode; make it a bool, or rename it")
    return bool(done)


@cache  # Each warning is given only once.
def _warn_of_tool_error(tool: str, error: str) -> None:
    logger.warning("The tool %s has raised %s. The model gets such errors as replies.", tool, error)


def _to_json(value: object) -> object:
    return value.tolist() if hasattr(value, "tolist") else str(value)


def _as_reply(result: object) -> object:
    text = str(result)
    if isinstance(result, list) and len(text) <= MAX_REPLY_CHARS:
        return json.loads(json.dumps(result, default=_to_json))
    return text[:MAX_REPLY_CHARS]
