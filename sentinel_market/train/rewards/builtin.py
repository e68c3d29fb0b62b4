"""The built-in rewards, which score the final answer of a completion from 0 to 1.

Each comparison runs in time linear in the length of the texts, because a worker can send any text.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Final

from sentinel_market.engine.config.rewards import Reward
from sentinel_market.train.rewards.answers import split_reasoning
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.train.rewards.latex import are_equivalent, inside_braces, unbox

MAX_JSON_CONTAINERS: Final = 256
"""JSON with more opening brackets counts as invalid. This keeps the parser far from Python's recursion limit."""

# The groups are the minus sign, the digits with any commas and decimals, and a denominator such as "/3".
_NUMBER: Final = re.compile(r"((?<![\w)])-\\?\$?)?((?:\d+(?:,\d{3}(?!\d))*)(?:\.\d+)?|\.\d+)(/\d+)?", re.ASCII)
_LATEX_FRACTION: Final = re.compile(r"(?<!\d)\\[dt]?frac\{(\d+)\}\{(\d+)\}", re.ASCII)
# A number is part of a larger expression if `_BEFORE_OPERAND` matches before it, or `_AFTER_OPERAND` after it.
_BEFORE_OPERAND: Final = re.compile(
    r"((\d ?[-x]|[\d)] ?[+*/\u00d7÷]) ?\$?|\d([eE][-+]?|\*\*)|\b[a-z]( [-+*/] |[+/])"
    r"|(\^|√|\}\{|\\(sqrt|[dt]?frac|times|cdot|div)) ?[{(]?)\Z",
    re.ASCII,
)
# `_BEFORE_OPERAND` is searched in this many characters before a number.
_OPERATOR_CHARACTERS: Final = 8
_AFTER_OPERAND: Final = re.compile(r" ?(\\pi|π|\}\{|[²³]|(hundred|thousand|[mb]illion)\b)", re.ASCII)
# This matches a word, a number or a symbol. The Unicode range covers scripts with spaces, from accented Latin to Indic.
_WORD: Final = re.compile(r"(?:(?<!\w)-(?=\d))?(?:[\w\u00c0-\u0dff]|(?<=\d)[.,/](?=\d))+|\S", re.ASCII)
_PROSE: Final = re.compile(r"[^{]*?[a-z]{2} [a-z]{2,20} [a-z]{2}")
"""This matches three words in a row. They must come before the first brace, so a unit in `\\text{}` does not match."""


def score_builtin(reward: Reward, completion: Completion, references: Sequence[str]) -> float:
    """Return the best score against any of the reference answers. An empty answer scores 0. It never raises."""
    answer = _find_answer(reward, completion.answer)
    if not answer or (reward.kind == "length" and not completion.finished):
        return 0.0
    if 0 < reward.max_chars < len(answer):  # A `max_chars` of 0 means no limit.
        return reward.max_chars / len(answer)
    compare = _COMPARISONS.get(reward.kind)
    if compare is None:
        return 1.0
    best = 0.0
    for reference in references or [""]:  # A reward with its own `text` needs no reference.
        problem = check_reference(reward, reference)
        if not problem:
            best = max(best, compare(answer, _expected(reward, reference)))
    return float(best)


def check_reference(reward: Reward, reference: str) -> str:
    """Return the problem with a reference answer, or "" if the reward can read it."""
    if not reward.needs_reference:
        return ""
    expected = _expected(reward, reference)
    if not expected:
        return "it is empty"
    if reward.kind == "number":
        # With several numbers, as in "(2, 3)", the last one is probably not the answer.
        last_line = _plain_numbers(expected).rpartition("\n")[2]
        num_numbers = len(_NUMBER.findall(last_line))
        if num_numbers == 0:
            return "its last line has no number"
        if num_numbers > 1:
            return "its last line has several numbers"
        if _last_number(expected) is None:
            return "it is an expression, which needs the reward math"
    if reward.kind == "math":
        math_answer = _math_answer(expected)
        if not math_answer.strip():
            return r"its last \boxed{} is empty or not closed"
        if math_answer == expected and _PROSE.match(expected):
            return r"it is a text without \boxed{}"
    if reward.kind == "json" and not _read_fields(expected):
        return "it is not a JSON object or array"
    return ""


def shortest_completion(reward: Reward, reference: str) -> str:
    """Return a near-minimal completion with the full score, given a valid reference answer."""
    answer = _expected(reward, reference) if reward.kind in _COMPARISONS else "a"
    if reward.kind == "number":
        answer = "".join(_NUMBER.findall(_plain_numbers(answer))[-1])
    elif reward.kind == "math":
        answer = _math_answer(answer)
    elif reward.kind == "json":
        answer = re.sub(r"\n\s*", "", _unfence(answer))
    return reward.start + answer + reward.end


def _find_answer(reward: Reward, text: str) -> str:
    """Return the text between the markers without the spaces around it, or "" if a marker is missing."""
    if reward.start:
        _, marker, text = text.rpartition(reward.start)
        if not marker:
            return ""
    if reward.start.endswith("{") and reward.end == "}":
        text = inside_braces(text)
    elif reward.end:
        text, marker, _ = text.partition(reward.end)
        if not marker:
            return ""
    return text.strip()


def _expected(reward: Reward, reference: str) -> str:
    """Return the expected answer. A reference may have reasoning and the markers, or be the bare answer."""
    answer = split_reasoning(reference).answer
    return reward.text or _find_answer(reward, answer) or answer.strip()


def _plain_numbers(text: str) -> str:
    """Return the last box, or else the whole text, with its fractions and minus signs in plain ASCII."""
    text = re.sub("[\u2212\u2013]", "-", unbox(text))
    text = re.sub(r"(?<=[0-9])(\{,\}|,\\!|\\,)", ",", text)  # These are LaTeX's thousands separators.
    text = _LATEX_FRACTION.sub(r"\1/\2", text)
    return re.sub("(?<=[0-9]) (?=[0-9]+/[0-9])", "+", text)  # "1 1/2" is a sum.


def _last_number(text: str) -> tuple[Decimal, str] | None:
    """Return the exact value of the last number and its denominator, or None if it is only part of an expression."""
    text = _plain_numbers(text)
    numbers = list(_NUMBER.finditer(text))
    if not numbers:
        return None
    last = numbers[-1]
    before = text[: last.start()]
    if _BEFORE_OPERAND.search(before[-_OPERATOR_CHARACTERS:]) or _AFTER_OPERAND.match(text, last.end()):
        return None
    sign, digits, denominator = last.groups("")
    return Decimal(sign[:1] + digits.replace(",", "")), denominator


def _has_number(answer: str, expected: str) -> bool:
    return _last_number(answer) == _last_number(expected)


def _math_answer(text: str) -> str:
    """Return the last box, or else what follows the `####` of GSM8K, or else the whole text."""
    return unbox(text).rpartition("####")[2]


def _is_same_math(answer: str, expected: str) -> bool:
    return are_equivalent(_math_answer(answer), _math_answer(expected))


def _has_words(answer: str, expected: str) -> bool:
    """Compare whole words and numbers, so that neither "12" nor "1.5" contains "1"."""
    words = " ".join(_WORD.findall(answer.lower()))
    expected_words = " ".join(_WORD.findall(expected.lower()))
    return f" {expected_words} " in f" {words} "


def _share_of_equal_fields(answer: str, expected: str) -> float:
    """Count the fields of both sides, so that an invented field costs as much as a missing one."""
    given = _read_fields(answer)
    wanted = _read_fields(expected)
    num_equal = sum(path in given and given[path] == value for path, value in wanted.items())
    return num_equal / len(given | wanted)


def _unfence(text: str) -> str:
    """Return the content of the last fenced code block, or else the whole text."""
    parts = text.rsplit("```", 2)
    is_fenced = len(parts) == 3 and not text.startswith(("{", "["))
    return parts[1].removeprefix("json").strip() if is_fenced else text


def _read_fields(text: str) -> dict[tuple[str, ...], object]:
    """Return the values of a JSON object by their paths, or nothing if the text is invalid. An array is one value."""

    def read_number(digits: str) -> tuple[Decimal]:
        return (Decimal(digits),)  # The tuple keeps the number 1 from comparing equal to `true`.

    text = _unfence(text)
    if not text.startswith(("{", "[")) or text.count("{") + text.count("[") > MAX_JSON_CONTAINERS:
        return {}
    try:  # `int` refuses NaN and Infinity.
        value = json.loads(text, parse_int=read_number, parse_float=read_number, parse_constant=int)
        return dict(_flatten(value))
    except (ValueError, ArithmeticError):
        return {}


def _flatten(value: object, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], object]]:
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from _flatten(item, (*path, key))
    else:
        yield path, value


_COMPARISONS: Final[Mapping[str, Callable[[str, str], float]]] = {
    "exact": str.__eq__,
    "number": _has_number,
    "math": _is_same_math,
    "contains": _has_words,
    "json": _share_of_equal_fields,
}
"""The score of an answer, given the expected one. A kind that is absent here gives 1 to any answer."""
