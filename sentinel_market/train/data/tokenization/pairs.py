"""Tokenize a preference pair into two documents: the prompt with the chosen answer, and with the rejected one.

`rows` calls `pair_layout` to find the columns, and then `encode_pair`. Each side of the pair is read like an ordinary
row, so pairs support the same message formats and chat templates.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np

from sentinel_market.train.data.errors import DropRowError, RefuseDataError
from sentinel_market.train.data.loading.files import Row
from sentinel_market.train.data.parsing.cells import as_message_list, by_lower_name, common_prefix_length, is_empty
from sentinel_market.train.data.parsing.columns import (
    CHAT_COLUMNS,
    CHOSEN_COLUMNS,
    REJECTED_COLUMNS,
    ColumnMap,
    Field,
    Layout,
)
from sentinel_market.train.data.parsing.examples import ChatExample, RowReader, TextExample, as_context
from sentinel_market.train.data.parsing.messages import last_role, list_roles
from sentinel_market.train.data.tokenization.documents import Document, EncodedExample
from sentinel_market.train.data.tokenization.encoder import UNMASKED_CHAT, Encoder

_PROMPT_COLUMNS: Final = ("prompt", *CHAT_COLUMNS, "instruction", "question", "query", "problem", "input")
_SAME_ANSWERS: Final = "the chosen and the rejected answer are the same"


def pair_layout(row: Row, column_map: ColumnMap) -> Layout:
    """Find the chosen, rejected and (optional) prompt columns. Return {} if the row is not a pair."""
    if not column_map.main.keys() <= row.keys():
        return {}
    # A chat that ends with an answer is not a prompt. In the data of ms-swift it is the chosen side.
    column_by_lower_name = by_lower_name(row)
    answered = [
        name
        for name in CHAT_COLUMNS
        if name in column_by_lower_name and last_role(row[column_by_lower_name[name]]) == "assistant"
    ]
    usual_names: dict[Field, Sequence[str]] = {
        "rejected": REJECTED_COLUMNS,
        "chosen": (*CHOSEN_COLUMNS, *answered, "response"),
        "prompt": [name for name in _PROMPT_COLUMNS if name not in answered],
    }
    layout = dict(column_map.main)
    for meaning, names in usual_names.items():
        present = [column_by_lower_name[name] for name in names if name in column_by_lower_name]
        free = [column for column in present if column not in layout and column not in column_map.companions]
        if free and meaning not in layout.values():
            filled = [column for column in free if not is_empty(row[column])]
            candidates = filled or free
            layout[candidates[0]] = meaning
    sides = [column for column, meaning in layout.items() if meaning != "prompt"]
    # A column such as "chosen" that holds true or false rates a single answer, so the row is not a pair.
    are_verdicts = any(isinstance(row[column], bool) for column in sides)
    return layout if len(sides) == 2 and not are_verdicts else {}


def side_readers(row: Row, layout: Layout, column_map: ColumnMap) -> list[RowReader]:
    """Return the readers of the chosen and of the rejected side of a row, according to its `pair_layout`."""
    columns = {meaning: column for column, meaning in layout.items()}
    sides: tuple[Field, ...] = ("chosen", "rejected")
    return [_side_reader(row, columns, side, column_map=column_map) for side in sides]


def encode_pair(row: Row, layout: Layout, readers: Sequence[RowReader], encoder: Encoder) -> EncodedExample:
    """Tokenize a row with its `side_readers`. The common prefix of the two sides is masked.

    Raises:
        DropRowError: The row is faulty, or its sides are not two different answers to one prompt.
        RefuseDataError: The row asks for something that training does not support.
    """
    chosen, rejected = (reader.read() for reader in readers)
    if isinstance(chosen, ChatExample) and isinstance(rejected, ChatExample):
        return _encode_chats(chosen, rejected, encoder)
    if isinstance(chosen, TextExample) and isinstance(rejected, TextExample):
        _require_no_unknown_prompt(row, layout.keys() | readers[0].used_columns)
        return _encode_texts(chosen, rejected, encoder)
    raise DropRowError("one side of the pair is a chat, and the other a plain text")


def _side_reader(row: Row, columns: dict[Field, str], side: Field, *, column_map: ColumnMap) -> RowReader:
    """Return a reader of the row that sees only this side of the pair."""
    column = columns[side]
    prompt = columns.get("prompt")
    side_row = {name: cell for name, cell in row.items() if name not in columns.values()}
    side_row[column] = row[column]
    has_own_prompt = _begins_with_prompt(row[column])
    main: Layout
    if prompt and (as_message_list(row[prompt]) or not has_own_prompt):
        side_row[prompt] = row[prompt]
        main = {prompt: "prompt", column: "completion"}
    elif column_map.templates:
        raise RefuseDataError(f"has its own prompt in the column {column}; remove --prompt")
    elif has_own_prompt:
        main = {column: "messages"}
    elif _begins_with_prompt(row[columns["chosen"]]):
        # The rejected answer stands in for the last message of the chosen chat.
        chosen_chat = as_message_list(row[columns["chosen"]]) or []
        side_row[columns["chosen"]] = chosen_chat[:-1]
        main = {columns["chosen"]: "prompt", column: "completion"}
    else:
        main = {column: "text"}
    layout = column_map.with_companions(main, side_row)
    # A reasoning column is ignored, because it could belong to either answer.
    layout = {name: field for name, field in layout.items() if field != "reasoning"}
    return RowReader(side_row, layout, column_map)


def _encode_chats(chosen: ChatExample, rejected: ChatExample, encoder: Encoder) -> EncodedExample:
    """Encode a preference pair of two chats. Their common first messages are the prompt, which is not learned."""
    shared = common_prefix_length(as_context(chosen.messages), as_context(rejected.messages))
    if shared == len(chosen.messages) == len(rejected.messages):
        raise DropRowError(_SAME_ANSWERS)
    documents: list[Document] = []
    notes: set[str] = set()
    for chat in (chosen, rejected):
        prompt = chat.messages[:shared]
        answers = chat.messages[shared:]
        if not prompt or not answers or not answers[0].learned:
            raise DropRowError("the chosen and the rejected chat do not answer the same prompt")
        encoded = encoder.encode(replace(chat, messages=(*as_context(prompt), *answers)))
        if len(encoded.documents) > 1:
            raise DropRowError("the chats differ in several answers, and the chat template rewrites the earlier ones")
        documents += encoded.documents
        notes |= encoded.notes
    if np.array_equal(documents[0].ids, documents[1].ids):
        raise DropRowError(_SAME_ANSWERS)
    return EncodedExample(documents, notes)


def _require_no_unknown_prompt(row: Row, used_columns: Collection[str]) -> None:
    """Refuse a row with text in an unused column. That text, and not the sides' common prefix, may be the prompt."""
    for column, cell in row.items():
        if column not in used_columns and isinstance(cell, str) and cell.strip():
            raise RefuseDataError(
                f"has no known column with a prompt, but text in {column!r:.40}; select the prompt with --map "
                "prompt=COLUMN, or skip that column with --map ignore=COLUMN"
            )


def _encode_texts(chosen: TextExample, rejected: TextExample, encoder: Encoder) -> EncodedExample:
    """Encode a preference pair of two plain texts. Their common prefix is the prompt, which is not learned.

    The prefix is found after tokenizing, because one token may span the end of the prompt and the start of an answer.
    """
    chosen_text, _ = chosen.segments[0]
    rejected_text, _ = rejected.segments[0]
    if chosen_text[0] != rejected_text[0]:
        raise DropRowError("it has no prompt, and its two texts have no common prefix")
    sides = [encoder.encode(text) for text in (chosen, rejected)]
    documents = list(encoder.tokenize_pending(side.documents[0] for side in sides))
    ids = [document.ids.tolist() for document in documents]
    shared = common_prefix_length(*ids)
    if shared == min(map(len, ids)):
        raise DropRowError(_SAME_ANSWERS)
    masked = [replace(document, learned=np.arange(len(document.ids)) >= shared) for document in documents]
    notes = {"the prompt is the common prefix of the two texts, and the chat template is not used"}
    for side in sides:
        notes |= side.notes
    notes.discard(UNMASKED_CHAT)  # The prompt has just been masked.
    return EncodedExample(masked, notes)


def _begins_with_prompt(cell: Any) -> bool:
    roles = list_roles(cell)
    return bool(roles) and roles[0] in ("system", "user")
