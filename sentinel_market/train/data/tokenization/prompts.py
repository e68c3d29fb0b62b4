"""Parse rows into prompts with reference answers, for objectives that sample their own completions.

The prompt is a text or a chat, as in supervised data. The reference answer is a column of its own, or the last answer
of the chat. It may be missing, because some rewards need none.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import numpy as np

from sentinel_market.engine.config.environment import Environment
from sentinel_market.train.data.loading.files import Row
from sentinel_market.train.data.parsing.cells import as_message_list, by_lower_name, is_empty
from sentinel_market.train.data.parsing.columns import CHAT_COLUMNS, PROMPT_COLUMNS, ColumnMap, Layout
from sentinel_market.train.data.parsing.examples import RowReader
from sentinel_market.train.data.parsing.messages import holds_tools
from sentinel_market.train.data.parsing.reward_rows import chat_as_row
from sentinel_market.train.data.tokenization.documents import Document, EncodedExample, hash_prefixes
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.tools import encode_open_prompt

_REFERENCE_COLUMNS: Final = ("completion", "reference", "ground_truth", "answer", "solution", "output", "response")


def prompt_layout(row: Row, column_map: ColumnMap) -> Layout:
    """Return the used columns of a row, or nothing if it has no prompt."""
    explicit_columns = column_map.main | column_map.companions
    column_by_meaning = {meaning: column for column, meaning in column_map.main.items()}
    column_by_lower_name = {
        name: column for name, column in by_lower_name(row).items() if column not in explicit_columns
    }

    def find(names: tuple[str, ...]) -> str:
        """Return the first of these columns that is filled, or ""."""
        for name in names:
            if name in column_by_lower_name and not is_empty(row[column_by_lower_name[name]]):
                return column_by_lower_name[name]
        return ""

    prompt = column_by_meaning.get("prompt") or column_by_meaning.get("messages") or find(PROMPT_COLUMNS)
    is_chat = "messages" in column_by_meaning or (prompt.lower() in CHAT_COLUMNS and as_message_list(row.get(prompt)))
    main: Layout = {prompt: "messages" if is_chat else "prompt"}
    reference = column_by_meaning.get("completion") or find(_REFERENCE_COLUMNS)
    if reference:
        main[reference] = "completion"
    has_prompt = bool(prompt) and prompt in row  # pandas writes its index as a column without a name.
    lacks_reference = bool(reference) and reference not in row
    if not has_prompt or lacks_reference:
        return {}
    unread = {"reasoning"}
    if column_map.has_code:  # A column such as `label` is then an input of the reward function.
        unread |= {"label", "unsupported"}
        if prompt == "prompt":  # This is TRL's format, in which the prompt is complete.
            unread |= {"context", "history"}
            if not holds_tools(row.get("tools")):  # A list of names, for example, is only for the reward function.
                unread.add("tools")
    if column_map.environment:  # An environment has its own tools, and the model may have to fetch the context.
        unread |= {"context", "tools"}
    layout = column_map.with_companions(main, row)
    return {
        column: meaning for column, meaning in layout.items() if meaning not in unread or column in explicit_columns
    }


def encode_prompt(reader: RowReader, encoder: Encoder, environment: Environment | None) -> EncodedExample:
    """Return one document: the prompt's tokens and an end token. Its `row` holds the reference answers.

    With an environment, the prompt shows its tools, and the user's message stays open for the text of `reset`.

    Raises:
        DropRowError: The row is faulty, or the chat template refuses it.
        RefuseDataError: The row asks for something that training does not support.
    """
    chat, answer = reader.read_prompt()
    references = reader.read_references()
    if not references and answer and answer.content and not answer.tool_calls:
        references = (answer.content,)
    first = chat.messages[0]
    last = chat.messages[-1]
    if environment:
        chat = replace(chat, tools=environment.schemas)
        tokens = encode_open_prompt(encoder, chat)
    else:
        tokens = encoder.encode_prompt(chat)
    ids = np.array([*tokens, encoder.end_id], np.int32)
    prompt_hashes: tuple[bytes, ...] = (hash_prefixes(chat.messages)[-1],)
    if environment and environment.factory:
        prompt_hashes = ()  # `reset` makes the task from all columns, so equal prompts may be different tasks.
    is_end_token = np.zeros(len(ids), dtype=bool)
    is_end_token[-1] = True
    document = Document(
        ids,
        learned=is_end_token,
        is_chat=True,
        system=first.content if first.role == "system" else "",
        template_kwargs=chat.template_kwargs,
        tools=chat.tools,
        question=next(message.content for message in reversed(chat.messages) if message.role != "assistant"),
        prompt_hashes=prompt_hashes,
        row=replace(chat_as_row(chat.messages, answer), references=references),
    )
    if last.role == "assistant":
        return EncodedExample([document], {"the prompt ends with an assistant message, which the model continues"})
    return EncodedExample([document])
