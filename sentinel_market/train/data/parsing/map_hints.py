"""Detect ambiguous dataset formats, and propose a `--map` or a `--prompt`.

`--map` is the option with which the user names the columns, such as `prompt=question,completion=answer`. A row's
*layout* is the meaning of its columns where that is known. `tokenization.rows` builds its errors with these
functions.

People copy a proposal without reading it. So a proposal names a column only if its name shows its role, or if it is
the only candidate.
"""

import shlex
from collections.abc import Iterable
from typing import Final

from sentinel_market.train.data.errors import ColumnsError
from sentinel_market.train.data.loading.files import Row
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
    CONTEXT_COLUMNS,
    PAIRS_ADVICE,
    PROMPTS_ADVICE,
    REJECTED_COLUMNS,
    ColumnMap,
    Layout,
    find_unseen_context,
    propose_prompt,
)
from sentinel_market.train.data.parsing.messages import ROLES, last_role, list_roles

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
_TEXT_COLUMNS: Final = ("code", "document", "article", "story", "body", "contents", "markdown", "raw_text", "maintext")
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
    rejected = _first_filled(row, REJECTED_COLUMNS)
    if chosen and rejected and not is_boolean(row[chosen]):
        return (
            f"is preference data ({chosen} and {rejected}); {PAIRS_ADVICE}; to train on the chosen answers, "
            f"try {_preference_map(row, chosen)}"
        )
    main = next((column for column, meaning in layout.items() if meaning in ("text", "messages")), "")
    if not main or is_empty(row[main]):
        return ""
    answer = _first_filled(row, _ANSWER_COLUMNS)
    if "messages" in fields:
        if answer and last_role(row[main]) in ("user", "tool"):
            proposal = _prompt_completion_map(row, answer)
            return f"has its last answer in the column {answer}, not in {main}; try {proposal}"
        return ""
    if get_role(row) in ROLES:
        return 'has single messages as rows; put each whole chat into one row, as {"messages": [...]}'
    # `text` is often a formatted copy of the other columns. If it lacks the prompt or the answer, it is not a copy.
    answer = answer or _first_filled(row, _CLASS_COLUMNS)
    for other in (answer, _first_filled(row, ("prompt", "instruction", "question"))):
        if other and str(row[other]).strip() not in str(row[main]):
            proposal = _prompt_completion_map(row, answer or main)
            return (
                f"has the columns {main} and {other}; for language modeling, use --map text={main}, and for "
                f"prompt-completion training, try {proposal}"
            )
    return ""


def make_columns_error(name: str, row: Row, column_map: ColumnMap) -> ColumnsError:
    """Return the error for a table in which no row has a layout. `row` is the table's first row."""
    if not row:
        return ColumnsError(f"{name} has no rows; put your texts or examples in it")
    problem = "matches no known dataset format"
    proposal = _propose_map(row)
    if list(column_map.main.values()) in (["prompt"], ["completion"]):
        other = "completion" if "prompt" in column_map.main.values() else "prompt"
        problem = f"has no clear {other} column"
        proposal = f"--{other} '{{{_PLACEHOLDER}}}'"
    has_only_prompts = proposal.endswith((f"completion={_PLACEHOLDER}", f"--completion '{{{_PLACEHOLDER}}}'"))
    if has_only_prompts:
        problem = "has no clear completion column"
    missing = [column for column in column_map.main if column not in row]
    if missing:
        problem = f"has no column {missing[0]}"
    advice = f"name yours in place of {_PLACEHOLDER} in" if _PLACEHOLDER in proposal else "try"
    if has_only_prompts and not missing:
        advice = f"{PROMPTS_ADVICE}; if it has answers, {advice}"
    return ColumnsError(f"{name} {problem} (it has: {list_columns(row)}); {advice} {proposal}")


def _propose_map(row: Row) -> str:
    """Guess a `--map` from a row. It has the placeholder wherever the user must choose the column."""
    chosen = _first_filled(row, CHOSEN_COLUMNS)
    if chosen and not is_boolean(row[chosen]):
        return _preference_map(row, chosen)
    usable = {column: cell for column, cell in row.items() if column.lower() not in REJECTED_COLUMNS}
    chats = [column for column, cell in usable.items() if as_message_list(cell) and not isinstance(cell, dict)]
    answer = _first_filled(usable, _ANSWER_COLUMNS)
    if len(chats) == 1 and answer not in chats:
        if last_role(row[chats[0]]) == "user":
            return _map(f"prompt={chats[0]},completion={answer or _PLACEHOLDER}")
        return _map(f"messages={chats[0]}")
    only_context = [column for column in CONTEXT_COLUMNS if column != "input"]  # "input" can also be a prompt.
    prompt = _first_filled(usable, _PROMPT_COLUMNS)
    if answer or (prompt and prompt not in only_context):
        completion = answer or _first_filled(usable, (*_CLASS_COLUMNS, "label"))
        return _prompt_completion_map(usable, completion or _PLACEHOLDER)
    if chats:
        return _map(f"messages={_PLACEHOLDER}")
    texts = [column for column, cell in usable.items() if isinstance(cell, str) and not cell.isdigit()]
    if len(texts) == 1 and len(usable) == len(row):
        return _map(f"text={texts[0]}")
    text = _first_filled(row, _TEXT_COLUMNS) or _PLACEHOLDER
    return f"--map prompt={_PLACEHOLDER},completion={_PLACEHOLDER}, or for language modeling, use --map text={text}"


def _preference_map(row: Row, chosen: str) -> str:
    """Return the `--map` that learns only the chosen answers of preference data."""
    roles = list_roles(row[chosen])
    if "user" in roles:
        return _map(f"messages={chosen}")
    others = [column for column in row if column != chosen and column.lower() not in REJECTED_COLUMNS]
    if not roles and not any(isinstance(row[column], str | list) for column in others):
        return _map(f"text={chosen}")
    return _prompt_completion_map(row, chosen)


def _prompt_completion_map(row: Row, answer: str) -> str:
    # If the answer is a class name, `label` holds the class id. It must not be read as a flag that drops rows.
    label = _first_filled(row, ("label",)) if answer.lower() in _CLASS_COLUMNS else ""
    ignored = f",ignore={label}" if label else ""
    prompt = _first_filled(row, _PROMPT_COLUMNS) or _PLACEHOLDER
    if isinstance(row.get(prompt), str) and answer in row:
        layout = ColumnMap().with_companions({prompt: "prompt", answer: "completion"}, row)
        context = find_unseen_context(row, layout, f"{row[prompt]}\n{row[answer]}")
        if context:
            map_option = _map(f"completion={answer}{ignored}")
            prompt_option = propose_prompt(row, layout, context, answer=row[answer])
            return f"{map_option} {prompt_option}"
    return _map(f"prompt={prompt},completion={answer}{ignored}")


def _map(text: str) -> str:
    return f"--map {shlex.quote(text)}"


def _first_filled(row: Row, names: Iterable[str]) -> str:
    """Try `names` in order, and return the first column that holds text, a number or messages, or else ""."""
    column_by_lower_name = by_lower_name(row)
    for name in names:
        if name not in column_by_lower_name:
            continue
        cell = row[column_by_lower_name[name]]
        if not is_empty(cell) and (isinstance(cell, str | int | float) or as_message_list(cell)):
            return column_by_lower_name[name]
    return ""
