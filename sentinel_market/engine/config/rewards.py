"""The description of a reward in a spec, and its syntax on the command line.

Task metrics are described in the same way. `train.rewards` computes the scores.
"""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import dataclass, replace
from typing import Annotated, Any, Final, Literal, get_args

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError, with_config

from sentinel_market.utils.errors import ConfigError

MAX_REWARDS: Final = 8

BuiltinKind = Literal["exact", "number", "math", "contains", "json", "format", "length"]
_Text = Annotated[str, Field(max_length=100)]
_SETTINGS: Final = ("weight", "start", "end", "text", "max_chars")


@with_config(ConfigDict(extra="forbid", strict=True, allow_inf_nan=False))
@dataclass(frozen=True, kw_only=True, slots=True)
class Reward:
    """A built-in rule that scores the final answer of a completion, or a Python function.

    Attributes:
        kind: `python`, or one of the rules in docs/grpo.md#built-in-rewards.
        weight: The factor of its score in the sum of all rewards.
        start: The answer begins after the last occurrence of this marker. A completion without it scores 0.
        end: The answer ends at the next occurrence of this marker. A completion without it scores 0.
        text: For `contains`, the words to find in place of the reference answer.
        max_chars: For `length`, the most characters that get the full score. An answer of twice that length scores
            0.5. With 0 there is no such limit.
        file: For `python`, the function's file. A spec has only its base name.
        function: For `python`, the function's name.
    """

    kind: BuiltinKind | Literal["python"]
    weight: Annotated[float, Field(ge=-1_000_000, le=1_000_000)] = 1.0
    start: _Text = ""
    end: _Text = ""
    text: _Text = ""
    max_chars: Annotated[int, Field(ge=0, le=1_000_000)] = 0
    file: Annotated[str, Field(max_length=1024)] = ""
    function: _Text = ""

    def __post_init__(self) -> None:
        for setting, kind in (("text", "contains"), ("max_chars", "length")):
            if getattr(self, setting) and self.kind != kind:
                raise ValueError(f"only the reward {kind} has {setting}")
        if self.kind == "format" and not (self.start or self.end):
            raise ValueError("it needs a marker, as in 'format start=<answer> end=</answer>'")
        if self.is_python and (self.start or self.end or not self.function):
            raise ValueError("a Python function is written as FILE.py:FUNCTION, and its only setting is weight")

    def __str__(self) -> str:
        """Return the reward as it is written on the command line."""
        words = [_quote(f"{self.file}:{self.function}") if self.is_python else self.kind]
        if self.weight != 1:
            words.append(f"weight={self.weight}".removesuffix(".0"))
        for name in _SETTINGS:
            value = getattr(self, name)
            if value and name != "weight":
                words.append(f"{name}={_quote(str(value))}")
        return " ".join(words)

    @property
    def name(self) -> str:
        """The name of the function, or the built-in kind."""
        return self.function if self.is_python else self.kind

    @property
    def is_python(self) -> bool:
        """Whether it is a Python function."""
        return self.kind == "python"

    @property
    def is_get_reward(self) -> bool:
        """Whether it is the method `get_reward` of the run's environment."""
        return self.function.endswith(".get_reward")

    @property
    def needs_reference(self) -> bool:
        """Whether it is a built-in rule whose score depends on a reference answer."""
        return self.kind in ("exact", "number", "math", "contains", "json") and not self.text


_REWARD: Final = TypeAdapter(Reward)


def as_reward(entry: object) -> Reward:
    """Return the reward of one entry of the options `rewards` and `metrics`. It reads no file, and runs no code.

    Args:
        entry: A text for `parse_reward`, a function, a pair of either and its weight, or a `Reward`.

    Raises:
        ConfigError: The entry is not valid.
    """
    match entry:
        case Reward():
            return entry
        case str():
            return parse_reward(entry)
        case (inner, int() | float() as weight) if isinstance(inner, str) or callable(inner):
            # The weight goes through the parser, which checks its range.
            return replace(as_reward(inner), weight=parse_reward(f"exact weight={weight}").weight)
        case _ if callable(entry):
            function = getattr(entry, "func", entry)  # This unwraps a `functools.partial`.
            name = getattr(function, "__name__", type(entry).__name__)
            return Reward(kind="python", function=name[:100])
    raise ConfigError(
        f"the reward {entry!r:.80} is not valid; give a name, a function, or a pair of a function and its weight"
    )


def parse_reward(text: str) -> Reward:
    """Parse a built-in kind or `FILE.py:FUNCTION`, followed by settings, as in `number start=#### weight=3`.

    A value with spaces needs quotes. A backslash is an ordinary character.

    Raises:
        ConfigError: The text is not a valid reward.
    """
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace_split = True
    lexer.commenters = lexer.escape = ""
    try:
        head, *words = list(lexer) or [""]
        values: dict[str, Any] = _parse_head(head)
        values.update(_parse_setting(word) for word in words)
        return _REWARD.validate_json(json.dumps(values))
    except ValidationError as error:
        first = error.errors()[0]
        problem = first["msg"].removeprefix("Value error, ")
        if first["loc"]:
            problem = f"{first['loc'][0]} {problem}"
        problem = problem.replace(" Input should ", " must ")
    except ValueError as error:
        problem = str(error).lower() if "quotation" in str(error) else str(error)
    raise ConfigError(f"the reward {text!r:.200} is not valid: {problem}")


def _parse_head(word: str) -> dict[str, str]:
    if word in get_args(BuiltinKind):
        return {"kind": word}
    file, _, function = word.rpartition(":")
    if not (file and function):
        raise ValueError(f"write FILE.py:FUNCTION, or one of {', '.join(get_args(BuiltinKind))}")
    return {"kind": "python", "file": file, "function": function}


def _parse_setting(word: str) -> tuple[str, Any]:
    name, equals, value = word.partition("=")
    if not equals or name not in _SETTINGS:
        raise ValueError(f"write {word!r:.60} as NAME=VALUE, with one of the names {', '.join(_SETTINGS)}")
    convert = {"weight": float, "max_chars": int}.get(name, str)
    try:
        return name, convert(value)
    except ValueError:
        return name, value  # pydantic refuses the text later, with a message that names the expected type.


def _quote(text: str) -> str:
    return shlex.quote(text) if re.search(r"""[\s'"]""", text) else text


@dataclass(frozen=True)
class TrainerState:
    """The progress of a run, with the names of `transformers.TrainerState`.

    Attributes:
        global_step: The number of finished steps.
        max_steps: The number of steps of the whole run.
    """

    global_step: int = 0
    max_steps: int = 1


FIRST_STEP = TrainerState()
"""The state that a reward gets where there is no run, as in a quote's trial."""
