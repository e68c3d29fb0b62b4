"""Fixtures for the tests of the quote."""

import json
from copy import deepcopy
from typing import Any

import pytest

from sentinel_market.train.data.prepare import PreparedData, prepare
from sentinel_market.train.data.settings import DataSettings

_prepared: dict[str, PreparedData] = {}


def prepare_once(data: Any, tokenizer: Any, options: DataSettings) -> PreparedData:
    """Call `prepare`, or copy its earlier result for the same rows in memory, tokenizer and options."""
    has_rows = isinstance(data, list) and all(isinstance(row, dict) for row in data)
    if not has_rows or options.split.validation or options.split.earlier_data:
        return prepare(data, tokenizer, options)
    settings = tokenizer.backend_tokenizer.to_str(), tokenizer.special_tokens_map, tokenizer.chat_template
    key = json.dumps([data, settings, repr(options)])
    if key not in _prepared:
        _prepared[key] = prepare(data, tokenizer, options)
    return deepcopy(_prepared[key])


@pytest.fixture(autouse=True)
def _tokenize_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Most tests quote the same rows, and tokenizing those takes as long as the quote itself."""
    monkeypatch.setattr("sentinel_market.train.planning.data.prepare", prepare_once)
