"""Graders, which score a completion against a reference answer: the rewards of GRPO, and task metrics.

A grader is data in the spec, never code. A step must replay bit for bit on another machine, so a score is an integer
that is the same everywhere. Only ASCII counts as a digit, a space or a capital, because Python's Unicode tables change
with its version. Each grader runs in time linear in the length of the texts.
"""

from __future__ import annotations

import json
import re
import shlex
import string
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from decimal import Decimal
from typing import Annotated, Any, Final, Literal

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError, with_config

from sentinel_market.utils.errors import ConfigError

MAX_REFERENCE_BYTES: Final = 4096
"""The longest reference answer of a prompt, in UTF-8."""
MAX_TOKEN_BYTES: Final = 256
"""The longest text of one token, in a run that samples."""
MEAN_TOKEN_BYTES: Final = 32
"""The bound on the mean length of those texts. Graders see this many characters for each of `max_tokens`."""

MAX_REWARD: Final = 1_000_000
"""The best score, which users see as 1. The worst is 0."""
MAX_GRADERS: Final = 8
MAX_JSON_CONTAINERS: Final = 256
"""The most opening brackets in valid JSON. It keeps the parser far from Python's recursion limit."""

_NUMBER = re.compile(r"((?<![\w)])-)?((?:\d+(?:,\d{3}(?!\d))*)(?:\.\d+)?|\.\d+)(/\d+)?", re.ASCII)
_WORD = re.compile(r"\w+|\S", re.ASCII)
_LOWER_CASE = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)
_Text = Annotated[str, Field(max_length=100)]


@with_config(ConfigDict(extra="forbid", strict=True))
@dataclass(frozen=True, kw_only=True, slots=True)
class Grader:
    """One rule that scores the *answer* in a completion. Without markers, the answer is the whole completion.

    Attributes:
        kind: `exact` wants the reference answer, apart from the spaces around it. `number` wants its number as the
            last one. `contains` wants its words, in any case. `json` wants a JSON object. `format` wants any answer
            between the markers. `length` wants a completion that ends before it is cut off.
        weight: Its share in the weighted mean of several graders.
        start: The answer begins after the last occurrence of this marker. A completion without it scores 0.
        end: The answer ends at the next occurrence of this marker. A completion without it scores 0.
        text: For `contains`, the words to find in place of the reference answer.
        keys: For `json`, the keys that the object must have.
        max_chars: For `length`, the most characters with the full score. Twice as many score a half. With
            0 there is no such limit.
    """

    kind: Literal["exact", "number", "contains", "json", "format", "length"]
    weight: Annotated[int, Field(ge=1, le=1000)] = 1
    start: _Text = ""
    end: _Text = ""
    text: _Text = ""
    keys: Annotated[tuple[_Text, ...], Field(max_length=32)] = ()
    max_chars: Annotated[int, Field(ge=0, le=1_000_000)] = 0

    def __post_init__(self) -> None:
        for setting, kind in (("text", "contains"), ("keys", "json"), ("max_chars", "length")):
            if getattr(self, setting) and self.kind != kind:
                raise ValueError(f"only the grader {kind} has {setting}")
        if self.kind == "format" and not (self.start or self.end):
            raise ValueError("it needs a marker, as in 'format start=<answer> end=</answer>'")

    def __str__(self) -> str:
        """Return the text from which `parse_grader` makes this grader."""
        words: list[str] = [self.kind]
        for setting in fields(self)[1:]:
            value = getattr(self, setting.name)
            if value != setting.default:
                text = ",".join(value) if isinstance(value, tuple) else str(value)
                words.append(f"{setting.name}={shlex.quote(text) if re.search(_NEEDS_QUOTES, text) else text}")
        return " ".join(words)

    @property
    def needs_reference(self) -> bool:
        """Whether the score depends on a reference answer."""
        return self.kind in ("exact", "number", "contains") and not self.text

    def score(self, completion: str, reference: str, *, finished: bool = True) -> int:
        """Return a score from 0 to `MAX_REWARD`. An empty answer scores 0. It never raises."""
        answer = self._find_answer(completion)
        if not answer or (self.kind == "length" and not finished):
            return 0
        if 0 < self.max_chars < len(answer):
            return MAX_REWARD * self.max_chars // len(answer)
        check = _CHECKS.get(self.kind)
        return MAX_REWARD if check is None or check(self, answer, self._expected(reference)) else 0

    def check_reference(self, reference: str) -> str:
        """Return the problem with a reference answer, or "" if this grader can read it."""
        if not self.needs_reference:
            return ""
        expected = self._expected(reference)
        if not expected:
            return "it is empty"
        if self.kind == "number":
            # With several numbers, as in \frac{1}{2}, the last one is probably not the answer.
            num_numbers = len(_NUMBER.findall(expected.rpartition("\n")[2]))
            if num_numbers != 1:
                return f"its last line has {'several numbers' if num_numbers else 'no number'}"
        return ""

    def shortest_completion(self, reference: str) -> str:
        """Return a near-minimal completion with the full score, given a valid reference answer."""
        answer = "a"
        if self.kind == "json":
            answer = json.dumps(dict.fromkeys(self.keys, 0), ensure_ascii=False, separators=(",", ":"))
        elif self.kind == "number":
            answer = "".join(_NUMBER.findall(self._expected(reference))[-1])
        elif self.kind in ("exact", "contains"):
            answer = self._expected(reference)
        return self.start + answer + self.end

    def _find_answer(self, text: str) -> str:
        """Return the text between the markers without the spaces around it, or "" if a marker is missing."""
        if self.start:
            _, marker, text = text.rpartition(self.start)
            if not marker:
                return ""
        if self.end:
            text, marker, _ = text.partition(self.end)
            if not marker:
                return ""
        return text.strip(string.whitespace)

    def _expected(self, reference: str) -> str:
        """Return the expected answer. A reference may contain the markers, or be the bare answer."""
        return self.text or self._find_answer(reference) or reference.strip(string.whitespace)


_GRADER = TypeAdapter(Grader)
_NEEDS_QUOTES = r"""[\s'"]"""


def grade(graders: Sequence[Grader], completion: str, reference: str, *, finished: bool = True) -> int:
    """Return the weighted mean of the scores of one or more graders, rounded down: from 0 to `MAX_REWARD`.

    `finished` says that the model ended the completion itself, before the limit on its tokens.
    """
    total = sum(grader.weight * grader.score(completion, reference, finished=finished) for grader in graders)
    return total // sum(grader.weight for grader in graders)


def cut_for_grading(completion: str, max_tokens: int) -> str:
    """Truncate a completion before grading, so that a vocabulary of long tokens cannot make grading slow."""
    return completion[: MEAN_TOKEN_BYTES * max_tokens]


def parse_grader(text: str) -> Grader:
    """Parse a grader: its kind, then its settings, as in `number start=#### weight=3`.

    A value with spaces needs quotes. A backslash is an ordinary character, and commas separate `keys`.

    Raises:
        ConfigError: The text is not a valid grader.
    """
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace_split = True
    lexer.commenters = lexer.escape = ""
    try:
        kind, *words = list(lexer) or [""]
        return _GRADER.validate_json(json.dumps({**dict(map(_parse_setting, words)), "kind": kind}))
    except ValidationError as error:
        first = error.errors()[0]
        problem = " ".join([*map(str, first["loc"][:1]), first["msg"].removeprefix("Value error, ")])
        problem = problem.replace(" Input should ", " must ")
    except ValueError as error:
        problem = str(error).lower() if "quotation" in str(error) else str(error)
    raise ConfigError(f"the grader {text!r:.200} is not valid: {problem}")


def _parse_setting(word: str) -> tuple[str, Any]:
    name, equals, value = word.partition("=")
    names = [setting.name for setting in fields(Grader)[1:]]
    if not equals or name not in names:
        raise ValueError(f"write {word!r:.60} as NAME=VALUE, with one of the names {', '.join(names)}")
    if name == "keys":
        return name, value.split(",")
    return name, int(value) if name in ("weight", "max_chars") and value.isdecimal() else value


def _last_number(text: str) -> tuple[Decimal, str] | None:
    """Return the exact value of the last number, and its denominator. So 1,000.0 equals 1000, but 1/2 is not 0.5."""
    numbers = _NUMBER.findall(text)
    if not numbers:
        return None
    sign, digits, denominator = numbers[-1]
    return Decimal(sign + digits.replace(",", "")), denominator


def _has_number(_grader: Grader, answer: str, expected: str) -> bool:
    number = _last_number(expected)
    return number is not None and _last_number(answer) == number


def _has_words(_grader: Grader, answer: str, expected: str) -> bool:
    """Compare whole words, so that "12" does not contain "1"."""
    words, expected_words = (" ".join(_WORD.findall(text.translate(_LOWER_CASE))) for text in (answer, expected))
    return f" {expected_words} " in f" {words} "


def _is_json_object(grader: Grader, answer: str, _expected: str) -> bool:
    if answer.count("{") + answer.count("[") > MAX_JSON_CONTAINERS:
        return False
    try:
        # Numbers stay text, because a setting of Python limits their digits. `int` refuses NaN and Infinity.
        value = json.loads(answer, parse_int=str, parse_float=str, parse_constant=int)
    except ValueError:
        return False
    return isinstance(value, dict) and all(key in value for key in grader.keys)


_CHECKS: Final[Mapping[str, Callable[[Grader, str, str], bool]]] = {
    "exact": lambda _grader, answer, expected: answer == expected,
    "number": _has_number,
    "contains": _has_words,
    "json": _is_json_object,
}
