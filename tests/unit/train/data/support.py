"""Writes data, and shows token by token what a corpus teaches."""

import json
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.engine.corpus.sequences import IGNORED, Sequences, token_ids
from sentinel_market.train.data.prepare import PreparedData
from sentinel_market.utils.errors import ConfigError
from testbed.preparing import prepare_with
from tests.unit.train.data.templates import get_tokenizer

OTHER_ROW = {"messages": [{"role": "user", "content": "Other?"}, {"role": "assistant", "content": "Other."}]}


def user(content: Any, **keys: Any) -> dict[str, Any]:
    return {"role": "user", "content": content, **keys}


def assistant(content: Any, **keys: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": content, **keys}


def system(content: Any) -> dict[str, Any]:
    return {"role": "system", "content": content}


def write(name: str, content: str | bytes) -> str:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content.encode() if isinstance(content, str) else content)
    return name


def jsonl(rows: Any) -> str:
    return "".join(json.dumps(row) + "\n" for row in rows)


def unpack_tokens(part: Sequences) -> list[tuple[list[int], list[bool]]]:
    """Return the ids of each document, and which of them have a loss. Each target must be the next token."""
    documents = []
    for row, targets in zip(part.tokens, part.targets.tolist(), strict=True):
        ids = token_ids(row).tolist()
        borders = (row < 0).nonzero().flatten().tolist()
        for start, stop in zip([0, *borders], [*borders, len(ids)], strict=True):
            trained = [position for position in range(start, stop) if targets[position] != IGNORED]
            assert all(targets[position] == ids[position + 1] for position in trained[:-1])
            learned = [False] + [position in trained for position in range(start, trained[-1] + 1)]
            documents.append(([*ids[start : trained[-1] + 1], targets[trained[-1]]], learned))
    return documents


def split_answers(ids: list[int], mask: list[Any]) -> list[tuple[list[int], list[int]]]:
    """Return each answer of a loss mask as the tokens before it, and its own tokens."""
    starts = [index for index in range(1, len(ids)) if mask[index] and not mask[index - 1]]
    return [(ids[:start], ids[start : [*map(bool, mask), False].index(False, start)]) for start in starts]


def marked_texts(part: Sequences, tokenizer: Any) -> list[str]:
    """Return the text of each document, with the learned tokens in «guillemets»."""
    texts = []
    for ids, learned in unpack_tokens(part):
        runs = groupby(zip(learned, ids, strict=True), key=lambda pair: pair[0])
        spans = [(is_learned, tokenizer.decode([token for _, token in run])) for is_learned, run in runs]
        texts.append("".join(f"«{text}»" if is_learned else text for is_learned, text in spans))
    return sorted(texts)


def prepare_rows(rows: list[Any], family: str = "smollm2", **settings: Any) -> PreparedData:
    """Prepare the rows as a JSONL file, and train on all of them."""
    validation = write("other.jsonl", jsonl([settings.pop("other_row", OTHER_ROW)]))
    settings = {"max_seq_len": 1024, "validation": validation} | settings
    return prepare_with(write("a.jsonl", jsonl(rows)), get_tokenizer(family), **settings)


def get_refusal(rows: list[Any], family: str = "smollm2", **settings: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        prepare_rows(rows, family, **settings)
    return str(caught.value)


def report_text(prepared: PreparedData) -> str:
    return " ".join(prepared.report.sentences())
