"""The inputs of a reward: a row of the dataset, and a completion of its prompt."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Any

from pydantic import JsonValue, TypeAdapter
from pydantic_core import to_json

Message = dict[str, Any]
"""A message of a chat, as TRL has it: `role` and `content`, and maybe `tool_calls`, reasoning, or a tool's `name`."""


@dataclass(frozen=True, kw_only=True)
class RewardRow:
    """A row of the dataset, as rewards see it.

    Attributes:
        prompt: A text, or the messages of a chat. It is the entry of `prompts` for a Python function.
        references: The reference answers. Matching any one of them counts as correct.
        columns: The other cells by the names of their columns, which a Python function gets as keywords.
        location: The row's place for error messages, such as "row 7 of train.jsonl".
    """

    prompt: str | list[dict[str, JsonValue]] = ""
    references: tuple[str, ...] = ()
    columns: dict[str, JsonValue] = field(default_factory=dict)
    location: str = ""

    def with_columns(self, names: Collection[str]) -> RewardRow:
        """Return a copy that has all these columns. Missing cells are None."""
        return replace(self, columns=self.columns | dict.fromkeys(sorted(set(names) - self.columns.keys())))

    def to_bytes(self) -> bytes:
        """Return the row as JSON."""
        return to_json(_ROW.dump_python(self, exclude_defaults=True))  # `dump_json` writes infinity as null.

    @classmethod
    def from_bytes(cls, data: bytes) -> RewardRow:
        """Undo `to_bytes`."""
        return _ROW.validate_json(data)


_ROW = TypeAdapter(RewardRow)


@dataclass(frozen=True, kw_only=True)
class Completion:
    """A model's completion of a prompt.

    Attributes:
        text: The whole text without special tokens, which a Python function gets.
        answer: The final answer, which built-in rewards get. It is empty if the reasoning is unfinished.
        reasoning: The thoughts before the final answer, without their markers.
        finished: Whether the model has ended the completion itself, before the limit on its tokens.
        transcript: A whole episode, or a continued text with its prompt, for people. Only a finished model has one.
        tokens: The token ids, with the stop token if there is one.
        messages: The chat after the prompt: the model's turns, and the replies of its tools.
    """

    text: str
    answer: str
    reasoning: str = ""
    finished: bool = True
    tokens: tuple[int, ...] = ()
    transcript: str = ""
    messages: tuple[Message, ...] = ()


@dataclass(frozen=True)
class TrainerState:
    """The progress of a run, with the names of `transformers.TrainerState`.

    Attributes:
        global_step: The number of finished steps.
        max_steps: The number of steps of the whole run.
    """

    global_step: int = 0
    max_steps: int = 1


FIRST_STEP = TrainerState()
"""The state that a reward gets where there is no run, as in a quote's trial."""
