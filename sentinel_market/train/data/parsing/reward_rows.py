"""The parts of a row that a Python reward function gets as keywords."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from sentinel_market.train.data.loading.files import Row
from sentinel_market.train.data.parsing.cells import as_message_list
from sentinel_market.train.data.parsing.columns import Layout
from sentinel_market.train.data.parsing.messages import Message
from sentinel_market.train.rewards.inputs import RewardRow


def chat_as_row(prompt: Sequence[Message], answer: Message | None) -> RewardRow:
    """Return the messages before an answer as the prompt, and the answer's text as the column `completion`."""
    messages: list[dict[str, JsonValue]] = [{"role": message.role, "content": message.content} for message in prompt]
    return RewardRow(prompt=messages, columns={"completion": answer.content} if answer else {})


def with_own_cells(parsed: RewardRow, row: Row, layout: Layout, *, stored: Row) -> RewardRow:
    """Give a result of `chat_as_row` the data's own prompt and columns. The latter may still need `as_json`.

    Args:
        row: The row that was parsed, with the cells of the templates.
        stored: The row as the dataset stores it, without the ignored columns.
    """
    main = {meaning: column for column, meaning in layout.items()}
    prompt = parsed.prompt
    if "prompt" in main:
        cell = row[main["prompt"]]
        messages = as_message_list(cell)
        if messages is None:
            prompt = str(prompt[-1]["content"] if isinstance(prompt, list) and prompt else cell)
        elif all(isinstance(message, dict) and {"role", "content"} <= message.keys() for message in messages):
            prompt = as_json({"prompt": messages}).get("prompt", prompt)
    # An answer that has no column of its own gets the usual name.
    answer = {} if "completion" in main else parsed.columns
    if "--completion" in row:
        answer = {"completion": row["--completion"]}
    columns = {column: cell for column, cell in stored.items() if not column == main.get("prompt") == "prompt"}
    return replace(parsed, prompt=prompt, columns=answer | columns)


def as_json(columns: Mapping[str, Any]) -> dict[str, Any]:
    """Return the cells in JSON's types, with dates and bytes as text. Those that have no such form are left out."""
    converted: dict[str, Any] = {}
    for column, cell in columns.items():
        with suppress(ValueError):
            converted |= from_json(to_json([{column: cell}]))[0]  # The depth is limited, and a row adds a level.
    return converted
