"""Finds the data whose format is unclear, and asks for `--map`.

`--map` is the option with which the user names the columns, such as `prompt=question,completion=reply`. A row's
*layout* is the meaning of its columns where that is known. `tokenization.rows` builds its errors with these
functions. Each explanation continues "chat.jsonl ...".

People copy advice without reading it. So it lists the columns, and never guesses their roles.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final

from sentinel_market.train.data.errors import NoDataError
from sentinel_market.train.data.loading.rows import Row
from sentinel_market.train.data.parsing.cells import (
    as_message_list,
    by_lower_name,
    get_role,
    is_boolean,
    is_empty,
    list_columns,
)
from sentinel_market.train.data.parsing.columns import (
    CHOSEN_COLUMNS,
    PAIRS_ADVICE,
    PROMPTS_ADVICE,
    REJECTED_COLUMNS,
    ColumnMap,
    Layout,
)
from sentinel_market.train.data.parsing.messages import ROLES, last_role
from sentinel_market.utils.text import escape_controls

# These names show a part of an example even if the cells do not, as with numbers or rows that are sorted by class.
_ANSWER_COLUMNS: Final = (
    *("completion", "output", "response", "solution", "answer", "reply"),
    *("outputs", "target", "targets", "summary", "chosen"),
)
_CLASS_COLUMNS: Final = (
    *("label_text", "label_name", "category", "class", "intent", "sentiment", "emotion", "topic", "tag"),
    *("translation", "correction"),
)
_METADATA: Final = re.compile(
    r"(?i)title|author|source|subset|lang(uage)?|licen[cs]es?|meta(data)?|(.*[_ ])?id"
    r"|date|timestamp|published|(cre|upd)ated(_at)?|file(_?name)?|path"
)
"""Corpora describe their texts in these columns. Their cells cannot be told from short answers."""
_WORDS: Final = re.compile(r"(?s)(?=.*?[^\W\d_])(?!\w+://\S*\Z|(?=\S*[\d/:_])(?a:[\w./:@#%<>+-])+\Z).+")
"""This matches words or code, but not a number, a date, an id or a URL."""
_SENTENCE: Final = re.compile(r"(?s)(?![{[])((\S++\s++){2}|.*?[\u0e00-\u0eff\u3040-\u9fff]{5}).+")
"""This matches three words, or a phrase in a script without spaces, but not JSON, in which corpora keep metadata."""
_MAX_PROMPT_CHARACTERS: Final = 500
"""A longer text is taken for a document. Only a sentence next to it can be an answer."""
_TURNS_ADVICE: Final = 'put each whole chat into one row, as {"messages": [...]}'


def explain_ambiguous_row(row: Row, layout: Layout) -> str:
    """Describe the ambiguity of a row that has no `--map`, or return "" if its format is clear.

    A row is ambiguous if it is a preference pair or one message, or if the name of an unread column shows an answer.
    """
    if "input_ids" in layout.values():
        return ""
    chosen = _first_filled(row, CHOSEN_COLUMNS)
    if chosen and _first_filled(row, REJECTED_COLUMNS) and not is_boolean(row[chosen]):
        return (
            f"is preference data (it has: {list_columns(row)}); {PAIRS_ADVICE}; to train on the chosen answers, add "
            f"--map prompt=COLUMN,completion={chosen}, or --map messages={chosen} if they are whole chats"
        )
    main = _find_unanswered(row, layout)
    if not main:
        return ""
    answer = _first_filled(row, _ANSWER_COLUMNS)
    if layout[main] == "messages":
        return _explain_skipped(answer) if answer else ""
    if get_role(row) in ROLES:
        return f"has single messages as rows; {_TURNS_ADVICE}"
    # `text` is often a formatted copy of the other columns. If it lacks the prompt or the answer, it is not a copy.
    answer = answer or _first_filled(row, _CLASS_COLUMNS)
    for other in (answer, _first_filled(row, ("prompt", "instruction", "question"))):
        if other and str(row[other]).strip() not in str(row[main]):
            return _explain_skipped(other)
    return ""


def explain_skipped_answers(rows: Sequence[Row], column_map: ColumnMap) -> str:
    """Describe an unread column whose cells may be answers, classes or speakers, or return "" if there is none.

    Such a column has varying words that the text lacks, in most of these first rows of a file.
    """
    cells: dict[str, list[str]] = defaultdict(list)
    for row in rows:
        layout = column_map.get_layout(row)
        main = _find_unanswered(row, layout)
        for column in row if main else ():
            is_explained = column in layout or column in column_map.ignored or _METADATA.fullmatch(column)
            if not is_explained and _may_be_answer(row[column], str(row[main])):
                cells[column].append(str(row[column]))
                if len(cells[column]) > max(1, len(rows) / 2) and len(set(cells[column])) > 1:
                    return _explain_skipped(column)
    return ""


def explain_wrapped_rows(row: Row, layout: Layout) -> str:
    """Describe a file's only row if that holds a whole table, as `{"data": [...]}` does, or else return ""."""
    for column, cell in reversed(row.items()):  # The rows usually follow their description.
        needs_other_cell = not layout or (layout.get(column) in ("prompt", "text", "messages"))
        if needs_other_cell and isinstance(cell, list | dict) and len(cell) > 1 and not as_message_list(cell):
            return (
                f"is one object and not a list of rows, which seem to be inside {column[:40]!r}; save only the list of "
                "rows, or in pandas use to_json(orient='records')"
            )
    return ""


def make_columns_error(name: str, row: Row, column_map: ColumnMap) -> NoDataError:
    """Return the error for a table in which no row has a layout. `row` is the table's first row."""
    if not row:
        return NoDataError(f"{name} is empty; put your texts or examples in it")
    missing = [column for column in column_map.main if column not in row]
    problem = f"has no column {missing[0]}" if missing else "matches no known dataset format"
    return NoDataError(
        f"{name} {problem} (it has: {list_columns(row)}); name the columns with --map prompt=COLUMN,completion=COLUMN, "
        f"or with messages= or text=, or remove any title above them; {PROMPTS_ADVICE}"
    )


def _find_unanswered(row: Row, layout: Layout) -> str:
    """Return the column of a text, or of a chat that ends before an answer, or else ""."""
    for column, meaning in layout.items():
        is_text = meaning == "text" and not is_empty(row[column])
        if is_text or (meaning == "messages" and last_role(row[column]) in ("user", "tool")):
            return column
    return ""


def _may_be_answer(cell: Any, text: str) -> bool:
    words = str(cell).strip()
    pattern = _SENTENCE if len(text) > _MAX_PROMPT_CHARACTERS else _WORDS
    return isinstance(cell, str | list | dict) and bool(pattern.fullmatch(words)) and words not in text


def _explain_skipped(column: str) -> str:
    return escape_controls(
        f"has the column {column}, which would not be trained on; if the rows have a prompt and an answer, add --map "
        f"prompt=COLUMN,completion=COLUMN; if they are single messages, {_TURNS_ADVICE}; and if the column is not "
        f"needed, add --map ignore={column}"
    )


def _first_filled(row: Row, names: Iterable[str]) -> str:
    """Try `names` in order, and return the first column that holds text, a number or messages, or else ""."""
    for column in filter(None, map(by_lower_name(row).get, names)):
        cell = row[column]
        if not is_empty(cell) and (isinstance(cell, str | int | float) or as_message_list(cell)):
            return column
    return ""
