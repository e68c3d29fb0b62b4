"""Loads TRL's `environment_factory` and `tools`, and describes them for the spec and the chat template."""

from __future__ import annotations

import inspect
import json
import weakref
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from sentinel_market.train.config.environment import Environment, Tool
from sentinel_market.train.config.rewards import Reward, Source
from sentinel_market.train.rewards.batches import (
    RESERVED_METHODS,
    EnvironmentBatch,
    NativeBatch,
    NativeEpisode,
    SandboxedBatch,
)
from sentinel_market.train.rewards.calls import CallError
from sentinel_market.train.rewards.functions import describe_function, load_function, read_source
from sentinel_market.train.rewards.grading import Grader
from sentinel_market.train.rewards.inputs import RewardRow
from sentinel_market.train.rewards.sandbox import Sandbox
from sentinel_market.utils.errors import ConfigError, JobUnavailableError
from sentinel_market.utils.files import expand_path


@dataclass(frozen=True)
class LoadedEnvironment:
    """An environment, and the way in which this process runs it.

    Attributes:
        factory: The user's own factory.
        functions: The user's own plain tools by name. With None, the spec's source is untrusted, and runs in the
            sandbox.
        graders: The grader of `get_reward`, which a new run adds to its rewards. An earlier run's rewards have it.
        idle: The instances that no batch is using, or None if each episode gets a new one.
    """

    spec: Environment
    factory: Callable[[], object] | None = None
    functions: Mapping[str, Callable[..., Any]] | None = None
    graders: tuple[Grader, ...] = ()
    idle: list[object] | None = None

    def start(self, rows: Sequence[RewardRow], seeds: Sequence[int]) -> EnvironmentBatch:
        """Return one episode for each row, with its seed for `random`. Call `reset` on them first.

        Raises:
            RewardError: The factory has failed.
        """
        if self.functions is None:  # The source is untrusted. An own class without plain tools has {} here.
            return SandboxedBatch(self.spec, rows, seeds)
        factory = self.factory
        if self.idle is not None:
            while len(self.idle) < len(rows):
                self.idle.append(_make_instance(self.factory, seed=len(self.idle)))
            factory = self.idle.pop
        pairs = zip(rows, seeds, strict=True)
        episodes = [NativeEpisode(factory, self.functions, row, seed=seed) for row, seed in pairs]
        batch = NativeBatch(self.spec, rows, episodes)
        if self.idle is not None:
            # Rewards read the instances after the last turn, so they become idle only when the batch is freed.
            weakref.finalize(batch, self.idle.extend, batch.instances)
        return batch


def load_environment(entry: object, tools: Sequence[object] = ()) -> LoadedEnvironment | None:
    """Return the environment of a run, or None if it has none. Like TRL, it makes one instance to find the methods.

    Args:
        entry: A class or a function that makes an instance, `FILE.py:NAME`, or None. An `Environment` comes from an
            earlier run's spec, so its source stays in the sandbox, and it has its tools already.
        tools: Functions, or `FILE.py:NAME`.

    Raises:
        ConfigError: The code cannot be imported, the instance has no `reset`, or a tool is not documented.
    """
    if isinstance(entry, Environment):
        return LoadedEnvironment(entry)
    functions: dict[str, Callable[..., Any]] = {}
    described = []
    for function in map(_load_callable, tools):
        tool = _describe_tool(function, read_source(function), taken=functions)
        functions[tool.name] = function
        described.append(tool)
    if entry is None:
        return LoadedEnvironment(Environment(tools=tuple(described)), functions=functions) if tools else None

    factory = _load_callable(entry)
    source = read_source(factory)
    instance = _make_instance(factory, seed=0)
    # Listing the members of the instance itself would evaluate its properties.
    methods = dict(inspect.getmembers(type(instance), inspect.isfunction))
    if "reset" not in methods:
        raise ConfigError(f"{source.describe(role='environment')} has no reset; add `def reset(self, **columns)`")
    for name in methods:
        if not name.startswith("_") and name not in RESERVED_METHODS:
            described.append(_describe_tool(getattr(instance, name), None, taken=functions))
    reward = Reward(kind="python", file=source.file, function=f"{type(instance).__name__:.80}.get_reward")
    graders = (Grader(reward),) if "get_reward" in methods else ()
    spec = Environment(factory=source, tools=tuple(described))
    # TRL reuses instances, so its environments open connections that they never close. Code that can run on a network
    # has none, and needs new instances to match the sandbox.
    idle = None if _starts_in_sandbox(spec) else [instance]
    return LoadedEnvironment(spec, factory, functions, graders=graders, idle=idle)


def _make_instance(factory: Callable[[], object] | None, *, seed: int) -> object:
    return NativeEpisode(factory, {}, RewardRow(), seed=seed).instance


def _starts_in_sandbox(spec: Environment) -> bool:
    try:
        Sandbox(spec.sources[0], 1, spec).rebuild([{"seed": 0, "turns": [[]]}])
    except (CallError, JobUnavailableError):
        return False
    return True


def _load_callable(entry: object) -> Callable[..., Any]:
    if callable(entry):
        return entry
    if not isinstance(entry, str) or ":" not in entry:
        raise ConfigError(
            f"{entry!r:.80} is not an environment or a tool; give a class (no instance), a function or FILE.py:NAME"
        )
    file, _, name = entry.rpartition(":")
    return load_function(expand_path(file), name)


def _describe_tool(function: Callable[..., Any], source: Source | None, *, taken: Container[str]) -> Tool:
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
    parameters = schema["function"]["parameters"]
    return Tool(
        name=name,
        parameters=tuple(parameters["properties"]),
        required=tuple(parameters.get("required", ())),
        definition=json.dumps(schema),
        source=source,
    )
