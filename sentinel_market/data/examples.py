"""From a row to a plain text or a chat, whatever its columns are called."""

from __future__ import annotations

import json
import math
import re
import shlex
from typing import Any

from sentinel_market.data.files import NoDataError, Row
from sentinel_market.errors import ConfigError

Chat = list[dict[str, str]]
"""Messages with ``role`` and ``content``, as chat templates take them."""
Layout = dict[str, str]
"""The column of each field."""

_LAYOUTS = (
    {"messages": "messages"},
    {"messages": "conversations"},
    {"prompt": "prompt", "completion": "completion"},
    {"prompt": "instruction", "completion": "output"},
    {"text": "text"},
)
_OPTIONAL = ("system", "input")
_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "gpt", "model"), "assistant"),
}
_PROMPTS = ("prompt", "question", "instruction", "query", "input")
_ANSWERS = ("completion", "answer", "response", "output", "reply")
_BROKEN = re.compile("[\0\ud800-\udfff]")


class ColumnsError(NoDataError):
    """No row of a table has the columns of a layout."""


class RowError(Exception):
    """One row cannot be used. The message is the reason that the report gives."""


def parse_mapping(mapping: str) -> Layout:
    """Read ``prompt=question,completion=answer``. ConfigError unless it is empty or names a whole layout."""
    pairs = [pair.partition("=") for pair in mapping.split(",") if pair.strip()]
    layout = {field.strip(): column.strip() for field, _, column in pairs}
    complete = any(layout.keys() - _OPTIONAL == known.keys() for known in _LAYOUTS)
    if pairs and not (complete and all(layout.values()) and len(layout) == len(pairs)):
        raise ConfigError(
            f"--map {mapping} is not valid; write prompt=COLUMN,completion=COLUMN or messages=COLUMN or text=COLUMN"
        )
    return layout


def layout_of(row: Row, mapping: Layout) -> Layout:
    """The user's mapping, or without one the first known layout, if the row has its columns. Else empty."""
    if mapping:
        return mapping if all(column in row for column in mapping.values()) else {}
    columns = {column.lower(): column for column in row}
    for known in _LAYOUTS:
        if all(name in columns for name in known.values()):
            names = known | {name: name for name in _OPTIONAL if name in columns}
            return {field: columns[name] for field, name in names.items()}
    return {}


def unknown_columns(name: str, row: Row, mapping: Layout) -> ColumnsError:
    """The error for a file in which no row has a layout. It proposes a mapping from this row."""
    if not row:
        return ColumnsError(f"{name} has no rows; put your texts or examples in it")
    missing = [column for column in mapping.values() if column not in row]
    problem = f"has no column {missing[0]}" if missing else "has no known set of columns"
    columns = ", ".join(column[:40] for column in list(row)[:20])
    return ColumnsError(f"{name} {problem} (it has: {columns}); try --map {shlex.quote(_proposal(row))}")


def _proposal(row: Row) -> str:
    for column, cell in row.items():
        if isinstance(cell, list) and cell and isinstance(cell[0], dict) and cell[0].keys() & {"role", "from"}:
            return f"messages={column}"
    named = [column for column in row if column.lower() in _PROMPTS + _ANSWERS]
    texts = [c for c, cell in row.items() if isinstance(cell, str) and not cell.isdigit() and c.lower() != "id"]
    columns = named if len(named) > 1 else texts
    if len(columns) < 2:
        return f"text={columns[0] if columns else 'COLUMN'}"
    columns.sort(key=lambda column: (column.lower() in _ANSWERS) - (column.lower() in _PROMPTS))
    return f"prompt={columns[0]},completion={columns[-1]}"


def example_of(row: Row, layout: Layout) -> str | Chat:
    """A plain text, or a chat in which the assistant answers at least once. RowError if the row is neither."""
    cells = {field: row[column] for field, column in layout.items()}

    def required(field: str) -> str:
        if text := _text(cells[field]):
            return text
        raise RowError(f"the column {layout[field]} is empty")

    if "text" in cells:
        return required("text")
    if "messages" in cells:
        chat = _messages(cells["messages"])
    elif isinstance(cells["prompt"], list):
        chat = _messages(cells["prompt"]) + _messages(cells["completion"])
    else:
        prompt = "\n\n".join(filter(None, [required("prompt"), _text(cells.get("input"))]))
        chat = [message("user", prompt), message("assistant", required("completion"))]
    if not any(turn["role"] == "assistant" for turn in chat[1:]):
        raise RowError("the chat has no answer of the assistant")
    if chat[0]["role"] != "system" and (system := _text(cells.get("system"))):
        chat.insert(0, message("system", system))
    return chat


def message(role: str, content: str) -> dict[str, str]:
    """One turn of a chat."""
    return {"role": role, "content": content}


def _messages(cell: Any) -> Chat:
    try:
        turns = json.loads(cell) if isinstance(cell, str) else cell  # a CSV cell holds a chat as JSON
    except (ValueError, RecursionError):
        turns = None
    if not isinstance(turns, list) or not all(isinstance(turn, dict) for turn in turns):
        raise RowError("the chat is not a list of messages")
    chat = []
    for turn in turns:
        role = _ROLES.get(str(turn.get("role", turn.get("from"))).lower())
        if role is None or turn.get("tool_calls"):
            raise RowError("the chat has a tool call or an unknown role")
        if content := _text(turn.get("content", turn.get("value"))):
            chat.append(message(role, content))
        elif role != "system":
            raise RowError("a message is empty")
    return chat


def _text(cell: Any) -> str:
    """The text of a cell or a message. Empty for null, NaN and white space."""
    if cell is None or (isinstance(cell, float) and math.isnan(cell)):
        return ""
    if isinstance(cell, list) and all(isinstance(part, dict) and part.get("type") == "text" for part in cell):
        return "\n".join(_text(part.get("text")) for part in cell)
    if not isinstance(cell, str | int | float):
        raise RowError("a value is not text")
    text = str(cell)
    if _BROKEN.search(text):
        raise RowError("the text has NUL or broken characters")
    return "" if text.isspace() else text
