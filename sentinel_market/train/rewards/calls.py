"""TRL's calling convention and the messages of failures."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from typing import Any, Final

from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.utils.errors import RewardError
from sentinel_market.utils.text import format_count, shorten

Keywords = dict[str, list[Any]]

LOGGERS: Final = ("log_metric", "log_extra")
"""TRL's keywords for logging. They are functions that do nothing here."""
_SHARED: Final = (*LOGGERS, "trainer_state")
"""The keywords that have one value for all completions."""
SEARCH_SECONDS: Final = 5.0
"""The time after which the search for a failing row starts no further call."""
_FLOAT32_MAX: Final = (2 - 2**-23) * 2**127


class CallError(Exception):
    """A failed call.

    Attributes:
        reason: What the function did, such as "raised KeyError: 'a'".
        line: The line of the function's file, if it is known.
        has_row: Whether a dataset row may have caused the failure.
        index: The position of the completion that is the cause, if it is known.
    """

    def __init__(self, reason: str, line: int | None = None, *, has_row: bool = True, index: int | None = None) -> None:
        self.reason = reason
        self.line = line
        self.has_row = has_row
        self.index = index

    def explain(self, description: str, row: RewardRow | None) -> RewardError:
        """Return the error for the user, given the description of the function and the row that is the cause."""
        place = f" on {shorten(row.location)}" if row and row.location else ""
        return RewardError(f"{description} failed{place}: it {self.reason}")


def make_keywords(rows: Sequence[RewardRow], completions: Sequence[Completion]) -> Keywords:
    """Return TRL's keywords whose value is a list with one item per completion."""
    keywords: Keywords = {}
    for name in _column_names(rows):
        keywords[name] = [row.columns.get(name) for row in rows]
    turns = [_as_turn(row, completion) for row, completion in zip(rows, completions, strict=True)]
    keywords["prompts"] = [prompt for prompt, _ in turns]
    keywords["completions"] = [completion for _, completion in turns]
    keywords["completion_ids"] = [list(completion.tokens) for completion in completions]
    return keywords


def wrong_arguments(error: str, keywords: Keywords) -> CallError:
    """Return the failure of a function whose parameters do not fit the keywords."""
    names = shorten(", ".join(sorted(keywords)))
    reason = f"cannot be called ({shorten(error)}). Its keywords are {names}; take the unused ones with **kwargs"
    return CallError(reason, has_row=False)


def require_parameters(function: Callable[..., Any], row: RewardRow, *, description: str) -> None:
    """Raise RewardError unless a function takes the keywords of this row. It is not called, as that may cost money."""
    keywords: Keywords = {name: [] for name in ("prompts", "completions", "completion_ids", *_column_names([row]))}
    try:
        with suppress(ValueError):  # A compiled function may have no signature.
            inspect.signature(function, follow_wrapped=False).bind(**keywords, **dict.fromkeys(_SHARED))
    except TypeError as error:
        raise RewardError(f"{description} {wrong_arguments(str(error), keywords).reason}") from None


def _as_turn(row: RewardRow, completion: Completion) -> tuple[object, object]:
    """Return a prompt and its completion, as texts or as messages. A prefill moves to the start of the completion."""
    prompt = row.prompt
    if isinstance(prompt, str):
        return prompt, completion.text
    first, *later = completion.messages or [{"role": "assistant", "content": completion.text}]
    if prompt and prompt[-1].get("role") == "assistant":
        prefill = prompt[-1].get("content")
        if isinstance(prefill, str):
            prompt = prompt[:-1]
            first = first | {"content": prefill + first["content"]}
    return prompt, [first, *later]


def _column_names(rows: Sequence[RewardRow]) -> list[str]:
    return list(dict.fromkeys(name for row in rows for name in row.columns if name not in _SHARED))


def check_scores(result: object, count: int) -> list[float | None]:
    """Return a function's result as `count` scores. Raises CallError."""
    if not isinstance(result, Iterable) or isinstance(result, str | bytes | Mapping | Set):
        raise CallError(f"returned {type(result).__name__}, not a list with a number for each completion")
    values = list(result)
    if len(values) != count:
        raise CallError(f"returned {format_count(len(values), 'score')} for {format_count(count, 'completion')}")
    return [None if value is None else _check_score(value, index) for index, value in enumerate(values)]


def _check_score(value: Any, index: int) -> float:
    try:
        score = None if isinstance(value, str | bytes) else float(value)
    except OverflowError:
        score = float("inf")
    except (TypeError, ValueError, RuntimeError):  # A tensor with several elements raises RuntimeError.
        score = None
    if score is None or not abs(score) <= _FLOAT32_MAX:  # The comparison is negated so that NaN fails too.
        shown = type(value).__name__ if score is None else score
        raise CallError(f"returned {shown} as a score. Return a finite float32 number, or None to skip", index=index)
    return score


def find_row(score: Callable[[Sequence[int]], object], count: int, failure: CallError) -> int | None:
    """Return the first completion that fails alone at the same line, if one is found in time."""
    if failure.index is not None or not failure.has_row:
        return failure.index
    if count == 1:
        return 0
    deadline = time.monotonic() + SEARCH_SECONDS
    for index in range(count):
        try:
            score([index])
        except CallError as single:
            if single.line == failure.line:
                return index
        if time.monotonic() > deadline:
            break
    return None
