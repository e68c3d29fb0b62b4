"""Parse rows into prompts with reference answers, for objectives that sample their own completions.

The prompt is a text or a chat, as in supervised data. The reference answer is a column of its own, or the last answer
of the chat. It may be missing, because some rewards need none.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import numpy as np

from sentinel_market.train.data.errors import DropRowError
from sentinel_market.train.data.loading.files import Row
from sentinel_market.train.data.parsing.cells import as_message_list, by_lower_name, get_role, is_empty
from sentinel_market.train.data.parsing.columns import ColumnMap, Layout
from sentinel_market.train.data.parsing.examples import ChatExample, RowReader
from sentinel_market.train.data.parsing.messages import ROLES
from sentinel_market.train.data.tokenization.documents import Document
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.rewards.inputs import RewardRow

_PROMPT_COLUMNS: Final = ("prompt", "messages", "conversations", "instruction", "question", "problem")
_REFERENCE_COLUMNS: Final = ("completion", "reference", "ground_truth", "answer", "solution", "output", "response")
_NO_REFERENCE: Final = "\ue000"
"""`RowReader` wants an answer. This character of Unicode's private area stands in for its column and its text."""


def prompt_layout(row: Row, column_map: ColumnMap) -> Layout:
    """Return the used columns of a row, or nothing if it has no prompt."""
    mapped = {meaning: column for column, meaning in column_map.main.items()}
    spelled = {name: column for name, column in by_lower_name(row).items() if column not in column_map.companions}

    def find(names: tuple[str, ...]) -> str:
        return next((spelled[name] for name in names if name in spelled and not is_empty(row[spelled[name]])), "")

    prompt = mapped.get("prompt") or mapped.get("messages") or find(_PROMPT_COLUMNS)
    reference = mapped.get("completion") or find(_REFERENCE_COLUMNS) or _NO_REFERENCE
    messages = as_message_list(row.get(prompt))
    main: Layout = {prompt: "prompt", reference: "completion"}
    if reference == _NO_REFERENCE and messages and ROLES.get(get_role(messages[-1])) == "assistant":
        main = {prompt: "messages"}
    return replace(column_map, main=main).get_layout(with_stand_in(row, main))


def with_stand_in(row: Row, layout: Layout) -> Row:
    """Return the row with a cell that stands in for a missing reference answer, if the layout needs one."""
    return {**row, _NO_REFERENCE: _NO_REFERENCE} if _NO_REFERENCE in layout else row


def encode_prompt(reader: RowReader, encoder: Encoder) -> Document:
    """Return a document of the prompt and an end token, which has the reference answer as text.

    Raises:
        DropRowError: The row is faulty, or the chat template refuses it.
        RefuseDataError: The row asks for something that training does not support.
    """
    chat = reader.read()
    assert isinstance(chat, ChatExample)
    last = max(index for index, message in enumerate(chat.messages) if message.role == "assistant")
    if chat.messages[last].tool_calls:
        raise DropRowError("its reference answer is a tool call, and rewards read only text")
    context = chat.messages[:last]
    ids = np.array([*encoder.encode_prompt(replace(chat, messages=context)), encoder.end_id], np.int32)
    reference = chat.messages[last].content.removeprefix(_NO_REFERENCE)
    return Document(
        ids,
        learned=np.arange(len(ids)) == len(ids) - 1,
        is_chat=True,
        system=context[0].content if context[0].role == "system" else "",
        template_kwargs=chat.template_kwargs,
        question=context[-1].content,
        row=RewardRow(references=(reference,) if reference else ()),
    )
