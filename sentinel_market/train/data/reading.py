"""Reads each source of a dataset in blocks of tokenized rows, so that only a few blocks are in memory at a time.

`data.prepare` calls `read_sources`. Each `Source` then gives its part of the validation set, and its training groups.
"""

from __future__ import annotations

import math
import os
import random
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from sentinel_market.engine.config.spec import PPM
from sentinel_market.train.data.cache import TokenCache, find_folder
from sentinel_market.train.data.counter import ProgressCounter
from sentinel_market.train.data.earlier import open_sources_as
from sentinel_market.train.data.errors import NoDataError
from sentinel_market.train.data.loading.sources import (
    Data,
    DataFile,
    DataSource,
    Split,
    get_data_name,
    require_no_validation_file,
)
from sentinel_market.train.data.parsing.columns import ColumnMap
from sentinel_market.train.data.report import DataReport
from sentinel_market.train.data.settings import MixSettings, SequenceSettings
from sentinel_market.train.data.splitting import (
    DEFAULT_VALIDATION_PPM,
    HeldOut,
    collect_prompts,
    count_tokens,
    is_far_from,
    remove_overlap,
    separate_by_prompt,
    split_off_validation,
)
from sentinel_market.train.data.tokenization.documents import DocumentGroup
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.rows import EncodedRow, encode_files
from sentinel_market.train.data.trained_rows import TrainedRows
from sentinel_market.train.data.truncation import cut_texts, truncate_examples
from sentinel_market.train.options import parse_share
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import expand_path
from sentinel_market.utils.text import escape_controls

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

BLOCK_TOKENS: Final = 1 << 25
"""A block of rows ends after this many tokens."""
MAX_VALIDATION_TOKENS: Final = 1 << 21
"""A separate validation set is read up to this many tokens, because every party of a job downloads it."""
_MIN_FIRST_BLOCK: Final = 65_536
"""A small budget never shrinks a source's first block below this many tokens.

The validation set is split off that block.
"""
_MIN_ROW_TOKENS: Final = 64
"""A row counts as at least this many tokens, because its Python objects take more memory than its tokens."""
_PROGRESS_SECONDS: Final = 10.0

_UNUSED_TEST: Final = "which stays unused for `sentinel evaluate` unless --validation names it"
_UNUSED_TEST_ROWS: Final = (
    "the column split says test, which stays unused; for `sentinel evaluate`, move these rows to a file of their own"
)
_OTHER_VALIDATION: Final = "pass other data or a fraction to --validation"


class Source:
    """One source. Its first block of `size` tokens and its validation set are read at once, and the rest on demand.

    Attributes:
        share: Its share of the tokens, from 0 to 1.
        rows: The training rows of the first block.
        validation_rows: Its separate validation set, if it has one.
        validation_from: The name of that set, or else of the source.
    """

    def __init__(
        self,
        files: DataSource,
        validation: Data | float,
        column_map: ColumnMap,
        *,
        encoding: str,
        reopen: Callable[[], DataSource],
        share: float,
        size: float,
        make_encoder: Callable[[], Encoder],
        report: DataReport,
    ) -> None:
        report.left_out += files.left_out
        self.name = files.name
        self._column_map = column_map
        self._make_encoder = make_encoder
        self._encoding = encoding
        self._read_as = column_map.read_as
        self._own_report = DataReport()  # It covers this source's training files, until `close` adds it to `report`.
        self._reader = self._encode(files.train, self._own_report)
        rows = take_block(self._reader, size)
        if not _has_training_rows(rows):  # Test rows may come first, and fill the block of a small budget.
            rows += take_block(self._reader, share * BLOCK_TOKENS)
        # The reader counts its rows only at its end, so `close` checks a source that is longer than this block.
        self._require_most_rows(self._own_report, files.name)
        self._num_first_rows = len(rows)
        self._uses_split_column = _has_training_rows(rows)
        ppm = parse_share(validation)
        self._validation_report = DataReport()
        named_validation = validation if ppm is None else None
        rows, validation_rows = self._find_validation(files, named_validation, column_map, rows=rows)
        if not self._uses_split_column:
            report.unused_columns.add("split")  # Following this column would leave no training row.
        report.validation_from = self._validation_report.validation_from or report.validation_from
        report.validation_is_cut |= self._validation_report.validation_is_cut
        self.share = share
        self.rows = rows
        self.validation_rows = validation_rows
        self.validation_from = report.validation_from if validation_rows else files.name
        self._reopen = reopen
        self._block_tokens = size / 16  # The later blocks are smaller, so that little is read beyond the budget.
        self._has_begun_reading = False
        self._has_later_blocks = False
        self._validation_ppm = DEFAULT_VALIDATION_PPM if ppm is None else ppm
        self._report = report
        self._train: list[DocumentGroup] = []

    def _encode(self, files: Sequence[DataFile], report: DataReport) -> Generator[EncodedRow]:
        rows = encode_files(self.name, files, column_map=self._column_map, encoder=self._make_encoder(), report=report)
        progress = ProgressCounter(f"rows of {escape_controls(self.name)} tokenized", None, seconds=_PROGRESS_SECONDS)
        with closing(rows):
            for row in rows:
                progress.advance()
                yield row

    def _find_validation(
        self, files: DataSource, validation: Data | None, column_map: ColumnMap, *, rows: list[EncodedRow]
    ) -> tuple[list[EncodedRow], list[EncodedRow]]:
        """Return the training rows among `rows`, and the validation rows. `_read_validation` explains `validation`."""
        own_splits: tuple[Split, ...] = () if validation is None else ("validation",)
        if own_splits and self._read_as == "0.29":  # That release fell back on the test split.
            own_splits = ("validation", "test")
            files = replace(files, validation=files.validation or files.test)
        if self._uses_split_column and _names_own_rows(validation, files, rows):
            validation = ""
            own_splits = ("validation", "test")
        report = self._validation_report
        validation_rows = _read_validation(
            files, validation, column_map, encoding=self._encoding, encoder=self._make_encoder(), report=report
        )
        if not self._uses_split_column:
            return rows, validation_rows
        if not validation_rows:
            rows, validation_rows = _take_own_split(rows, own_splits, report)
        return _drop_other_splits(rows, self._own_report), validation_rows

    def split(
        self, lengths: SequenceSettings, earlier: TrainedRows, *, seed: int, shared_prompts: set[bytes]
    ) -> list[DocumentGroup]:
        """Return the validation groups, and keep the rest of the first block for `read_epoch`."""
        self._train = _truncate(self.name, self.rows, lengths, self._own_report)
        self._require_most_rows(self._own_report, self.name)
        groups = self._train
        if self.validation_rows:
            groups = _truncate(self.validation_from, self.validation_rows, lengths, self._validation_report)
            self._require_most_rows(self._validation_report, self.validation_from)
        elif not self._validation_ppm:
            return []
        if earlier.missing:
            raise ConfigError(
                f"{earlier.missing[0]} is missing or damaged, so the rows on which an earlier stage has trained are "
                "unknown; repeat that stage's command with a new --out until it shows its plan, or start a new stage "
                "with --validation 0"
            )
        trained, untrained = earlier.separate(groups)
        if self.validation_rows:
            if trained:
                note = "an earlier stage has trained on the text, so it cannot serve for validation"
                self._report.notes[note] += len(trained)
            return untrained

        # The source has no validation set of its own, so one is split off its untrained groups.
        wanted_tokens = max(1, count_tokens(groups) * self._validation_ppm // PPM)
        trained_prompts = collect_prompts(trained) | earlier.find_prompts(untrained)
        new_answers, candidates = separate_by_prompt(untrained, trained_prompts - shared_prompts)
        if new_answers:
            note = "an earlier stage has trained on the prompt, so it cannot serve for validation"
            self._report.notes[note] += len(new_answers)
        self._train, validation = split_off_validation(
            candidates, wanted_tokens, seed, trained=trained + new_answers, shared_prompts=shared_prompts
        )
        if trained or new_answers:  # The report explains why the validation set may be small or empty.
            return validation
        self._report.misses_share |= is_far_from(count_tokens(validation), wanted_tokens)
        if not validation:
            raise ConfigError(
                f"{self.name} is too small for a validation split; provide more text or at least 2 different examples, "
                "or add --validation 0"
            )
        return validation

    def read_epoch(self, lengths: SequenceSettings, held_out: HeldOut, earlier: TrainedRows) -> Iterator[DocumentGroup]:
        """Yield each training group once. The groups of earlier stages come last, and the report counts them."""
        has_trained = False
        is_first_epoch = not self._has_begun_reading
        for block in self._read_blocks(lengths, held_out):
            trained, untrained = earlier.separate(block)
            has_trained |= bool(trained)
            if trained and is_first_epoch:
                note = "an earlier stage has trained on the text, so it comes last, and cannot serve for validation"
                self._report.notes[note] += len(trained)
            yield from cut_texts(untrained, lengths.seq_len)
        if has_trained:
            for block in self._read_blocks(lengths, held_out):
                trained, _ = earlier.separate(block)
                for group in cut_texts(trained, lengths.seq_len):
                    self._report.repeated_tokens += group.num_tokens
                    yield group

    def close(self) -> None:
        """Stop reading, and add the source's statistics to the report. Raises ConfigError if most rows are dropped."""
        self._reader.close()  # The reader reports its rows and columns only when it ends.
        self._require_most_rows(self._own_report, self.name)
        self._report.add(self._own_report)
        self._report.add(self._validation_report)

    def _require_most_rows(self, report: DataReport, name: str) -> None:
        if self._read_as != "0.29":
            report.require_most_rows(name)

    def _read_blocks(self, lengths: SequenceSettings, held_out: HeldOut) -> Iterator[list[DocumentGroup]]:
        """Yield the training groups of each block, except those that are in the validation set of any source."""
        report = DataReport() if self._has_begun_reading else self._own_report  # Only the first pass reports drops.
        rows: Iterator[EncodedRow] = self._reader
        if self._has_later_blocks:  # An earlier pass has used up the reader, and only the first block was kept.
            all_rows = self._encode(self._reopen().train, report)
            rows = islice(all_rows, self._num_first_rows, None)
        self._has_begun_reading = True
        # Overlap needs several sources or a separate validation set. `split_off_validation` itself leaves none.
        may_overlap = self.share < 1 or self.validation_rows
        yield _drop_overlap(self._train, held_out, report) if may_overlap else self._train
        while block := take_block(rows, self._block_tokens):
            self._has_later_blocks = True
            if self._uses_split_column:
                block = _drop_other_splits(block, report)
            with suppress(ConfigError):  # Truncation has dropped every row of this block, and has reported that.
                groups = _truncate(self.name, block, lengths, report)
                yield _drop_overlap(groups, held_out, report)


def read_sources(
    data: Data,
    column_map: ColumnMap,
    mix: MixSettings,
    *,
    encoding: str,
    validation: Data | float,
    seed: int,
    tokenizer: PreTrainedTokenizerBase,
    encoder: Encoder,
    report: DataReport,
) -> list[Source]:
    """Open each source, and tokenize its first block and its separate validation set. Raises ConfigError."""
    cache_folder = find_folder(tokenizer) / column_map.read_as
    opened = open_sources_as(data, encoding, column_map.read_as)
    is_mixture = len(opened) > 1
    column_map = replace(column_map, is_optional=is_mixture and not column_map.templates)

    def shuffle(files: DataSource) -> DataSource:
        if mix.tokens:  # The budget may end before the last file, and files are often sorted by topic or date.
            random.Random(seed).shuffle(files.train)
        return files

    def reopen(index: int) -> DataSource:
        return shuffle(open_sources_as(data, encoding, column_map.read_as)[index])

    def make_encoder() -> Encoder:
        return encoder.with_cache(TokenCache(cache_folder))

    sources = []
    for index, share in enumerate(normalize_weights(mix.weights, len(opened))):
        files = shuffle(opened[index])
        if is_mixture:
            require_no_validation_file(files)
        size = share * BLOCK_TOKENS
        if mix.tokens:
            needed_tokens = max(share * mix.tokens, _MIN_FIRST_BLOCK)
            size = min(size, needed_tokens)
        source = Source(
            files,
            validation,
            column_map,
            encoding=encoding,
            reopen=partial(reopen, index),
            share=share,
            size=size,
            make_encoder=make_encoder,
            report=report,
        )
        sources.append(source)
        if parse_share(validation) is None and get_data_name(validation):
            validation = 0  # The user's validation set has been read with the first source, and serves all.
    return sources


def normalize_weights(weights: Sequence[float], num_sources: int) -> list[float]:
    """Return each source's share of the tokens. Raises ConfigError unless each source has one weight, or none has."""
    weights = weights or [1] * num_sources
    if len(weights) != num_sources:
        raise ConfigError(f"--data-weights needs one number for each source; give {num_sources}, not {len(weights)}")
    return [weight / math.fsum(weights) for weight in weights]


def take_block[Row: (EncodedRow, DocumentGroup)](rows: Iterable[Row], max_tokens: float) -> list[Row]:
    """Return the next rows, up to and including the one that reaches `max_tokens`."""
    block = []
    num_tokens = 0
    for row in rows:
        block.append(row)
        num_tokens += max(row.num_tokens, _MIN_ROW_TOKENS)
        if num_tokens >= max_tokens:
            break
    return block


def _read_validation(
    source: DataSource,
    validation: Data | None,
    column_map: ColumnMap,
    *,
    encoding: str,
    encoder: Encoder,
    report: DataReport,
) -> list[EncodedRow]:
    """Return the validation rows that the user or the data names, if any.

    `validation` is None if the user asked for a fraction of the training rows. The data's own split is not used then.
    """

    def read(name: str, files: list[DataFile]) -> list[EncodedRow]:
        with closing(encode_files(name, files, column_map=column_map, encoder=encoder, report=report)) as rows:
            block = take_block(rows, MAX_VALIDATION_TOKENS)
            if next(rows, None) is not None:
                report.validation_is_cut = True
            return block

    # The user's choice comes before the validation files. Test files are read only as the user's choice.
    validation_rows: list[EncodedRow] = []
    opened = list(source.train)
    other_files = list(source.validation)
    test_files = list(source.test)
    if validation is not None and get_data_name(validation):
        report.validation_from = get_data_name(validation)
        for given in open_sources_as(validation, encoding, column_map.read_as):
            files = given.evaluation_files
            validation_rows += read(given.name, files)
            opened += files
            other_files += given.train + given.validation
            test_files += given.test
            report.left_out += given.left_out
    if source.validation and not validation_rows and validation is not None:
        label = source.validation[0].name
        if len(source.validation) > 1:
            label += f" and {len(source.validation) - 1} more"
        opened += source.validation
        try:
            validation_rows = read(label, source.validation)
            report.validation_from = label
        except NoDataError as error:
            report.left_out.append(str(error))
    for name in _list_unopened(other_files, opened):
        report.left_out.append(f"{name} is used for neither training nor validation")
    if names := _list_unopened(test_files, opened):
        subject = f"{names[0]} is" if len(names) == 1 else f"{names[0]} and {len(names) - 1} more are"
        report.left_out.append(f"{subject} a test split, {_UNUSED_TEST}")
    return validation_rows


def _list_unopened(files: list[DataFile], opened: list[DataFile]) -> list[str]:
    opened_paths = {Path(file.name).resolve() for file in opened}
    return sorted({file.name for file in files if Path(file.name).resolve() not in opened_paths})


def _names_own_rows(validation: Data | None, source: DataSource, rows: list[EncodedRow]) -> bool:
    """Return whether `--validation` names the training data itself, whose column `split` holds rows out."""
    if not isinstance(validation, str | os.PathLike):
        return False
    is_same_path = expand_path(validation).resolve() == expand_path(source.name).resolve()
    return is_same_path and any(row.split in ("validation", "test") for row in rows)


def _take_own_split(
    rows: list[EncodedRow], splits: Sequence[Split], report: DataReport
) -> tuple[list[EncodedRow], list[EncodedRow]]:
    """Return the remaining rows, and the rows of the first of these splits that the column `split` names."""
    for split in splits:
        validation_rows = [row for row in rows if row.split == split]
        if validation_rows:
            report.validation_from = f"the rows of the {split} split"
            return [row for row in rows if row.split != split], validation_rows
    return rows, []


def _truncate(name: str, rows: list[EncodedRow], lengths: SequenceSettings, report: DataReport) -> list[DocumentGroup]:
    return truncate_examples(name, rows, lengths.seq_len, max_seq_len=lengths.max_seq_len, report=report)


def _has_training_rows(rows: list[EncodedRow]) -> bool:
    return any(row.split in (None, "train") for row in rows)


def _drop_other_splits(rows: list[EncodedRow], report: DataReport) -> list[EncodedRow]:
    for row in rows:
        if row.split == "test":
            report.exclude(_UNUSED_TEST_ROWS, row.group.location)
        elif row.split == "validation":
            reason = "the column split says validation, but that split is not used for validation"
            report.exclude(reason, row.group.location)
    return [row for row in rows if row.split in (None, "train")]


def _drop_overlap(groups: list[DocumentGroup], held_out: HeldOut, report: DataReport) -> list[DocumentGroup]:
    kept, overlap = remove_overlap(groups, held_out.groups)
    for group in overlap:
        report.drop("also in the validation set", group.location, way_out=_OTHER_VALIDATION)
    other_answers, kept = separate_by_prompt(kept, held_out.prompts)
    for group in other_answers:
        report.drop("its prompt is in the validation set", group.location, way_out=_OTHER_VALIDATION)
    return kept
