"""Runs the environments of a batch of episodes, natively or in the sandbox. It knows no tokens.

`EnvironmentBatch` checks the calls and their results, so that both ways give the same replies.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import random
import types
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import replace
from typing import Any, Final

from sentinel_market.train.config.environment import Environment
from sentinel_market.train.rewards.calls import CallError, check_scores, find_row
from sentinel_market.train.rewards.functions import describe_function, explain_exception, run_coroutine, warn_when_slow
from sentinel_market.train.rewards.inputs import Message, RewardRow
from sentinel_market.train.rewards.sandbox import MAX_REPLY_CHARS, Sandbox
from sentinel_market.utils.errors import RewardError

RESERVED_METHODS: Final = ("reset", "get_reward")
"""The public methods of an environment that are not tools."""
MAX_CALLS_PER_TURN: Final = 32
_ROLE: Final = "environment's"

Call = tuple[str, dict[str, Any]]
"""The name of a method or a plain tool, and its arguments."""


class EnvironmentBatch(ABC):
    """The environments of some episodes. Each method raises RewardError if their code fails or exceeds a limit.

    Attributes:
        rows: The row of each episode. After `reset`, its prompt ends with the returned text, as rewards see it in TRL.
        instances: The `environments` of a reward function. For the sandbox, they are the calls that rebuild them.
    """

    instances: list[Any]

    def __init__(self, spec: Environment, rows: Sequence[RewardRow]) -> None:
        self.spec = spec
        self.rows = list(rows)
        self._tools = {tool.name: tool for tool in spec.tools}

    def reset(self) -> list[str]:
        """Start each episode, and return the text that it adds to its prompt."""
        if self.spec.factory is None:
            return [""] * len(self.rows)
        calls = {index: [("reset", row.columns | {"prompt": row.prompt})] for index, row in enumerate(self.rows)}
        texts = []
        for index, (text,) in self._run(calls).items():
            if not isinstance(text, str | None):
                raise self._failure("reset", CallError(f"returned {type(text).__name__}, not a text or None"), index)
            texts.append(text or "")
            match self.rows[index].prompt:
                case [*earlier, {"content": str(content)} as last] if text:
                    self.rows[index] = replace(self.rows[index], prompt=[*earlier, last | {"content": content + text}])
        return texts

    def call(self, tool_calls: Mapping[int, Sequence[Any]]) -> dict[int, list[Message]]:
        """Run the `tool_calls` of some episodes by their indices, and return a tool message for each call.

        As in TRL, a message's content is a text, or a list if the tool has returned one.
        """
        messages: dict[int, list[Message]] = {index: [] for index in tool_calls}
        valid: dict[int, list[Call]] = {}
        unanswered = []
        for index, calls in tool_calls.items():
            for position, call in enumerate(calls):
                name = call["function"]["name"]
                arguments = call["function"]["arguments"]
                problem = self._check_call(name, arguments, position)
                message: Message = {"role": "tool", "name": name, "content": str({"error": problem})}
                messages[index].append(message)
                if not problem:
                    valid.setdefault(index, []).append((name, arguments))
                    unanswered.append((index, message))
        results = self._run(valid) if valid else {}
        for index, message in unanswered:
            message["content"] = results[index].pop(0)
        return messages

    def get_rewards(self) -> list[float | None]:
        """Return the result of each episode's `get_reward`."""
        results = self._run({index: [("get_reward", {})] for index in range(len(self.rows))})
        try:
            return check_scores([score for (score,) in results.values()], len(results))
        except CallError as failure:
            raise self._failure("get_reward", failure, failure.index) from None

    def _check_call(self, name: str, arguments: object, position: int) -> str:
        """Return the problem with a call, or "". Python's own messages differ between its versions and the sandbox."""
        tool = self._tools.get(name)
        if tool is None:
            return f"Tool {name} not found."
        if position >= MAX_CALLS_PER_TURN:
            return f"A turn can have at most {MAX_CALLS_PER_TURN} calls."
        if not isinstance(arguments, dict) or not set(tool.required) <= arguments.keys() <= set(tool.parameters):
            return f"Tool {name} takes the arguments ({', '.join(tool.parameters)})."
        return ""

    def _failure(self, name: str, failure: CallError, index: int | None) -> RewardError:
        """Return the error for a failure in the named method or tool."""
        tool = self._tools.get(name)
        source = tool.source if tool and tool.source else replace(self.spec.sources[0], function=name)
        return failure.explain(source.describe(failure.line, role=_ROLE), None if index is None else self.rows[index])

    @abstractmethod
    def _run(self, calls: Mapping[int, list[Call]]) -> dict[int, list[Any]]:
        """Make each episode's calls in their order, and return their results. A tool's result is its reply."""


class SandboxedBatch(EnvironmentBatch):
    """Untrusted environments. The sandbox keeps no state, so each turn rebuilds its episodes from all their calls."""

    def __init__(self, spec: Environment, rows: Sequence[RewardRow], seeds: Sequence[int]) -> None:
        super().__init__(spec, rows)
        self.instances = [{"seed": seed, "turns": []} for seed in seeds]
        self._sandbox = Sandbox(spec.sources[0], len(rows), spec)

    def _run(self, calls: Mapping[int, list[Call]]) -> dict[int, list[Any]]:
        indices = list(calls)
        for index in indices:
            self.instances[index]["turns"].append(calls[index])

        def rebuild(positions: Sequence[int]) -> list[list[Any]]:
            return self._sandbox.rebuild([self.instances[indices[position]] for position in positions])

        try:
            return dict(zip(indices, rebuild(range(len(indices))), strict=True))
        except CallError as failure:
            position = find_row(rebuild, len(indices), failure)
            if position is None:
                raise self._failure(self.spec.sources[0].function, failure, None) from None
            index = indices[position]
            name, _ = calls[index][0]
            raise self._failure(name, failure, index) from None


class NativeBatch(EnvironmentBatch):
    """The user's own environments. They can have side effects, so no call is ever repeated."""

    def __init__(self, spec: Environment, rows: Sequence[RewardRow], episodes: Sequence[NativeEpisode]) -> None:
        super().__init__(spec, rows)
        self.instances = [episode.instance for episode in episodes]
        self._episodes = episodes

    def _run(self, calls: Mapping[int, list[Call]]) -> dict[int, list[Any]]:
        results: dict[int, list[Any]] = {index: [] for index in calls}
        for position in range(max(map(len, calls.values()), default=0)):
            active = {index: self._episodes[index] for index in calls if position < len(calls[index])}
            # Sync functions run in this thread, where they can use signals. Then the async ones run concurrently.
            for index, episode in active.items():
                episode.begin_call(*calls[index][position])
            run_coroutine(_finish_calls(list(active.values())))
            for index, episode in active.items():
                results[index].append(episode.result)
        return results


async def _finish_calls(episodes: Sequence[NativeEpisode]) -> None:
    # After a failure the others must finish too, or they would go on swapping the user's state of `random`.
    for error in await asyncio.gather(*(episode.finish_call() for episode in episodes), return_exceptions=True):
        if error:
            raise error


class NativeEpisode:
    """An instance of the user's environment, with its own state of `random`.

    Attributes:
        result: The result of the last call.
    """

    def __init__(
        self,
        factory: Callable[[], object] | None,
        functions: Mapping[str, Callable[..., Any]],
        row: RewardRow,
        *,
        seed: int,
    ) -> None:
        self._functions = functions
        self._row = row
        self._random_state = random.Random(seed).getstate()
        self._function: Callable[..., Any] = factory or object
        self._is_tool = False
        with self._watch(), self._own_random():
            self.instance = self._function()

    def begin_call(self, name: str, arguments: dict[str, Any]) -> None:
        """Call a method or a plain tool. If it is async, it only runs in `finish_call`."""
        self._function = self._functions.get(name) or getattr(self.instance, name)
        self._is_tool = name not in RESERVED_METHODS
        with self._watch(), self._own_random():
            self.result: Any = self._function(**deepcopy(arguments))

    async def finish_call(self) -> None:
        """Await the result if the function is async, and turn a tool's result into its reply."""
        with self._watch():
            if inspect.iscoroutine(self.result):
                self.result = await self._await_with_own_random(self.result)
            if self._is_tool:
                self.result = _as_reply(self.result)

    @contextmanager
    def _watch(self) -> Iterator[None]:
        """Warn if the block is slow. A tool's exception becomes its reply, and any other raises RewardError."""
        try:
            with warn_when_slow(self._function, [self._row], role=_ROLE):
                yield
        except (Exception, SystemExit) as error:
            if not self._is_tool or isinstance(error, MemoryError | SystemExit):
                failure = explain_exception(self._function, error)
                raise failure.explain(describe_function(self._function, failure.line, role=_ROLE), self._row) from error
            self.result = _as_reply({"error": str(error)})

    @contextmanager
    def _own_random(self) -> Iterator[None]:
        outer_state = random.getstate()
        random.setstate(self._random_state)
        try:
            yield
        finally:
            self._random_state = random.getstate()
            random.setstate(outer_state)

    @types.coroutine
    def _await_with_own_random(self, coroutine: Coroutine[Any, Any, Any]) -> Generator[Any, None, Any]:
        """Await a coroutine. Other episodes run while it waits, so it gets its state back each time that it resumes."""
        error = None
        while True:
            try:
                with self._own_random():
                    awaited = coroutine.throw(error) if error else coroutine.send(None)
            except StopIteration as stop:
                return stop.value
            error = None
            try:
                yield awaited
            except BaseException as thrown:  # noqa: BLE001 - asyncio throws in cancellations and failed futures.
                error = thrown


def _as_reply(result: object) -> object:
    """Return the content of a tool message. The sandbox's driver has the same rule."""
    text = str(result)
    if isinstance(result, list) and len(text) <= MAX_REPLY_CHARS:
        return json.loads(json.dumps(result, default=str))
    return text[:MAX_REPLY_CHARS]
