"""Parses JSON Lines and JSON documents. Both work under either file name, since C4 has lines in `.json`."""

import json
import re
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any, Final

from sentinel_market.train.data.loading.rows import BrokenLine, Row, as_row, find_bad_lines, has_bad_characters
from sentinel_market.utils.errors import ConfigError

JSON_ROWS: Final = re.compile(r"""\s*(\[\s*){0,2}\{\s*("[^"\n]*"|'[^'\n]*')\s*:""")
"""This matches the start of an object as JSON or Python writes it, also inside one or two arrays."""
_JSON_LINES: Final = re.compile(
    r"""(?x) \s*+ (
        ( \{.*\} | ".*" ) \s*\n                      # The first line is a whole row.
      | \[.*\] \s*\n\s* \S                           # An array is a row only if more follows.
      | (?!\[) (?s:.*?) \n \{.*\} \s*\n (?!\s*[],])  # The first line is broken, but a later one is a row.
    )"""
)
_VISIBLE: Final = re.compile(r"[^\s\ufeff]")
_DECODER: Final = json.JSONDecoder()


def read_json(path: Path, chunks: Iterator[tuple[int, str]]) -> Iterator[Row]:
    """Yield the rows in a file's chunks, each of which has the number of its first line and its text.

    Raises:
        ConfigError: A document is damaged, or the rows are encoded twice.
    """
    first_line, start = next(chunks, (1, ""))
    if _JSON_LINES.match(start):
        for chunk_line, text in chain([(first_line, start)], chunks):
            for number, line in enumerate(text.split("\n"), chunk_line):
                for value in _parse(path, line, number):
                    yield _as_row(path, value, number)
        return
    values = _parse(path, start + "".join(text for _, text in chunks), first_line)
    if len(values) == 1 and isinstance(values[0], list):
        values = values[0]
    for number, value in enumerate(values, 1):
        if isinstance(value, BrokenLine):
            raise ConfigError(value.refusal)
        yield _as_row(path, value, number)


def _parse(path: Path, text: str, first_line: int) -> list[Any]:
    """Return the values that follow each other in a text, or else only its broken lines."""
    if has_bad_characters(text):
        return find_bad_lines(path, text, first_line)
    values = []
    end = 0
    try:
        while end < len(text) and (start := _VISIBLE.search(text, end)):
            value, end = _DECODER.raw_decode(text, start.start())
            values.append(value)
    except (ValueError, RecursionError) as error:
        position = getattr(error, "pos", 0)
        way_out = (
            f"correct or remove it near {text[max(0, position - 20) :]!r:.50} ({getattr(error, 'msg', 'too large')})"
        )
        return [BrokenLine(path, first_line + text.count("\n", 0, position), "is not valid JSON", way_out)]
    return values


def _as_row(path: Path, value: Any, number: int) -> Row:
    if isinstance(value, str) and JSON_ROWS.match(value):
        raise ConfigError(
            f"row {number} of {path} is a string with JSON inside, so it was encoded twice; encode each row only "
            "once, or put it in a text column to train on the JSON itself"
        )
    return as_row(value)
