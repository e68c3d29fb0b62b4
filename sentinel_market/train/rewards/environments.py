"""Loads TRL's `environment_factory` and `tools`, and describes them for the spec and the chat template."""

from __future__ import annotations

import inspect
import json
import random
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, Final

from sentinel_market.engine.config.environment import Environment
from sentinel_market.engine.config.rewards import Reward
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.rewards.batches import RESERVED_METHODS, EnvironmentBatch, EpisodeEnvironment
from sentinel_market.train.rewards.concurrency import BatchScheduler, Concurrency, WaitMeter, redirect_random
from sentinel_market.train.rewards.functions import (
    describe_function,
    find_global,
    load_function,
    name_function,
)
from sentinel_market.train.rewards.grading import Grader
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import expand_path

_ASYNC_CONCURRENCY: Final = 32


@dataclass(frozen=True)
class LoadedEnvironment:
    """The user's environment and tools, ready to run.

    Attributes:
        factory: Makes the instance of an episode. It is None if there are only plain tools.
        functions: The plain tools by name.
        graders: The grader of `get_reward`, if the class has that method.
    """

    spec: Environment
    factory: Callable[[], object] | None
    functions: Mapping[str, Callable[..., Any]]
    graders: tuple[Grader, ...] = ()
    concurrency: Concurrency = field(default_factory=Concurrency)
    wait_meter: WaitMeter = field(default_factory=WaitMeter)

    @property
    def parameters(self) -> dict[str, Any]:
        """The JSON schema of each tool's arguments, by the tool's name."""
        return {schema["function"]["name"]: schema["function"]["parameters"] for schema in self.spec.schemas}

    def start(self, rows: Sequence[RewardRow], seeds: Sequence[int]) -> EnvironmentBatch:
        """Return a new instance for each row and seed. The caller must `reset` and finally `close` the batch.

        Raises:
            RewardError: The factory has failed.
        """
        scheduler = BatchScheduler(self.concurrency, self.wait_meter)
        parameters = self.parameters
        episodes = [
            EpisodeEnvironment(row, seed, functions=self.functions, parameters=parameters, scheduler=scheduler)
            for row, seed in zip(rows, seeds, strict=True)
        ]
        return EnvironmentBatch(episodes, self.factory, scheduler)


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
    definitions: list[Any] = list(functions.values())
    is_async = any(map(_is_async, functions.values()))

    factory = None if entry is None else _load_callable(entry)
    graders: tuple[Grader, ...] = ()
    if factory:
        instance = _make_instance(factory)
        # Listing the members of the instance itself would evaluate its properties.
        methods = dict(inspect.getmembers(type(instance), _is_method))
        is_async = is_async or any(map(_is_async, methods.values()))
        if "reset" not in methods:
            description = describe_function(factory, role="environment")
            raise ConfigError(f"{description} has no reset; add `def reset(self, **columns)`")
        for name in methods:
            if not name.startswith("_") and name not in RESERVED_METHODS:
                schemas.append(_describe_tool(getattr(instance, name), taken=functions))
        if hasattr(instance, "get_reward"):
            file, _ = name_function(factory)
            reward = Reward(kind="python", file=file, function=f"{type(instance).__name__:.80}.get_reward")
            graders = (Grader(reward),)
        definitions.append(instance)

    for definition in definitions:  # A script may have run `from random import choice` already.
        namespace, _ = find_global(definition)
        redirect_random(namespace)
    spec = Environment(
        factory=":".join(name_function(factory)) if factory else "",
        functions=tuple(":".join(name_function(function)) for function in functions.values()),
        definitions=json.dumps(schemas),
    )
    concurrency = _choose_concurrency(definitions, is_async=is_async)
    return LoadedEnvironment(spec, factory, functions, graders=graders, concurrency=concurrency)


def _make_instance(factory: Callable[[], object]) -> Any:
    """Create an instance and close it, so that its methods can be inspected. Raises RewardError."""
    # A batch of one dummy episode gives the factory the same retries and error messages as in training.
    environment = LoadedEnvironment(spec=Environment(), factory=factory, functions={})
    with closing(environment.start(rows=[RewardRow()], seeds=[0])) as batch:
        return batch.episodes[0].instance


def _is_method(member: Any) -> bool:
    """Return whether a member of a class is a function, possibly under a decorator such as `functools.cache`."""
    if inspect.ismethod(member) or not callable(member):  # A class method is not a tool.
        return False
    return inspect.isfunction(member) or inspect.isfunction(inspect.unwrap(member))


def _is_async(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(inspect.unwrap(function))


def _choose_concurrency(definitions: Sequence[object], *, is_async: bool) -> Concurrency:
    """Return the lowest `max_concurrency` that the instance or a tool sets, or else the default."""
    limits = []
    for definition in definitions:
        limit = getattr(definition, "max_concurrency", None)
        if limit is None:
            continue
        if not isinstance(limit, int) or limit < 1:
            raise ConfigError(f"max_concurrency is {limit!r:.60}; give a whole number of at least 1")
        limits.append(limit)
    if limits:
        return Concurrency(min(limits), uses_threads=min(limits) > 1)
    return Concurrency(_ASYNC_CONCURRENCY if is_async else 1)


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
