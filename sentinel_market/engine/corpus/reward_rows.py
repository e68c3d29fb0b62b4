"""The dataset row of a prompt. It is stored with the corpus, and only the submitter reads it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace

from pydantic import JsonValue, TypeAdapter
from pydantic_core import to_json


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
        missing = sorted(set(names) - self.columns.keys())
        return replace(self, columns=self.columns | dict.fromkeys(missing))

    def to_bytes(self) -> bytes:
        """Return the row as JSON."""
        return to_json(_ROW.dump_python(self, exclude_defaults=True))  # `dump_json` writes infinity as null.

    @classmethod
    def from_bytes(cls, data: bytes) -> RewardRow:
        """Undo `to_bytes`."""
        return _ROW.validate_json(data)


_ROW = TypeAdapter(RewardRow)
