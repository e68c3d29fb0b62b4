"""The data pipeline: `prepare` turns a user's files into the token sequences of a run.

It loads, parses and tokenizes the rows, truncates the documents, splits off a validation set, and packs the documents
into sequences. It holds a few blocks of rows at a time. The first block of each source decides the sequence length
and the validation set. The sources are then interleaved, and a mixture of more than one block becomes shards.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, dropwhile, groupby, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

import torch

from sentinel_market.engine.config.metrics import MAX_SOURCE_CURVES
from sentinel_market.engine.config.spec import PPM
from sentinel_market.engine.config.tool_format import ToolFormat
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.corpus.sequences import IGNORED, Corpus, Sequences, mix_sequences
from sentinel_market.engine.corpus.shards import write_shards
from sentinel_market.engine.corpus.vocabulary import NO_VOCABULARY
from sentinel_market.train.data.cache import TokenCache, find_folder
from sentinel_market.train.data.errors import NoDataError
from sentinel_market.train.data.loading.sources import (
    Data,
    DataFile,
    DataSource,
    get_data_name,
    open_sources,
    require_no_validation_file,
)
from sentinel_market.train.data.mixing import Stream, interleave
from sentinel_market.train.data.packing import pack_documents, pack_pairs, separate_documents, shuffled
from sentinel_market.train.data.parsing.columns import ColumnMap
from sentinel_market.train.data.parsing.reward_rows import as_json
from sentinel_market.train.data.prompts import PromptTask
from sentinel_market.train.data.report import DataReport, Span
from sentinel_market.train.data.splitting import (
    DEFAULT_VALIDATION_PPM,
    count_tokens,
    is_far_from,
    parse_share,
    remove_overlap,
    split_off_validation,
)
from sentinel_market.train.data.tokenization.chat_template import TemplateSource
from sentinel_market.train.data.tokenization.documents import Document, DocumentGroup
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.rows import EncodedRow, encode_files
from sentinel_market.train.data.tokenization.template_option import make_saved_template
from sentinel_market.train.data.tokenization.tools import detect_tool_format
from sentinel_market.train.data.trained_rows import TrainedRows, encode_trained, save_trained
from sentinel_market.train.data.truncation import choose_seq_len, cut_texts, drop_long_pairs, truncate_examples
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

BLOCK_TOKENS: Final = 1 << 25
"""A block of rows ends after this many tokens."""
MAX_VALIDATION_TOKENS: Final = 1 << 21
"""A separate validation set is read up to this many tokens, because every party of a job downloads it."""
_MIN_FIRST_BLOCK: Final = 65_536
"""However small its share of the budget, a source's first block has this many tokens to split a validation set off."""
_MIN_ROW_TOKENS: Final = 64
"""A row counts as at least this many tokens, because its Python objects take more memory than its tokens."""
TEXT_PROMPT_LEN: Final = 16
"""A sample of plain text has no prompt of its own, so its first tokens, up to this many, are the prompt."""
_MAX_SAMPLES: Final = 1000
_MAX_PRETRAINING_SEQ_LEN: Final = 8192
"""The longest default. A configuration with a longer context describes a model that was extended after pretraining."""

_Row = TypeVar("_Row", EncodedRow, DocumentGroup)
_Truncate: TypeAlias = "Callable[..., list[DocumentGroup]]"


@dataclass(frozen=True)
class Sample:
    """A validation prompt and its reference answer. For plain text: a prefix and its continuation."""

    prompt_tokens: list[int]
    prompt: str
    answer: str
    num_answer_tokens: int
    has_prompt: bool = True
    row: RewardRow = field(default_factory=RewardRow)


@dataclass(frozen=True)
class PreparedData:
    """The result of `prepare`.

    Attributes:
        corpus: The packed training and validation sequences.
        report: The statistics and warnings for the user.
        samples: At most 1,000 samples of the validation set, in random order.
        chat: Whether the prompts are in the format of the chat template.
        saved_template: The result's chat template, which has the system message and the arguments of most chats.
        tool_format: How the template writes calls, if the model will answer prompts with tools.
    """

    corpus: Corpus
    report: DataReport
    samples: list[Sample]
    chat: bool
    saved_template: TemplateSource
    tool_format: ToolFormat | None


class _Source:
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
        reopen: Callable[[], DataSource],
        share: float,
        size: float,
        make_encoder: Callable[[], Encoder],
        report: DataReport,
    ) -> None:
        report.left_out += files.left_out
        self._encode = partial(encode_files, files.name, column_map=column_map)
        self._make_encoder = make_encoder
        self.reader = self._encode(files.train, encoder=make_encoder(), report=report)
        rows = _take_block(self.reader, size)
        if not _has_training_rows(rows):  # Test rows may come first, and fill the block of a small budget.
            rows += _take_block(self.reader, share * BLOCK_TOKENS)
        self._num_first_rows = len(rows)
        self._has_splits = _has_training_rows(rows)
        ppm = parse_share(validation)
        validation_rows = _read_validation(
            files, validation if ppm is None else None, column_map, encoder=make_encoder(), report=report
        )
        if self._has_splits:
            rows, validation_rows = _apply_split_column(rows, validation_rows, report, may_validate=ppm is None)
        else:
            report.unused_columns.add("split")  # It would leave no training row.
        if column_map.has_reset:
            distinct = _tell_copies_apart(rows + validation_rows, report)
            rows, validation_rows = distinct[: len(rows)], distinct[len(rows) :]
        self.name = files.name
        self.share = share
        self.rows = rows
        self.validation_rows = validation_rows
        self.validation_from = report.validation_from if validation_rows else files.name
        self._reopen = reopen
        self._block_tokens = size / 16  # The later blocks are smaller, so that little is read beyond the budget.
        self._is_read = self._has_later_blocks = False
        self._ppm = DEFAULT_VALIDATION_PPM if ppm is None else ppm
        self._column_map = column_map
        self._report = report
        self._train: list[DocumentGroup] = []

    def split(self, truncate: _Truncate, seq_len: int, seed: int, earlier: TrainedRows) -> list[DocumentGroup]:
        """Return the validation groups, and keep the rest of the first block for `read_epoch`."""
        groups = self._train = truncate(self.name, self.rows, seq_len)
        if self.validation_rows:
            groups = truncate(self.validation_from, self.validation_rows, seq_len)
        elif not self._ppm:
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
        wanted = max(1, count_tokens(groups) * self._ppm // PPM)
        self._train, validation = split_off_validation(untrained, wanted, seed, trained=trained)
        if trained:  # The report explains why the validation set may be small or empty.
            return validation
        self._report.misses_share |= is_far_from(count_tokens(validation), wanted)
        if not validation:
            pairs = self._column_map.pairs
            more = "pairs for at least 2 different prompts" if pairs else "more text or at least 2 different examples"
            raise ConfigError(f"{self.name} is too small for a validation split; provide {more}, or add --validation 0")
        return validation

    def read_epoch(
        self, truncate: _Truncate, seq_len: int, validation: list[DocumentGroup], earlier: TrainedRows
    ) -> Iterator[DocumentGroup]:
        """Yield each training group once. The groups of earlier stages come last, and the report counts them."""
        read_blocks = partial(self._read_blocks, truncate, seq_len, validation)
        has_trained, is_first_epoch = False, not self._is_read
        for trained, untrained in map(earlier.separate, read_blocks()):
            has_trained |= bool(trained)
            if trained and is_first_epoch:
                note = "an earlier stage has trained on the text, so it comes last, and cannot serve for validation"
                self._report.notes[note] += len(trained)
            yield from cut_texts(untrained, seq_len)
        if has_trained:
            for trained, _ in map(earlier.separate, read_blocks()):
                for group in cut_texts(trained, seq_len):
                    self._report.repeated_tokens += group.num_tokens
                    yield group

    def _read_blocks(
        self, truncate: _Truncate, seq_len: int, validation: list[DocumentGroup]
    ) -> Iterator[list[DocumentGroup]]:
        """Yield the training groups of each block, except those that are in the validation set of any source."""
        report = DataReport() if self._is_read else self._report  # Only the first pass reports what it drops.
        rows: Iterator[EncodedRow] = self.reader
        if self._has_later_blocks:  # The reader has ended, and only the first block is still in memory.
            all_rows = self._encode(self._reopen().train, encoder=self._make_encoder(), report=report)
            rows = islice(all_rows, self._num_first_rows, None)
        self._is_read = True
        # A lone source that has split its own validation set off has no overlap with it.
        may_overlap = self.share < 1 or self.validation_rows
        yield _drop_overlap(self._train, validation, report) if may_overlap else self._train
        while block := _take_block(rows, self._block_tokens):
            self._has_later_blocks = True
            if self._has_splits:
                block = _drop_other_splits(block, report)
            with suppress(ConfigError):  # No row of this block is left, which the report shows.
                yield _drop_overlap(truncate(self.name, block, seq_len, report=report), validation, report)


def prepare(
    data: Data,
    tokenizer: PreTrainedTokenizerBase,
    *,
    weights: Sequence[float] = (),
    tokens: int | None = None,
    mapping: str = "",
    prompt: str = "",
    completion: str = "",
    seq_len: int = 0,
    max_seq_len: int,
    validation: Data | float = "",
    earlier_data: Sequence[str] = (),
    seed: int = 0,
    pairs: bool = False,
    packing: bool = True,
    from_scratch: bool = False,
    task: PromptTask | None = None,
) -> PreparedData:
    """Load, tokenize, split and pack a dataset, as docs/data.md describes. The result is deterministic.

    Args:
        data: A file, a folder, a pattern such as `part-*.jsonl`, a data set of the hub, rows in memory, or a list of
            such sources.
        weights: The relative share of the tokens for each source. A source that ends is then repeated up to `tokens`.
            Without `tokens`, the data ends with the first source that ends.
        tokens: The number of training tokens after which to stop reading. By default everything is read.
        mapping: The `--map` option, which assigns columns to fields, as in `prompt=question,completion=answer`.
        prompt: The template of `--prompt`, such as `{story} {question}`.
        completion: The template of `--completion`.
        seq_len: The tokens of a sequence; 0 chooses it from the data.
        max_seq_len: The model's context length.
        validation: The validation data, or the share of the tokens to split off for it, which may be 0. By default it
            is the data's own validation or test split, or else 5 %.
        earlier_data: The digests of the corpora of earlier stages. Their training rows are read last, and stay out of
            the validation set.
        pairs: Whether each row is a preference pair. It then gets a sequence of its own; see docs/train.md.
        packing: Whether documents may share a sequence. Turn it off for recurrent layers, which leak state across them.
        from_scratch: Whether the model has no weights. Text then fills its sequences, by default to the context length.
        task: For GRPO. Each row is then a prompt with a reference answer, in its own sequence; see docs/grpo.md.

    Raises:
        ConfigError: The data or a setting cannot be used.
    """
    if not 0 <= seq_len <= max_seq_len:
        raise ConfigError(f"the sequence length {seq_len} does not fit the model; choose 1 to {max_seq_len}")
    encoder, folder = Encoder(tokenizer), find_folder(tokenizer)
    report = DataReport()
    column_map = ColumnMap.parse(mapping, prompt=prompt, completion=completion, pairs=pairs, prompts=task is not None)
    if task:
        column_map = replace(column_map, has_code=task.sampling.has_code, environment=task.sampling.environment)

    # Steps 1 to 3: load, parse and tokenize.
    # Only supervised data is sharded, so pairs and prompts are one block.
    block_tokens = math.inf if pairs or task else BLOCK_TOKENS
    opened = open_sources(data)
    is_mixture = len(opened) > 1
    column_map = replace(column_map, is_optional=is_mixture and not column_map.templates)

    def shuffle(files: DataSource) -> DataSource:
        if tokens:  # The budget may end before the last file, and files are often sorted by topic or date.
            random.Random(seed).shuffle(files.train)
        return files

    def reopen(index: int) -> DataSource:
        return shuffle(open_sources(data)[index])

    sources = []
    for index, share in enumerate(normalize_weights(weights, len(opened))):
        files = shuffle(opened[index])
        if is_mixture:
            require_no_validation_file(files)
        size = min(share * block_tokens, max(share * (tokens or math.inf), _MIN_FIRST_BLOCK))
        sources.append(
            _Source(
                files,
                validation,
                column_map,
                reopen=partial(reopen, index),
                share=share,
                size=size,
                make_encoder=lambda: encoder.with_cache(TokenCache(folder)),
                report=report,
            )
        )
        if parse_share(validation) is None and get_data_name(validation):
            validation = 0  # The user's validation set has been read with the first source, and serves all.

    # Steps 4 and 5: truncate and split.
    rows = [row for source in sources for row in source.rows + source.validation_rows]
    completion_len = task.sampling.max_tokens if task else 0
    is_pretraining = from_scratch and any(row.group.is_text for row in rows)
    if not seq_len and is_pretraining:
        seq_len = min(max_seq_len, _MAX_PRETRAINING_SEQ_LEN)
    elif not seq_len:
        seq_len = min(choose_seq_len(rows, max_seq_len, pairs=pairs) + completion_len, max_seq_len)
    truncate = partial(drop_long_pairs if pairs else truncate_examples, max_seq_len=max_seq_len, report=report)
    if task:
        truncate = partial(task.keep_gradable, encoder=encoder, report=report)
    earlier = TrainedRows(earlier_data)
    validation_streams = []
    source_indices: dict[tuple[bytes, ...], int] = {}
    for index, source in enumerate(sources):
        part = source.split(truncate, seq_len, seed, earlier)
        source_indices |= {group.fingerprints: index for group in part}
        if part:
            validation_streams.append(Stream(source.validation_from, partial(cut_texts, part, seq_len), source.share))
    if is_mixture:
        report.validation_from = ", ".join(stream.name for stream in validation_streams)
    validation_groups = list(interleave(validation_streams, keep_shares=bool(weights)))
    streams = [
        Stream(source.name, partial(source.read_epoch, truncate, seq_len, validation_groups, earlier), source.share)
        for source in sources
    ]
    mixture = interleave(streams, keep_shares=bool(weights), tokens=tokens)

    # Step 6: pack.
    pack: Callable[..., Sequences] = (
        partial(pack_documents, fill=is_pretraining or bool(tokens)) if packing else separate_documents
    )
    if pairs:
        pack = pack_pairs
    pack_part = partial(pack, seq_len=seq_len, seed=seed, padding_id=encoder.end_id)
    if task:
        pack_part = partial(task.pack, seq_len=seq_len, seed=seed, columns=report.reward_columns)

    trained_blocks = []

    def pack_train(groups: list[DocumentGroup]) -> Sequences:
        if report.tokens:
            log.info("Tokenizing the data: %s tokens so far.", f"{report.tokens:,}")
        sequences = pack_part(groups)
        trained_blocks.append(encode_trained(groups))
        report.tokens += count_tokens(groups)
        report.trained_tokens += int(torch.count_nonzero(sequences.targets != IGNORED))
        return sequences

    shards: tuple[str, ...] = ()
    train = _take_block(mixture, block_tokens)
    next_group = next(mixture, None)
    if next_group is None:
        sequences = pack_train(train)
    else:
        # These iterators are lazy, so only one of the later blocks is in memory at a time.
        later_blocks = iter(partial(_take_block, chain([next_group], mixture), block_tokens), [])
        shards, sequences = write_shards(map(pack_train, chain([train], later_blocks)), seq_len, seed=seed)
    for source in sources:
        source.reader.close()  # A reader that has not ended now reports what it has read.
    missing = (column_map.main | column_map.companions).keys() - report.used_columns
    if missing:
        raise ConfigError(
            f"no row of {get_data_name(data)} has a column {min(missing)} that fits this role; correct --map"
        )
    corpus = Corpus(sequences, pack_part(validation_groups), task.vocabulary if task else NO_VOCABULARY, shards=shards)
    if len(validation_streams) > 1 and len(sources) <= MAX_SOURCE_CURVES and not task:
        # Each source has validation rows of its own, and so a loss of its own.
        parts = [
            pack_part([group for group in validation_groups if source_indices[group.fingerprints] == index])
            for index in range(len(sources))
        ]
        mixed, validation_sources = mix_sequences(parts)
        corpus = replace(corpus, validation=mixed, validation_sources=validation_sources)
    save_trained(corpus.digest, trained_blocks)

    if is_mixture:
        report.sources = [(stream.name, stream.tokens) for stream in streams]
    report.epochs = [
        (stream.name, stream.tokens / stream.epoch_tokens) for stream in streams if stream.tokens > stream.epoch_tokens
    ]
    report.knows_earlier_rows = not earlier.missing
    if weights and not tokens:
        report.left_out.append("what remains of the other sources when the first one ends; --tokens repeats that one")
    report.fills_budget = tokens is not None and report.tokens >= tokens
    report.seq_len = seq_len
    report.sequences = corpus.num_rows
    report.validation_tokens = count_tokens(validation_groups)
    report.pairs = pairs
    report.prompts = task is not None
    report.validation_sequences = len(corpus.validation)
    report.example, report.rejected_example = _make_preview(train[0], encoder, pairs=pairs)
    if task:
        report.example[-1] = Span(" | ".join(train[0].documents[0].row.references), learned=True)
    samples = _untruncated(shuffled(validation_groups, seed), rows)
    chats = [document for group in train for document in group.documents if document.is_chat]
    return PreparedData(
        corpus=corpus,
        report=report,
        samples=make_samples(samples, encoder, pairs=pairs),
        chat=bool(chats),
        tool_format=find_tool_format(train + validation_groups if task else validation_groups, encoder, column_map),
        saved_template=make_saved_template(tokenizer, chats) if chats else tokenizer.chat_template or "",
    )


def find_tool_format(groups: list[DocumentGroup], encoder: Encoder, column_map: ColumnMap) -> ToolFormat | None:
    """Return the format of the calls that can answer these prompts, if they have tools. Raises ConfigError."""
    chats = [group.documents[0] for group in groups]
    tools = {tool["function"]["name"]: tool for chat in chats for tool in chat.tools}
    if not (tools or column_map.environment):
        return None
    arguments = dict(chats[0].template_kwargs)
    if column_map.environment and any(chat.template_kwargs != arguments for chat in chats):
        raise ConfigError("the rows differ in chat_template_kwargs, which all episodes share; make them equal")
    try:
        return detect_tool_format(encoder, list(tools.values()), arguments)
    except ConfigError:
        if column_map.prompts:
            raise
        return None  # SFT and DPO can learn any format. Their metrics then get the calls as text.


def normalize_weights(weights: Sequence[float], num_sources: int) -> list[float]:
    """Return each source's share of the tokens. Raises ConfigError unless each source has one weight, or none has."""
    weights = weights or [1] * num_sources
    if len(weights) != num_sources:
        raise ConfigError(f"--data-weights needs one number for each source; give {num_sources}, not {len(weights)}")
    return [weight / math.fsum(weights) for weight in weights]


def _take_block(rows: Iterable[_Row], max_tokens: float) -> list[_Row]:
    block, num_tokens = [], 0
    for row in rows:
        block.append(row)
        num_tokens += max(row.num_tokens, _MIN_ROW_TOKENS)
        if num_tokens >= max_tokens:
            break
    return block


def _read_validation(
    source: DataSource, validation: Data | None, column_map: ColumnMap, *, encoder: Encoder, report: DataReport
) -> list[EncodedRow]:
    """Return the validation rows that the user or the data names, if any.

    `validation` is None if the user asked for a fraction of the training rows. The data's own split is not used then.
    """

    def read(name: str, files: list[DataFile]) -> list[EncodedRow]:
        with closing(encode_files(name, files, column_map=column_map, encoder=encoder, report=report)) as rows:
            return _take_block(rows, MAX_VALIDATION_TOKENS)

    # The first of these that has rows is taken: the user's choice, the validation files, the test files.
    validation_rows: list[EncodedRow] = []
    opened = list(source.train)
    other_files = source.validation + source.test
    if validation is not None and get_data_name(validation):
        report.validation_from = get_data_name(validation)
        for given in open_sources(validation):
            files = given.evaluation_files
            validation_rows += read(given.name, files)
            opened += files
            other_files += given.train + given.validation + given.test
            report.left_out += given.left_out
    for files in (source.validation, source.test):
        if files and not validation_rows and validation is not None:
            label = files[0].name + (f" and {len(files) - 1} more" if len(files) > 1 else "")
            opened += files
            try:
                validation_rows = read(label, files)
                report.validation_from = label
            except NoDataError as error:  # Test files often have no answers.
                report.left_out.append(str(error))
    opened_paths = {Path(file.name).resolve() for file in opened}
    unopened = {file.name for file in other_files if Path(file.name).resolve() not in opened_paths}
    report.left_out += [f"{name} is used for neither training nor validation" for name in sorted(unopened)]
    return validation_rows


def _apply_split_column(
    rows: list[EncodedRow], validation_rows: list[EncodedRow], report: DataReport, *, may_validate: bool
) -> tuple[list[EncodedRow], list[EncodedRow]]:
    """Return the training and validation rows by their column `split`."""
    for split in ("validation", "test"):
        if validation_rows or not may_validate:
            break
        validation_rows = [row for row in rows if row.split == split]
        if validation_rows:
            report.validation_from = f"the rows of the {split} split"
            rows = [row for row in rows if row.split != split]
    return _drop_other_splits(rows, report), validation_rows


def _has_training_rows(rows: list[EncodedRow]) -> bool:
    return any(row.split in (None, "train") for row in rows)


def _drop_other_splits(rows: list[EncodedRow], report: DataReport) -> list[EncodedRow]:
    for row in rows:
        if row.split not in (None, "train"):
            reason = f"the column split says {row.split}, but that split is not used for validation"
            report.drop(reason, row.group.location)
    return [row for row in rows if row.split in (None, "train")]


def _tell_copies_apart(rows: list[EncodedRow], report: DataReport) -> list[EncodedRow]:
    """Give each row its own identity if most rows are copies. They are then placeholders for the tasks of `reset`."""
    if 2 * len({row.group.fingerprints for row in rows}) > len(rows):
        return rows
    report.notes["copies may be in both splits, because reset is assumed to draw the task"] = len(rows)
    return [replace(row, group=row.group.with_identity(index.to_bytes(8))) for index, row in enumerate(rows)]


def _drop_overlap(
    groups: list[DocumentGroup], validation: list[DocumentGroup], report: DataReport
) -> list[DocumentGroup]:
    kept, overlap = remove_overlap(groups, validation)
    for group in overlap:
        report.drop("also in the validation set", group.location)
    return kept


def _make_preview(group: DocumentGroup, encoder: Encoder, *, pairs: bool) -> tuple[list[Span], list[Span]]:
    """Return the `example` and the `rejected_example` of the report."""
    if not pairs:
        return _decode_spans(group.documents[-1], encoder), []
    chosen, rejected = group.documents
    rejected_answer = dropwhile(lambda span: not span.learned, _decode_spans(rejected, encoder))
    return _decode_spans(chosen, encoder), list(rejected_answer)


def _decode_spans(document: Document, encoder: Encoder) -> list[Span]:
    """Return the text of a document, divided where the loss begins or ends."""
    ids = document.ids.tolist()
    spans: list[Span] = []
    end = 0
    shown = ""
    for is_learned, run in groupby(document.learned.tolist()):
        end += len(list(run))
        # A token's text can depend on the one before it. So the text is decoded from its beginning.
        text = encoder.decode(ids[:end])
        spans.append(Span(text[len(shown) :], is_learned))
        shown = text
    return spans


def _untruncated(groups: list[DocumentGroup], rows: list[EncodedRow]) -> list[DocumentGroup]:
    """Return examples as they were before truncation, because a metric needs the end of a reference answer."""
    originals = {(row.group.location, row.group.fingerprints): row.group for row in rows}
    return [group if group.is_text else originals.get((group.location, group.fingerprints), group) for group in groups]


def make_samples(groups: list[DocumentGroup], encoder: Encoder, *, pairs: bool) -> list[Sample]:
    """Return the prompts and the reference answers of the first 1,000 documents."""
    if pairs:
        documents = [group.documents[0] for group in groups]  # These are the chosen sides.
    else:
        documents = [document for group in groups for document in group.documents]
    samples = [_make_sample(document, encoder) for document in documents[:_MAX_SAMPLES]]
    columns = {name for sample in samples for name in sample.row.columns}
    return [replace(sample, row=sample.row.with_columns(columns)) for sample in samples]


def _make_sample(document: Document, encoder: Encoder) -> Sample:
    """Split a document into its prompt and its first answer."""
    ids = document.ids.tolist()
    # The added False ends an answer that reaches the end of the document.
    learned = [*document.learned.tolist(), False]
    start = learned.index(True, 1) if document.has_prompt else min(TEXT_PROMPT_LEN, len(ids) // 2)
    prompt = encoder.decode(ids[:start], skip_special_tokens=True)
    answer_ids = ids[start : learned.index(False, start)]
    answer = next(iter(document.row.references), encoder.read_response(ids[:start], answer_ids).answer)
    if document.is_chat and not encoder.template.is_raw:
        answer = answer.strip()
    num_answer_tokens = len(answer_ids) - 1  # This counts the reasoning, but not the end token.
    references = document.row.references or (answer,)
    row = replace(document.row, prompt=document.row.prompt or prompt, references=references)
    row = replace(row, columns=as_json(row.columns))
    return Sample(ids[:start], document.question or prompt, answer, num_answer_tokens, document.has_prompt, row)
