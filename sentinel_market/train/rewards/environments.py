"""Loads TRL's `environment_factory` and `tools`, and describes them for the spec and the chat template."""

from __future__ import annotations

import inspect
import json
import logging
import random
import threading
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from sentinel_market.engine.config.environment import Environment
from sentinel_market.engine.config.rewards import Reward
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.rewards.batches import (
    RESERVED_METHODS,
    EnvironmentBatch,
    EpisodeEnvironment,
)
from sentinel_market.train.rewards.concurrency import redirect_random
from sentinel_market.train.rewards.functions import (
    describe_function,
    find_global,
    load_function,
    name_function,
)
from sentinel_market.train.rewards.grading import Grader
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import expand_path

logger = logging.getLogger(__name__)

_MAX_CONCURRENCY: Final = 32
_CHECKED_GROUPS: Final = 8


class TaskCheck:
    """Warns once if the first groups of a run all have one task, or if one of them has several."""

    def __init__(self) -> None:
        self._tasks: dict[int, str] = {}
        self._is_finished = False

    def add_group(self, group: Sequence[EpisodeEnvironment]) -> None:
        """Compare the episodes of one prompt after `reset`."""
        if self._is_finished or len(group) == 1 or group[0].instance is None:
            return
        first, *others = map(_read_task, group)
        self._tasks[group[0].seed] = str(first)
        differing = [name for name in first for other in others if other.get(name) != first[name] and name[0] != "_"]
        self._is_finished = bool(differing) or len(self._tasks) == _CHECKED_GROUPS
        advice = "Draw the task in `reset(self, seed, **columns)`, from `seed` or from the columns."
        if differing:
            logger.warning(
                "The episodes of one group differ in `%s` after reset, so GRPO may compare different tasks. %s "
                "If an attribute is no part of the task, start its name with _.",
                differing[0],
                advice,
            )
        elif self._is_finished and len(set(self._tasks.values())) == 1:
            logger.warning("All groups so far have the same task. Each episode gets a new instance. %s", advice)


def _read_task(episode: EpisodeEnvironment) -> dict[str, str]:
    """Return an episode's prompt and the plain data in its instance's attributes, as JSON by name."""
    task = {}
    for name, value in {**getattr(episode.instance, "__dict__", {}), "prompt": episode.row.prompt}.items():
        with suppress(ValueError, TypeError):
            task[name] = json.dumps(value)
    return task


@dataclass(frozen=True)
class LoadedEnvironment:
    """The user's environment and tools, ready to run.

    Attributes:
        factory: Makes the instance of an episode. It is None if there are only plain tools.
        functions: The plain tools by name.
        graders: The grader of `get_reward`, if the class has that method.
        max_concurrency: The most episodes of a batch that run code at once. With 1, the caller's thread runs all.
    """

    spec: Environment
    factory: Callable[[], object] | None
    functions: Mapping[str, Callable[..., Any]]
    graders: tuple[Grader, ...] = ()
    max_concurrency: int = 1
    task_check: TaskCheck = field(default_factory=TaskCheck)

    @property
    def parameters(self) -> dict[str, Any]:
        """The JSON schema of each tool's arguments, by the tool's name."""
        return {schema["function"]["name"]: schema["function"]["parameters"] for schema in self.spec.schemas}

    def start(self, rows: Sequence[RewardRow], seeds: Sequence[int]) -> EnvironmentBatch:
        """Return a new instance for each row and seed. The caller must `reset` and finally `close` the batch.

        Raises:
            RewardError: The factory has failed.
        """
        limit = threading.Semaphore(self.max_concurrency) if self.max_concurrency > 1 else None
        parameters = self.parameters
        episodes = [
            EpisodeEnvironment(row, seed, functions=self.functions, parameters=parameters, limit=limit)
            for row, seed in zip(rows, seeds, strict=True)
        ]
        return EnvironmentBatch(episodes, self.factory)


def load_environment(entry: object, tools: Sequence[object] = ()) -> LoadedEnvironment | None:
    """Return the environment of a run, or None if it has none. Like TRL, it makes one instance to find the methods.

    Args:
        entry: A class or a function that makes an instance, `FILE.py:NAME`, or None.
        tools: Functions, or `FILE.py:NAME`.

    Raises:
        ConfigError: The code cannot be imported, the instance has no `reset`, or a tool is not documented.
    """
    if entry is None and not tools:
        return None
    redirect_random(vars(random))
    functions: dict[str, Callable[..., Any]] = {}
    schemas = []
    for function in map(_load_callable, tools):
        schemas.append(_describe_tool(function, taken=functions))
        functions[function.__name__] = function
    definitions = list(functions.values())

    factory = None if entry is None else _load_callable(entry)
    graders: tuple[Grader, ...] = ()
    if factory:
        with closing(LoadedEnvironment(Environment(), factory, {}).start([RewardRow()], [0])) as batch:
            instance = batch.episodes[0].instance
        # Listing the members of the instance itself would evaluate its properties.
        methods = dict(inspect.getmembers(type(instance), inspect.isfunction))
        if "reset" not in methods:
            description = describe_function(factory, role="environment")
            raise ConfigError(f"{description} has no reset; add `def reset(self, **columns)`")
        for name in methods:
            if not name.startswith("_") and name not in RESERVED_METHODS:
                schemas.append(_describe_tool(getattr(instance, name), taken=functions))
        if "get_reward" in methods:
            file, _ = name_function(factory)
            graders = (Grader(Reward(kind="python", file=file, function=f"{type(instance).__name__:.80}.get_reward")),)
        definitions.append(type(instance))

    for definition in definitions:  # A script may have run `from random import choice` already.
        redirect_random(find_global(definition)[0])
    spec = Environment(
        factory=":".join(name_function(factory)) if factory else "",
        functions=tuple(":".join(name_function(function)) for function in functions.values()),
        definitions=json.dumps(schemas),
    )
    return LoadedEnvironment(spec, factory, functions, graders, min(map(_read_concurrency, definitions)))


def _read_concurrency(definition: object) -> int:
    limit = getattr(definition, "max_concurrency", _MAX_CONCURRENCY)
    if not isinstance(limit, int) or limit < 1:
        raise ConfigError(f"max_concurrency is {limit!r:.60}; give a whole number of at least 1")
    return limit


def _load_callable(entry: object) -> Callable[..., Any]:
    if callable(entry):
        return entry
    if not isinstance(entry, str) or ":" not in entry:
        raise ConfigError(
            f"{entry!r:.80} is not an environment or a tool; give a class (no instance), a function or FILE.py:NAME"
        )
    file, _, name = entry.rpartition(":")
    return load_function(expand_path(file), name)


def _describe_tool(function: Callable[..., Any], *, taken: Container[str]) -> dict[str, Any]:
    from transformers.utils.chat_template_utils import get_json_schema  # The import takes seconds.

    try:
        schema = get_json_schema(function)
    except Exception as error:  # noqa: BLE001 - It evaluates the user's type hints, which can raise anything.
        raise ConfigError(
            f"{describe_function(function, role='tool')} cannot be shown to the model ({error}); give it type hints "
            "and a docstring with an `Args:` section, or start a method's name with _ if it is not a tool"
        ) from None
    name = schema["function"]["name"]
    if name in taken or name in RESERVED_METHODS:
        raise ConfigError(f"the name of {describe_function(function, role='tool')} is taken; rename it")
    return schema
