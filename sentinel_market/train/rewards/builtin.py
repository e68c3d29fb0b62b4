"""The built-in rewards, which score the final answer of a completion from 0 to 1.

A score is the same on every machine. Only ASCII counts as a digit, a space or a capital, because Python's Unicode
tables change with its version. Each reward runs in time linear in the length of the texts.
"""

from __future__ import annotations

import json
import re
import string
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from typing import Final

from sentinel_market.train.config.rewards import Reward
from sentinel_market.train.rewards.inputs import Completion

MAX_JSON_CONTAINERS: Final = 256
"""The most opening brackets in valid JSON. It keeps the parser far from Python's recursion limit."""

_NUMBER = re.compile(r"((?<![\w)])-)?((?:\d+(?:,\d{3}(?!\d))*)(?:\.\d+)?|\.\d+)(/\d+)?", re.ASCII)
_WORD = re.compile(r"\w+|\S", re.ASCII)
_LOWER_CASE = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)


def score_builtin(reward: Reward, completion: Completion, references: Sequence[str]) -> float:
    """Return the best score against any of the reference answers. An empty answer scores 0. It never raises."""
    answer = _find_answer(reward, completion.answer)
    if not answer or (reward.kind == "length" and not completion.finished):
        return 0.0
    if 0 < reward.max_chars < len(answer):
        return reward.max_chars / len(answer)
    check = _CHECKS.get(reward.kind)
    return float(check is None or any(check(reward, answer, _expected(reward, text)) for text in references or [""]))


def check_reference(reward: Reward, reference: str) -> str:
    """Return the problem with a reference answer, or "" if the reward can read it."""
    if not reward.needs_reference:
        return ""
    expected = _expected(reward, reference)
    if not expected:
        return "it is empty"
    if reward.kind == "number":
        # With several numbers, as in \frac{1}{2}, the last one is probably not the answer.
        num_numbers = len(_NUMBER.findall(expected.rpartition("\n")[2]))
        if num_numbers != 1:
            return f"its last line has {'several numbers' if num_numbers else 'no number'}"
    return ""


def shortest_completion(reward: Reward, reference: str) -> str:
    """Return a near-minimal completion with the full score, given a valid reference answer."""
    answer = "a"
    if reward.kind == "json":
        answer = json.dumps(dict.fromkeys(reward.keys, 0), ensure_ascii=False, separators=(",", ":"))
    elif reward.kind == "number":
        answer = "".join(_NUMBER.findall(_expected(reward, reference))[-1])
    elif reward.kind in ("exact", "contains"):
        answer = _expected(reward, reference)
    return reward.start + answer + reward.end


def _find_answer(reward: Reward, text: str) -> str:
    """Return the text between the markers without the spaces around it, or "" if a marker is missing."""
    if reward.start:
        _, marker, text = text.rpartition(reward.start)
        if not marker:
            return ""
    if reward.end:
        text, marker, _ = text.partition(reward.end)
        if not marker:
            return ""
    return text.strip(string.whitespace)


def _expected(reward: Reward, reference: str) -> str:
    """Return the expected answer. A reference may contain the markers, or be the bare answer."""
    return reward.text or _find_answer(reward, reference) or reference.strip(string.whitespace)


def _last_number(text: str) -> tuple[Decimal, str] | None:
    """Return the exact value of the last number, and its denominator. So 1,000.0 equals 1000, but 1/2 is not 0.5."""
    numbers = _NUMBER.findall(text)
    if not numbers:
        return None
    sign, digits, denominator = numbers[-1]
    return Decimal(sign + digits.replace(",", "")), denominator


def _has_number(_reward: Reward, answer: str, expected: str) -> bool:
    number = _last_number(expected)
    return number is not None and _last_number(answer) == number


def _has_words(_reward: Reward, answer: str, expected: str) -> bool:
    """Compare whole words, so that "12" does not contain "1"."""
    words, expected_words = (" ".join(_WORD.findall(text.translate(_LOWER_CASE))) for text in (answer, expected))
    return f" {expected_words} " in f" {words} "


def _is_json_object(reward: Reward, answer: str, _expected: str) -> bool:
    if answer.count("{") + answer.count("[") > MAX_JSON_CONTAINERS:
        return False
    try:
        # Numbers stay text, because a setting of Python limits their digits. `int` refuses NaN and Infinity.
        value = json.loads(answer, parse_int=str, parse_float=str, parse_constant=int)
    except ValueError:
        return False
    return isinstance(value, dict) and all(key in value for key in reward.keys)


_CHECKS: Final[Mapping[str, Callable[[Reward, str, str], bool]]] = {
    "exact": lambda _grader, answer, expected: answer == expected,
    "number": _has_number,
    "contains": _has_words,
    "json": _is_json_object,
}
