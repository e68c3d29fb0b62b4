"""Detect ambiguous dataset formats, and propose a `--map`.

`--map` is the option with which the user names the columns, such as `prompt=question,completion=answer`. A row's
*layout* is the meaning of its columns as far as it is known. `tokenization.rows` builds its errors with these
functions.

People copy a proposal without reading it. So it names a column only if the column's name is telling, or if there
is no other.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from sentinel_market.train.data.errors import ColumnsError
from sentinel_market.train.data.loading.files import Row, is_csv
from sentinel_market.train.data.parsing.cells import as_message_list, by_lower_name, get_role, is_boolean, is_empty
from sentinel_market.train.data.parsing.columns import (
    CHOSEN_COLUMNS,
    CONTEXT_COLUMNS,
    REJECTED_COLUMNS,
    ColumnMap,
    Layout,
)
from sentinel_market.train.data.parsing.messages import ROLES

_PROMPT_COLUMNS: Final = (
    *("messages", "conversations", "instruction", "prompt", "question", "query", "problem"),
    *("input", "inputs", "text", "sentence", "dialogue", *CONTEXT_COLUMNS),
)
_ANSWER_COLUMNS: Final = (
    *("completion", "output", "response", "solution", "answer", "reply"),
    *("outputs", "target", "targets", "summary", "chosen"),
)
_CLASS_COLUMNS: Final = (
    *("label_text", "label_name", "category", "class", "intent", "sentiment", "emotion", "topic", "tag"),
    *("translation", "correction"),
)
_METADATA_WORDS: Final = frozenset(
    {"id", "uid", "uuid", "idx", "index", "key", "hash", "column", "unnamed", "url", "link", "path", "file", "filename"}
    | {"source", "subset", "dataset", "dump", "meta", "metadata", "title", "author", "license", "language", "lang"}
    | {"date", "time", "timestamp", "year", "created", "added", "count", "length", "size", "tokens", "page"}
)
"""A column with such a word in its name describes a text, and is no answer to it."""
_PLACEHOLDER: Final = "COLUMN"


def explain_ambiguous_row(row: Row, layout: Layout) -> str:
    """Describe the ambiguity of a row that has no `--map`, or return "" if its format is clear.

    A row is ambiguous if it is a preference pair, or has an answer in a column that the layout does not read. The
    result continues "chat.jsonl ...", and ends with a proposal.
    """
    fields = set(layout.values())
    if "input_ids" in fields:
        return ""
    chosen = _first_filled(row, CHOSEN_COLUMNS)
    if chosen and not is_boolean(row[chosen]) and (rejected := _first_filled(row, REJECTED_COLUMNS)):
        return (
            f"is preference data ({chosen} and {rejected}); to train on the pairs, add --objective dpo, and for SFT "
            f"on the chosen answers, try --map {shlex.quote(_preference_map(row, chosen))}"
        )
    if "completion" in fields and (corrected := _first_filled(row, ("corrected",))):
        return f"has a corrected answer; to train on it, try --map {_prompt_completion_map(row, corrected)}"
    main = next((column for column, meaning in layout.items() if meaning in ("text", "messages")), "")
    if not main or is_empty(row[main]):
        return ""
    answer = _first_filled(row, _ANSWER_COLUMNS)
    if "messages" in fields:
        if answer and _last_role(row[main]) in ("user", "tool"):
            proposal = _prompt_completion_map(row, answer)
            return f"has its last answer in the column {answer}, not in {main}; try --map {proposal}"
        return ""
    if get_role(row) in ROLES:
        return 'has single messages as rows; put each whole chat into one row, as {"messages": [...]}'
    # A text is often the other columns, formatted. If it lacks one of them, it is only a half of the example.
    answer = answer or _find_class_column(row, layout)
    for other in (answer, _first_filled(row, ("prompt", "instruction", "question"))):
        if other and str(row[other]).strip() not in str(row[main]):
            proposal = shlex.quote(_prompt_completion_map(row, answer or main))
            return (
                f"has the columns {main} and {other}; for language modeling, use --map text={main}, and for "
                f"prompt-completion training, try --map {proposal}"
            )
    return ""


def make_unknown_columns_error(name: str, row: Row, column_map: ColumnMap) -> ColumnsError:
    """Return the error for a table in which no row has a layout. `row` is its first one."""
    if not row:
        return ColumnsError(f"{name} has no rows; put your texts or examples in it")
    missing = [column for column in column_map.main if column not in row]
    problem = f"has no column {missing[0]}" if missing else "matches no known dataset format"
    columns = ", ".join(column[:40] for column in list(row)[:20])
    proposal = _propose_map(row)
    nested = [column for column, cell in row.items() if _is_nested(cell)]
    if _PLACEHOLDER in proposal and not any(as_message_list(row[column]) for column in nested) and nested:
        longest = max(nested, key=lambda column: len(row[column]))
        return ColumnsError(
            f"{name} {problem} (it has: {columns}); if the examples are inside {longest[:40]}, "
            "write each as a row of its own, with prompt and completion or with messages"
        )
    advice = f"name yours in place of {_PLACEHOLDER} in" if _PLACEHOLDER in proposal else "try"
    if _PLACEHOLDER in proposal and is_csv(Path(name)):
        advice = f"if these are values, add a header row, and otherwise {advice}"
    return ColumnsError(f"{name} {problem} (it has: {columns}); {advice} --map {shlex.quote(proposal)}")


def make_no_pairs_error(name: str, row: Row, column_map: ColumnMap) -> ColumnsError:
    """Return the error for a file in which no row is a preference pair. `row` is its first one."""
    columns = ", ".join(column[:40] for column in list(row)[:20]) or "nothing"
    if missing := column_map.main.keys() - row.keys():
        return ColumnsError(f"{name} has no column {min(missing)!r} (it has: {columns}); name one of these in --map")
    return ColumnsError(
        f"{name} has no pairs of a chosen and a rejected answer (it has: {columns}); remove --objective, or name "
        f"your columns in --map prompt={_PLACEHOLDER},chosen={_PLACEHOLDER},rejected={_PLACEHOLDER}"
    )


def _find_class_column(row: Row, layout: Layout) -> str:
    """Return the column that may hold the answer to a row's text: by its name, or because it is the only other one."""
    if named := _first_filled(row, _CLASS_COLUMNS):
        return named
    names = (column.lower() for column in row if column not in layout)
    others = [name for name in names if _METADATA_WORDS.isdisjoint(re.findall("[a-z]+", name))]
    if len(others) != 1 or others[0] in (*_PROMPT_COLUMNS, *REJECTED_COLUMNS):
        return ""
    return _first_filled(row, others)


def _propose_map(row: Row) -> str:
    """Guess a `--map` from a row. It has the placeholder wherever the user must choose the column."""
    if (chosen := _first_filled(row, CHOSEN_COLUMNS)) and not is_boolean(row[chosen]):
        return _preference_map(row, chosen)
    usable = {column: cell for column, cell in row.items() if column.lower() not in REJECTED_COLUMNS}
    chats = [column for column, cell in usable.items() if as_message_list(cell) and not isinstance(cell, dict)]
    answer = _first_filled(usable, _ANSWER_COLUMNS)
    if len(chats) == 1 and answer not in chats:
        if _last_role(row[chats[0]]) == "user":
            return f"prompt={chats[0]},completion={answer or _PLACEHOLDER}"
        return f"messages={chats[0]}"
    only_context = [column for column in CONTEXT_COLUMNS if column != "input"]  # "input" can also be a prompt.
    if answer or _first_filled(usable, _PROMPT_COLUMNS) not in ("", *only_context):
        return _prompt_completion_map(
            usable, answer or _first_filled(usable, (*_CLASS_COLUMNS, "label")) or _PLACEHOLDER
        )
    if chats:
        return f"messages={_PLACEHOLDER}"
    texts = [column for column, cell in usable.items() if isinstance(cell, str) and not _is_identifier(column, cell)]
    if len(texts) == 1 and len(usable) == len(row):
        return f"text={texts[0]}"
    return f"prompt={_PLACEHOLDER},completion={_PLACEHOLDER}"


def _preference_map(row: Row, chosen: str) -> str:
    """Return the `--map` that learns only the chosen answers of preference data."""
    messages = as_message_list(row[chosen])
    if messages and any(ROLES.get(get_role(message)) == "user" for message in messages):
        return f"messages={chosen}"
    others = [column for column in row if column != chosen and column.lower() not in REJECTED_COLUMNS]
    if not messages and not any(isinstance(row[column], str | list) for column in others):
        return f"text={chosen}"
    return _prompt_completion_map(row, chosen)


def _prompt_completion_map(row: Row, answer: str) -> str:
    # Beside the name of a class, `label` is its number, and does not say whether to learn the row.
    label = _first_filled(row, ("label",)) if answer.lower() in _CLASS_COLUMNS else ""
    ignored = f",ignore={label}" if label else ""
    return f"prompt={_first_filled(row, _PROMPT_COLUMNS) or _PLACEHOLDER},completion={answer}{ignored}"


def _first_filled(row: Row, names: Iterable[str]) -> str:
    """Return the column that has the first of these names and holds text or messages, or else ""."""
    spelled = by_lower_name(row)
    for name in names:
        cell = row[spelled[name]] if name in spelled else None
        if not is_empty(cell) and (isinstance(cell, str | int | float) or as_message_list(cell)):
            return spelled[name]
    return ""


def _is_nested(cell: object) -> bool:
    return isinstance(cell, list) and bool(cell) and isinstance(cell[0], dict | list)


def _last_role(cell: object) -> str | None:
    messages = as_message_list(cell)
    return ROLES.get(get_role(messages[-1])) if messages else None


def _is_identifier(column: str, cell: str) -> bool:
    return cell.isdigit() or column.lower() == "id" or column.lower().endswith("_id")
