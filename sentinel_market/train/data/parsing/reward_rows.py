"""The parts of a row that a Python reward function gets as keywords."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.data.loading.files import Row
from sentinel_market.train.data.parsing.cells import as_message_list
from sentinel_market.train.data.parsing.columns import Layout
from sentinel_market.train.data.parsing.messages import Message


def chat_as_row(prompt: Sequence[Message], answer: Message | None) -> RewardRow:
    """Return the messages before an answer as the prompt, and the answer's text as the column `completion`."""
    messages: list[dict[str, JsonValue]] = [{"role": message.role, "content": message.content} for message in prompt]
    return RewardRow(prompt=messages, columns={"completion": answer.content} if answer else {})


def with_own_cells(parsed: RewardRow, row: Row, layout: Layout, *, stored: Row) -> RewardRow:
    """Replace the prompt and columns of `parsed` with the dataset's original cells, as TRL passes them to a reward.

    The returned columns may still need `as_json`.

    Args:
        parsed: The result of `chat_as_row`.
        row: The row that was parsed, including the cells that templates such as `--completion` have added.
        stored: The row as the dataset stores it, without the ignored columns.
    """
    column_by_field = {meaning: column for column, meaning in layout.items()}
    prompt = parsed.prompt
    if "prompt" in column_by_field:
        cell = row[column_by_field["prompt"]]
        messages = as_message_list(cell)
        if messages is None:
            if isinstance(prompt, list) and prompt:
                cell = prompt[-1]["content"]  # Unlike the cell, the parsed message includes Alpaca's input.
            prompt = str(cell)
        elif all(isinstance(message, dict) and {"role", "content"} <= message.keys() for message in messages):
            prompt = as_json({"prompt": messages}).get("prompt", prompt)
    # An answer that has no column of its own is passed as the column `completion`.
    answer = {} if "completion" in column_by_field else parsed.columns
    if "--completion" in row:
        answer = {"completion": row["--completion"]}
    columns = dict(stored)
    if column_by_field.get("prompt") == "prompt":
        columns.pop("prompt", None)  # The function gets this column as `prompts`.
    return replace(parsed, prompt=prompt, columns=answer | columns)


def as_json(columns: Mapping[str, Any]) -> dict[str, Any]:
    """Return the cells in JSON's types, with dates and bytes as text. Cells that cannot be converted are left out."""
    converted: dict[str, Any] = {}
    for column, cell in columns.items():
        with suppress(ValueError):
            # The parser limits the nesting depth. The list stands in for the level that `RewardRow` adds later.
            converted |= from_json(to_json([{column: cell}]))[0]
    return converted
