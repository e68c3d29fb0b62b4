"""The description of an agent's environment and tools in a spec. `train.rewards.environments` runs them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from pydantic import ConfigDict, Field, TypeAdapter, with_config

from sentinel_market.train.config.rewards import MAX_SOURCE_BYTES, Source

_Name = Annotated[str, Field(max_length=100)]
_Names = Annotated[tuple[_Name, ...], Field(max_length=128)]
_JSON_OBJECT: Final = TypeAdapter(dict[str, Any])


@with_config(ConfigDict(extra="forbid", strict=True))
@dataclass(frozen=True, kw_only=True, slots=True)
class Tool:
    """A function that the model can call.

    Attributes:
        parameters: The names of its arguments.
        required: The names of the arguments without a default.
        definition: Its JSON schema. It is kept as text, because a chat template shows the keys in their order.
        source: Its code, or None if it is a method of the environment.
    """

    name: _Name
    parameters: _Names = ()
    required: _Names = ()
    definition: Annotated[str, Field(max_length=MAX_SOURCE_BYTES)] = field(default="{}", repr=False)
    source: Source | None = None

    def __post_init__(self) -> None:
        _JSON_OBJECT.validate_json(self.definition)


@with_config(ConfigDict(extra="forbid", strict=True))
@dataclass(frozen=True, kw_only=True, slots=True)
class Environment:
    """The code that answers a model's tool calls.

    Attributes:
        factory: The class or function that makes an instance for each episode, or None if there are only plain tools.
        tools: The plain tools, and then the public methods of an instance.
    """

    factory: Source | None = None
    tools: Annotated[tuple[Tool, ...], Field(max_length=128)] = ()

    def __post_init__(self) -> None:
        if not self.sources:
            raise ValueError("an environment needs a factory or a plain tool")

    def __str__(self) -> str:
        """Return the factory and the plain tools as they are written on the command line."""
        return ", ".join(f"{source.file}:{source.function}" for source in self.sources)

    @property
    def schemas(self) -> tuple[dict[str, Any], ...]:
        """The JSON schema of each tool, for the chat template."""
        return tuple(_JSON_OBJECT.validate_json(tool.definition) for tool in self.tools)

    @property
    def sources(self) -> list[Source]:
        """The code of the factory, and then that of each plain tool."""
        sources = [self.factory, *(tool.source for tool in self.tools)]
        return [source for source in sources if source]
