"""The names of an agent's environment and tools in a spec. `train.rewards.environments` loads the code."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from pydantic import ConfigDict, Field, TypeAdapter, with_config

_Name = Annotated[str, Field(max_length=400)]
_SCHEMAS: Final = TypeAdapter(tuple[dict[str, Any], ...])


@with_config(ConfigDict(extra="forbid", strict=True))
@dataclass(frozen=True, kw_only=True, slots=True)
class Environment:
    """The names of the code that answers a model's turns. The names are only shown, and never imported.

    Attributes:
        factory: The class or function that makes an instance, as `FILE.py:NAME`, or "" if there are only plain tools.
        functions: The plain tools, as `FILE.py:NAME`.
        definitions: The tools' schemas, which each prompt shows. As JSON text, the keys keep their order.
    """

    factory: _Name = ""
    functions: tuple[_Name, ...] = ()
    definitions: str = field(default="[]", repr=False)

    def __post_init__(self) -> None:
        _SCHEMAS.validate_json(self.definitions)

    def __str__(self) -> str:
        """Return the factory and the plain tools as they are written on the command line."""
        return ", ".join(filter(None, (self.factory, *self.functions)))

    @property
    def schemas(self) -> tuple[dict[str, Any], ...]:
        """The JSON schema of each tool, for the chat template."""
        return _SCHEMAS.validate_json(self.definitions)
