"""From the user's data to the corpus of a job: read, make tokens, hold out, pack."""

from __future__ import annotations

import bisect
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

import blake3
import numpy as np
import torch

from sentinel_market.data.corpus import Corpus, Sequences
from sentinel_market.data.documents import Document, Encoder, chat_template, prompt_tokens
from sentinel_market.data.examples import (
    ColumnsError,
    Layout,
    RowError,
    example_of,
    layout_of,
    parse_mapping,
    unknown_columns,
)
from sentinel_market.data.files import NoDataError, Row, open_source
from sentinel_market.data.report import Report
from sentinel_market.errors import ConfigError
from sentinel_market.models.packing import IGNORED

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

__all__ = ["Prepared", "Report", "Sample", "chat_template", "prepare", "prompt_tokens"]

_TEXT_SEQ_LEN = 256
_TEXT_PROMPT_LEN = 16
_MAX_SAMPLES = 1000
_MILLION = 1_000_000


@dataclass(frozen=True)
class Sample:
    """A held-out prompt and its true answer. For plain text: the beginning of a piece, and the rest of it."""

    prompt_tokens: list[int]
    prompt: str
    answer: str


@dataclass(frozen=True)
class Prepared:
    """``held_out`` has at most 1,000 samples. ``chat``: whether prompts went through ``chat_template``.

    ``system`` is the system message that most training chats share, or empty. A new prompt needs it too.
    """

    corpus: Corpus
    report: Report
    held_out: list[Sample]
    chat: bool
    system: str


def prepare(
    source: str,
    tokenizer: PreTrainedTokenizerBase,
    *,
    mapping: str = "",
    seq_len: int = 0,
    max_seq_len: int,
    held_out: str = "",
    validation_ppm: int = 50_000,
    seed: int = 0,
) -> Prepared:
    """Read a file, a folder, a pattern such as ``part-*.jsonl`` or a data set of the hub; see docs/data.md.

    ``seq_len`` is in tokens; 0 chooses it from the data. ``held_out`` is a second source; without it,
    ``validation_ppm`` millionths of the tokens are held out. The same arguments give the same bytes.
    ConfigError for data or settings that cannot be used.
    """
    if not 0 <= seq_len <= max_seq_len:
        raise ConfigError(f"the sequence length {seq_len} does not fit the model; choose 1 to {max_seq_len}")
    if not held_out and not 0 < validation_ppm < _MILLION:
        raise ConfigError(f"the held-out share is {validation_ppm} ppm; choose 1 to 999999 (50000 is 5 %)")
    layout, encoder, report = parse_mapping(mapping), Encoder(tokenizer), Report()
    validation = _read(held_out, layout, encoder, report) if held_out else []
    train = _read(source, layout, encoder, report)
    seq_len = seq_len or min(_choose_seq_len(train + validation), max_seq_len)
    if held_out:
        validation = _fit(held_out, validation, seq_len, report)
        train = _without(_fit(source, train, seq_len, report), validation, report)
        if not train:
            raise ConfigError(f"everything in {source} is also in the held-out data {held_out}; hold out other data")
    else:
        # A single short text needs several pieces, so that one of them can be held out.
        single_text = len(train) == 1 and not train[0].chat
        length = min(seq_len, max(len(train[0]) // 8, 4)) if single_text else seq_len
        train, validation = _split(_fit(source, train, length, report), validation_ppm, seed)
        if not validation:
            raise ConfigError(
                f"{source} is too small to hold a part out; give more text or at least 2 different examples"
            )

    corpus = Corpus(*(_pack(part, seq_len, encoder.end, seed) for part in (train, validation)))
    report.seq_len, report.sequences = seq_len, len(corpus.train)
    report.tokens, report.held_out_tokens = sum(map(len, train)), sum(map(len, validation))
    report.trained_tokens = int(torch.count_nonzero(corpus.train.targets != IGNORED))
    systems = Counter(document.system for document in train if document.chat)
    system = next((text for text, count in systems.most_common(1) if 2 * count > systems.total()), "")
    samples = [_sample(document, tokenizer) for document in validation[:_MAX_SAMPLES]]
    return Prepared(corpus, report, samples, bool(systems), system)


def _read(source: str, mapping: Layout, encoder: Encoder, report: Report) -> list[Document]:
    documents, left_out = [], []
    dropped: Counter[str] = Counter()
    for name, rows in open_source(source):
        try:
            found, reasons = _read_file(name, rows, mapping, encoder)
        except NoDataError as error:
            left_out.append(error)
        else:
            documents += found
            dropped += reasons
            report.files += 1
    if not documents and dropped:
        raise ConfigError(f"no row of {source} can be used: {dropped.most_common(1)[0][0]}; correct the rows")
    if not documents:
        # Advice about columns helps more than a word about the README or a picture beside the tables.
        raise max(left_out, key=lambda error: isinstance(error, ColumnsError))
    report.documents += len(documents) + dropped.total()
    report.left_out += map(str, left_out)
    for reason in dropped.elements():
        report.drop(reason)
    return documents


def _read_file(
    name: str, rows: Iterator[Row], mapping: Layout, encoder: Encoder
) -> tuple[list[Document], Counter[str]]:
    """The documents, and how many rows were dropped for which reason. NoDataError if no row has a layout."""
    documents, understood = [], False
    dropped: Counter[str] = Counter()
    first: Row = {}
    for row in rows:
        first = first or row
        if not (layout := layout_of(row, mapping)):
            dropped["a column is missing"] += 1
            continue
        understood = True
        try:
            documents += encoder.documents(example_of(row, layout))
        except RowError as error:
            dropped[str(error)] += 1
    if not understood:
        raise unknown_columns(name, first, mapping)
    return documents, dropped


def _choose_seq_len(documents: list[Document]) -> int:
    """A multiple of 8 that holds every example, except the few that are far longer than 99 % of them."""
    examples = sorted(len(document) for document in documents if document.chat) or [1]
    usual = examples[(len(examples) - 1) * 99 // 100]
    longest = max(length for length in examples if length <= 2 * usual)
    # Little text gets short sequences, so that an epoch still has several steps.
    texts = [len(document) for document in documents if not document.chat]
    for_text = min(_TEXT_SEQ_LEN, max(texts, default=0), max(sum(texts) // 64, 32))
    return (max(longest, for_text) + 7) // 8 * 8


def _fit(source: str, documents: list[Document], length: int, report: Report) -> list[Document]:
    """Documents of at most ``length`` positions: a long text in pieces, a long example without its end."""
    fitting = []
    for document in documents:
        if not document.chat:
            fitting += [document.piece(start, length) for start in range(0, len(document), length)]
        elif document.learned[1 : length + 1].any():
            fitting.append(document.piece(0, length))
            report.cut += len(document) > length
        else:
            report.drop(f"the prompt alone is longer than {length} tokens")
    if not fitting:
        raise ConfigError(
            f"every prompt of {source} is longer than {length} tokens; use longer sequences or shorter prompts"
        )
    return fitting


def _key(document: Document, seed: int = 0) -> bytes:
    return bytes(blake3.blake3(f"{seed}:".encode() + document.ids.tobytes()).digest())


def _without(train: list[Document], validation: list[Document], report: Report) -> list[Document]:
    held = {_key(document) for document in validation}
    kept = [document for document in train if _key(document) not in held]
    for _ in range(len(train) - len(kept)):
        report.drop("also in the held-out data")
    return kept


def _split(documents: list[Document], ppm: int, seed: int) -> tuple[list[Document], list[Document]]:
    """The training part and the held-out part. All copies of a document go to the same part."""
    copies: dict[bytes, list[Document]] = {}
    for document in documents:
        copies.setdefault(_key(document, seed), []).append(document)
    wanted = sum(map(len, documents)) * ppm
    validation = []
    # Repeated documents come last: one of them could take most of the data out of training.
    for key in sorted(copies, key=lambda key: (len(copies[key]), key))[:-1]:
        held = copies.pop(key)
        validation += held
        wanted -= sum(map(len, held)) * _MILLION
        if wanted <= 0:
            break
    return [document for group in copies.values() for document in group], validation


def _pack(documents: list[Document], seq_len: int, padding: int, seed: int) -> Sequences:
    """In a shuffled order, each document goes into the fullest sequence that has room for all of it."""
    shortest, rows, places = min(map(len, documents)), 0, []
    free: list[tuple[int, int]] = []  # (room, row), sorted
    for document in random.Random(seed).sample(documents, len(documents)):
        index = bisect.bisect_left(free, (len(document), 0))
        room, row = free.pop(index) if index < len(free) else (seq_len, rows)
        rows = max(rows, row + 1)
        places.append((document, row, seq_len - room))
        if room - len(document) >= shortest:
            bisect.insort(free, (room - len(document), row))
    tokens, targets = (np.full((rows, seq_len), value, np.int32) for value in (padding, IGNORED))
    for document, row, start in places:
        span = slice(start, start + len(document))
        tokens[row, span] = document.ids[:-1]
        targets[row, span] = np.where(document.learned[1:], document.ids[1:], IGNORED)
        if start:
            tokens[row, start] = ~tokens[row, start]
    return Sequences(torch.from_numpy(tokens), torch.from_numpy(targets))


def _sample(document: Document, tokenizer: PreTrainedTokenizerBase) -> Sample:
    ids, learned = document.ids.tolist(), [*document.learned.tolist(), False]
    start = learned.index(True) if document.chat else min(_TEXT_PROMPT_LEN, len(ids) // 2)
    prompt, answer = (
        str(tokenizer.decode(part, skip_special_tokens=True, clean_up_tokenization_spaces=False))
        for part in (ids[:start], ids[start : learned.index(False, start)])
    )
    return Sample(ids[:start], document.question or prompt, answer.strip() if document.chat else answer)
