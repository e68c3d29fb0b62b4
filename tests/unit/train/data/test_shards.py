"""Data that is larger than a block: how it is read, which rows its shards hold, and in which order they are trained."""

import gzip
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.engine.config.spec import SHARD_MAGIC, ModelSection, ParallelismSection, StartSection, TrainSpec
from sentinel_market.engine.corpus.sequences import IGNORED, Corpus, Sequences
from sentinel_market.engine.corpus.shard_codec import decode_shard, encode_shard
from sentinel_market.engine.corpus.shards import MissingShardError, ShardError, make_shard_reader, open_local_shards
from sentinel_market.engine.steps.inputs import list_remaining_shards, list_shards, read_corpus, step_batch, train_batch
from sentinel_market.estimates.lengths import require_true_lengths
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.loading.files import read_rows
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.planning.continuation import EarlierRun, prepare_continuation
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.errors import ConfigError, MalformedError
from sentinel_market.utils.files import cache_folder
from testbed.models import make_job_spec, with_corpus
from testbed.preparing import prepare_with
from tests.unit.train.data.support import jsonl, marked_texts, write

TOKENIZER = byte_tokenizer()
SEQ_LEN = 8
ROWS = [{"text": f"row {number:03d}"} for number in range(200)]


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A block has 50 rows, and a shard 8 sequences."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("sentinel_market.engine.config.spec.SHARD_TOKENS", 8 * SEQ_LEN)
    monkeypatch.setattr("sentinel_market.train.data.reading.BLOCK_TOKENS", 50 * 64)
    monkeypatch.setattr("sentinel_market.train.data.loading.files.CHUNK_BYTES", 100)


def prepare_corpus(model: ModelSection, rows: list[Any] = ROWS, **settings: Any) -> tuple[TrainSpec, Corpus]:
    corpus = prepare_with(write("a.jsonl", jsonl(rows)), TOKENIZER, seq_len=SEQ_LEN, max_seq_len=64, **settings).corpus
    model = replace(model, seq_len=SEQ_LEN, vocab_size=len(TOKENIZER))
    spec = with_corpus(make_job_spec(model, batch_size=4, eval_sequences=0), corpus)
    return spec, read_corpus(spec, corpus.to_bytes())


def read_texts(corpus: Corpus, rows: range) -> list[str]:
    return marked_texts(corpus.load(list(rows))[0], TOKENIZER)


@pytest.mark.slow
def test_shards_hold_the_rows_of_one_file_mixed_across_blocks(
    lora: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, corpus = prepare_corpus(lora, validation=0)
    assert prepare_corpus(lora, validation=0)[1].digest == corpus.digest
    monkeypatch.setattr("sentinel_market.train.data.reading.BLOCK_TOKENS", 200 * 64)
    _, whole = prepare_corpus(lora, validation=0)

    assert len(corpus.shards) == 23
    assert len(corpus.train) == 16
    assert whole.shards == ()
    assert read_texts(corpus, range(200)) == marked_texts(whole.train, TOKENIZER)
    first_shard = read_texts(corpus, range(8))
    assert first_shard[0] < read_texts(corpus, range(200))[50] < read_texts(corpus, range(200))[150] < first_shard[-1]


def test_later_blocks_leave_out_validation_rows_and_other_splits(lora: ModelSection) -> None:
    _, corpus = prepare_corpus(lora, [*ROWS, *ROWS[:50], {"text": "test", "split": "test"}], validation=0.2)

    validation = marked_texts(corpus.validation, TOKENIZER)
    assert len(validation) == 10
    assert corpus.num_rows == 230
    assert set(validation).isdisjoint(read_texts(corpus, range(230)))


def test_an_epoch_reads_each_row_once_and_fetches_each_shard_once_as_listed(lora: ModelSection) -> None:
    spec, local = prepare_corpus(lora, validation=0)
    fetched = []
    fetch = open_local_shards(local)
    corpus = read_corpus(spec, local.to_bytes(), lambda digest: fetched.append(digest) or fetch(digest))

    batches = [step_batch(spec, corpus, cursor).microbatches[0].tokens for cursor in range(50)]

    assert len({tuple(row.tolist()) for batch in batches for row in batch}) == 200
    assert fetched == list_shards(spec, corpus, range(50)) != list(corpus.shards)
    assert sorted(fetched) == sorted(corpus.shards)
    endless = replace(spec, training=replace(spec.training, steps=10**9))
    assert sorted(list_remaining_shards(endless, corpus, 7)) == sorted(corpus.shards)
    assert list_shards(spec, corpus, range(1, 3)) == fetched[:2]
    assert list_shards(spec, corpus, range(50, 100)) != fetched
    assert list_shards(replace(spec, start=StartSection(sequences=8)), corpus, range(1)) == fetched[1:2]


def test_replicas_read_each_row_once_and_share_no_shard(lora: ModelSection) -> None:
    spec, corpus = prepare_corpus(lora, validation=0)
    training = replace(spec.training, steps=50, local_steps=20)
    spec = replace(spec, training=training, parallelism=ParallelismSection(replicas=3))

    rows = [row for replica in range(3) for row in train_batch(spec, corpus, replica, 0).tokens.tolist()]
    shards = [shard for replica in range(3) for shard in list_shards(spec, corpus, spec.remaining_batches(replica, 0))]

    assert len(rows) == len(set(map(tuple, rows))) == 200
    assert sorted(shards) == sorted(corpus.shards)
    assert set(list_shards(spec, corpus, spec.remaining_batches(0, 13))) < set(list_remaining_shards(spec, corpus, 13))


def test_a_corpus_with_shards_is_priced_as_full_rows(lora: ModelSection) -> None:
    spec, corpus = prepare_corpus(lora, validation=0)
    with pytest.raises(ConfigError, match="states 7"):
        require_true_lengths(replace(spec, data=replace(spec.data, mean_length=7)), corpus)


@pytest.mark.slow
def test_a_continuation_writes_deleted_shards_again() -> None:
    run = prepare_run(str(tiny_model()), write("a.jsonl", jsonl(ROWS)), TrainOptions(seq_len=SEQ_LEN))
    spec = replace(make_job_spec(run.request.model).train_spec, data=run.request.data)
    shutil.rmtree(cache_folder() / "shards")
    with pytest.raises(MissingShardError):
        step_batch(spec, read_corpus(spec, run.data), 0)

    earlier = EarlierRun(spec=spec, source=run.source, data=run.data, start=StartSection(), blobs=())
    assert prepare_continuation(earlier, {}).request.shape.sequences == run.report.sequences

    assert step_batch(spec, read_corpus(spec, run.data), 0).num_targets
    uncompressed = replace(spec, data=replace(spec.data, shard_bytes=0))
    with pytest.raises(ConfigError, match="--data"):
        prepare_continuation(replace(earlier, spec=uncompressed), {})


def too_large() -> bytes:
    raise MalformedError("too large")


def uniform_shard(token: int, target: int, num_rows: int = 8) -> bytes:
    ones = torch.ones((num_rows, SEQ_LEN), dtype=torch.int32)
    return encode_shard(Sequences(token * ones, target * ones))


@pytest.mark.parametrize(
    ("fetch", "problem"),
    [
        (too_large, "more than 200"),
        (lambda: uniform_shard(2**30, 1), "more than 200"),
        (lambda: SHARD_MAGIC, "header"),
        (lambda: b"X" + uniform_shard(1, 1)[1:], "header"),
        (lambda: SHARD_MAGIC + bytes([32, 0, 0, 0, 0]), "header"),
        (lambda: SHARD_MAGIC + bytes([1, 255, 255, 255, 255]), "header"),
        (lambda: SHARD_MAGIC + bytes([1, 90, 0, 0, 0]) + b"\xff" * 180, "737,280 positions"),
        (lambda: uniform_shard(1, 1, num_rows=7), "56 positions"),
        (lambda: uniform_shard(1, 1)[:-1], "22 bytes"),
        (lambda: uniform_shard(1, 1) + b"0", "24 bytes"),
        (lambda: uniform_shard(1, 10), "outside the model's vocabulary"),
        (lambda: uniform_shard(1, IGNORED), "masked"),
    ],
)
def test_a_hostile_shard_is_refused(fetch: Any, problem: str) -> None:
    with pytest.raises(ShardError, match=problem):
        make_shard_reader(lambda _: fetch(), seq_len=SEQ_LEN, vocab_size=10, max_bytes=200)("0" * 64)


def test_a_shard_has_the_same_bytes_on_every_machine() -> None:
    tokens, targets = torch.tensor([[[9, 1, ~2, 3]], [[IGNORED, 7, 3, 4]]], dtype=torch.int32)
    assert encode_shard(Sequences(tokens, targets)) == SHARD_MAGIC + bytes.fromhex(
        "04 04000000 0200040001000400 193247"
    )


@pytest.mark.parametrize("bits", [1, 16, 17, 31])
@pytest.mark.parametrize("irregular_share", [0, 0.001, 0.5])
def test_a_shard_keeps_any_rows_and_text_takes_one_id_per_token(bits: int, irregular_share: float) -> None:
    length = 20_000
    generator = torch.Generator().manual_seed(0)
    ids, others = torch.randint(2**bits, (2, 1, length), generator=generator).int()
    has_mark, is_masked, differs = torch.rand((3, 1, length), generator=generator) < irregular_share
    targets = torch.where(differs, others, ids.roll(-1)).masked_fill(is_masked, IGNORED)
    rows = Sequences(torch.where(has_mark, ~ids, ids), targets)

    shard = encode_shard(rows)

    decoded = decode_shard(shard, length)
    assert decoded.tokens.equal(rows.tokens)
    assert decoded.targets.equal(rows.targets)
    assert len(shard) / length < bits / 8 + 0.01 + 16 * irregular_share


@pytest.mark.parametrize("content", [b"", b"\xff" * 2000], ids=["empty", "overwritten"])
def test_a_damaged_index_makes_local_shards_absent(lora: ModelSection, content: bytes) -> None:
    spec, corpus = prepare_corpus(lora, validation=0)
    fetch = open_local_shards(corpus)
    assert spec.data.shard_bytes == max(len(fetch(digest)) for digest in corpus.shards)
    (path,) = (cache_folder() / "shards").iterdir()
    path.write_bytes(content)
    assert not any(map(fetch, corpus.shards))


def test_a_file_is_read_in_chunks_of_whole_lines() -> None:
    rows: Iterator[Any] = read_rows(Path(write("a.jsonl.gz", gzip.compress(jsonl(ROWS).encode() + b"\xff"))))
    assert [next(rows) for _ in range(190)] == ROWS[:190]
    assert list(rows)[-1].location == "line 201 of a.jsonl.gz"

    text = "caf\u00e9 au lait\n" * 30
    chunks = [row["text"] for row in read_rows(Path(write("a.txt", text)))]
    assert len(chunks) == 4
    assert "".join(chunks) == text
    assert list(read_rows(Path(write("b.txt", text.encode("utf-16"))))) == [{"text": text}]
