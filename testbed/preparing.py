"""Runs the data pipeline with its settings as plain keywords, which tests can merge and parametrize."""

from __future__ import annotations

from dataclasses import fields
from typing import TYPE_CHECKING, Any, Final

from sentinel_market.train.data.loading.sources import Data
from sentinel_market.train.data.prepare import PreparedData, prepare
from sentinel_market.train.data.settings import DataSettings, MixSettings, RowSettings, SequenceSettings, SplitSettings

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_GROUPS: Final[dict[str, Any]] = {
    "rows": RowSettings,
    "mix": MixSettings,
    "split": SplitSettings,
    "sequences": SequenceSettings,
}


def prepare_with(data: Data, tokenizer: PreTrainedTokenizerBase, **keywords: Any) -> PreparedData:
    """Call `prepare`. Each keyword is `seed`, or a field of one of the groups of `DataSettings`."""
    groups = {}
    for name, group_class in _GROUPS.items():
        values = {}
        for field in fields(group_class):
            if field.name in keywords:
                values[field.name] = keywords.pop(field.name)
        groups[name] = group_class(**values)
    return prepare(data, tokenizer, DataSettings(**groups, **keywords))
