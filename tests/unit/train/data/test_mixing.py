"""Several sources and streams: their shares, their validation set, and how far they are read."""

import errno
import gzip
import json
from collections import Counter
from collections.abc import Iterator
from compression.zstd import CompressionParameter, ZstdCompressor
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import datasets
import pyarrow
import pytest

from sentinel_market.engine.corpus.sequences import IGNORED, Corpus, Sequences
from sentinel_market.engine.corpus.shards import make_shard_reader, open_local_shards, write_shards
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.loading.files import read_rows
from sentinel_market.train.data.prepare import PreparedData
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.planning.data import rebuild_data
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.errors import ConfigError, DiskError
from testbed.models import make_job_spec
from testbed.preparing import prepare_with
from tests.unit.train.data.support import jsonl, marked_texts, report_text, write

TOKENIZER = byte_tokenizer()


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.reading._MIN_FIRST_BLOCK", 2000)
    monkeypatch.setattr("sentinel_market.train.data.reading.MAX_VALIDATION_TOKENS", 3000)
    monkeypatch.setattr("sentinel_market.train.data.loading.files.CHUNK_BYTES", 8000)


def run(data: Any, **settings: Any) -> PreparedData:
    return prepare_with(data, TOKENIZER, **{"seq_len": 64, "max_seq_len": 512} | settings)


def make_text(letter: str, words: range) -> str:
    """Return distinct words of 16 tokens, which are spelled with the two cases of one letter."""
    return "".join(f"{word:015b}\n" for word in words).replace("0", letter).replace("1", letter.upper())


def make_rows(letter: str, count: int, words: int = 4, column: str = "text") -> list[dict[str, str]]:
    return [{column: make_text(letter, range(row * words, (row + 1) * words))} for row in range(count)]


def measure_shares(part: Sequences) -> dict[str, float]:
    text = TOKENIZER.decode(part.targets[part.targets != IGNORED].tolist(), skip_special_tokens=True)
    counts = Counter(filter(str.isalpha, text.lower()))
    return {letter: count / counts.total() for letter, count in counts.items()}


def read_shard(corpus: Corpus, digest: str) -> Sequences:
    return make_shard_reader(
        open_local_shards(corpus), seq_len=64, vocab_size=len(TOKENIZER), max_bytes=corpus.shard_bytes
    )(digest)


def zstd(text: str) -> bytes:
    return bytes(pyarrow.compress(text.encode(), "zstd"))


def failing_stream(rows: list[dict[str, str]]) -> datasets.IterableDataset:
    def generate() -> Iterator[dict[str, str]]:
        yield from rows
        raise ConnectionError("the link is down")

    return datasets.IterableDataset.from_generator(generate)


def test_weights_are_shares_of_tokens_and_nothing_far_beyond_the_budget_is_read() -> None:
    sources = [
        Path(write("a.txt", make_text("a", range(3000)).encode() + b"\xff")),
        write("books.jsonl.zst", zstd(jsonl(make_rows("b", 30, words=300)) + "{")),
        failing_stream(make_rows("c", 100)),
    ]
    prepared = run(sources, weights=[5, 3, 2], tokens=20_000)

    wanted = {"a": 0.5, "b": 0.3, "c": 0.2}
    assert measure_shares(prepared.corpus.train) == pytest.approx(wanted, rel=0.02)
    assert measure_shares(prepared.corpus.validation) == pytest.approx(wanted, abs=0.06)
    assert 20_000 <= prepared.report.tokens < 20_064
    assert prepared.report.files == 3
    assert "% of the tokens are from the IterableDataset at index 2." in report_text(prepared)


def test_a_row_that_is_longer_than_the_budget_gets_only_its_share() -> None:
    sources = [write("book.jsonl", jsonl(make_rows("a", 1, words=300))), write("b.jsonl", jsonl(make_rows("b", 20)))]
    assert run(sources, tokens=1280, validation=0).report.sources == [("book.jsonl", 640), ("b.jsonl", 640)]


@pytest.mark.parametrize("block_tokens", [600, 1 << 25])
def test_a_source_below_its_share_is_repeated_evenly(block_tokens: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.reading.BLOCK_TOKENS", block_tokens)
    write("b/1.jsonl", jsonl([*make_rows("b", 10), {"text": ""}]))
    write("b/2.jsonl", jsonl(make_rows("c", 10)))
    sources = [write("a.jsonl", jsonl(make_rows("a", 100))), "b"]
    prepared = run(sources, weights=[1, 1], tokens=2 * 3 * 19 * 64, validation=make_rows("c", 1))
    corpus = replace(prepared.corpus, read_shard=lambda digest: read_shard(prepared.corpus, digest))
    texts = Counter(marked_texts(corpus.load(list(range(corpus.num_rows)))[0], TOKENIZER))

    assert Counter(texts.values()) == {1: 3 * 19, 3: 19}
    assert texts.keys().isdisjoint(marked_texts(corpus.validation, TOKENIZER))
    assert prepared.report.epochs == [("b", 3)]
    assert "3.00 times" in prepared.report.warnings()[0]
    assert [len(locations) for locations in prepared.report.dropped.values()] == [1, 1]


def test_a_source_that_ends_is_not_repeated_without_weights_and_a_budget() -> None:
    sources = [write("a.jsonl", jsonl(make_rows("a", 100))), write("b.jsonl", jsonl(make_rows("b", 20)))]
    assert dict(run(sources).report.sources) == {"a.jsonl": 95 * 64, "b.jsonl": 19 * 64}
    assert dict(run(sources, tokens=60 * 64).report.sources) == {"a.jsonl": 41 * 64, "b.jsonl": 19 * 64}
    assert measure_shares(run(sources, weights=[3, 1]).corpus.train)["a"] == pytest.approx(0.75, abs=0.01)
    assert run("b.jsonl", tokens=4000).report.tokens == 19 * 64
    with pytest.raises(ConfigError, match="2, not 3"):
        run(sources, weights=[1, 1, 1])


def test_a_huge_validation_split_is_bounded_and_displaces_no_other_source() -> None:
    splits = datasets.IterableDatasetDict(
        train=datasets.Dataset.from_list(make_rows("a", 40)).to_iterable_dataset(),
        validation=failing_stream(make_rows("v", 100)),
    )
    sources = [splits, write("b.jsonl", jsonl(make_rows("b", 80)))]

    assert measure_shares(run(sources).corpus.validation).keys() == {"v", "b"}
    assert measure_shares(run(sources, weights=[1, 1]).corpus.validation)["b"] > 0.4
    given = [write(f"{letter}.txt", make_text(letter, range(4))) for letter in "xy"]
    validation = run(sources, weights=[1, 1], validation=given).corpus.validation
    assert measure_shares(validation).keys() == {"x", "y"}
    assert len(validation) == 2


def test_a_row_that_one_source_holds_out_is_not_trained_on_from_another() -> None:
    rows = make_rows("a", 40)
    corpus = run([write("a.jsonl", jsonl(rows)), write("b.jsonl", jsonl(rows[:10]))], validation=0.3).corpus
    assert set(marked_texts(corpus.validation, TOKENIZER)).isdisjoint(marked_texts(corpus.train, TOKENIZER))


def test_a_test_file_that_a_shell_has_expanded_is_not_trained_on() -> None:
    sources = [write(name, jsonl(make_rows("a", 9))) for name in ("train.jsonl", "test.jsonl")]
    with pytest.raises(ConfigError, match=r"test\.jsonl is named"):
        run(sources)


def test_test_rows_at_the_start_do_not_fill_a_small_budget() -> None:
    rows = [row | {"split": "test"} for row in make_rows("t", 50)]
    rows += [row | {"split": "train"} for row in make_rows("a", 50)]
    assert measure_shares(run(rows, tokens=1000).corpus.train).keys() == {"a"}


def test_a_map_applies_to_the_sources_that_have_its_columns() -> None:
    sources = [write("a.jsonl", jsonl(make_rows("a", 9))), make_rows("b", 9, column="content")]
    assert measure_shares(run(sources, mapping="text=content").corpus.train).keys() == {"a", "b"}
    with pytest.raises(ConfigError, match="column body"):
        run(["a.jsonl", make_rows("b", 9)], mapping="text=body")


@pytest.mark.parametrize(
    "names",
    [
        ["a.txt", "gone.txt"],
        ("gone.txt", "lost.txt"),
        ["A long text. " * 500, "Another."],
        [{"text": "A row."}, "a.txt"],
        [["a.txt", "b.txt"]],
        ["a.txt", ["a.txt", "b.txt"]],
        [("a.txt", 3), ("b.txt", 1)],
        {"a.txt": 3, "b.txt": 1},
        {"a.txt", "b.txt"},
        iter(["a.txt", "b.txt"]),
    ],
)
def test_names_are_never_read_as_texts(names: Any) -> None:
    for letter in "ab":
        write(f"{letter}.txt", make_text(letter, range(9)))
    with pytest.raises(ConfigError):
        run(names)
    with pytest.raises(ConfigError):
        run("b.txt", validation=names)


def test_a_list_of_texts_is_told_its_form() -> None:
    with pytest.raises(ConfigError, match=r'Hello.*\[\{"text"'):
        run(["Hello", "World"])


def test_an_unreadable_stream_is_named_without_being_read_to_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.tokenization.rows._MAX_UNKNOWN_ROWS", 30)
    with pytest.raises(ConfigError, match=r"IterableDataset at index 1 .*the link is down"):
        run([make_rows("a", 9), failing_stream(make_rows("b", 9))])
    with pytest.raises(ConfigError, match="it has: body"):
        run(failing_stream(make_rows("b", 40, column="body")))


def test_a_hub_name_is_streamed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    load = datasets.load_dataset_builder
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(
        datasets, "load_dataset_builder", lambda _, *a, **k: load(f"{Path.cwd()}/hub", *a, cache_dir=str(tmp_path), **k)
    )
    datasets.Dataset.from_list(make_rows("a", 100)).to_parquet("hub/train-0.parquet")
    write("hub/train-1.parquet", "damaged")

    assert run("ann/web", tokens=640).report.tokens == 640
    with pytest.raises(ConfigError, match="ann/web cannot be read"):
        run("ann/web")


def test_zstd_may_have_a_long_window_and_a_shard_may_be_empty():
    rows = make_rows("a", 20)
    compressor = ZstdCompressor(options={CompressionParameter.window_log: 31})
    content = compressor.compress(jsonl(rows).encode()) + compressor.flush()
    assert list(read_rows(Path(write("long.jsonl.zst", content)))) == rows
    write("shards/a.jsonl.zst", content)
    write("shards/b.jsonl.zst", b"")
    assert run("shards").corpus.digest == run("long.jsonl.zst").corpus.digest


def test_zstd_is_read_across_frames_and_a_cut_file_is_refused() -> None:
    rows = make_rows("a", 20)
    first, second = zstd(jsonl(rows[:10])), zstd(jsonl(rows[10:]))
    assert list(read_rows(Path(write("a.jsonl.zst", first + second)))) == rows
    for length in range(1, len(second)):
        with pytest.raises(ConfigError, match=r"cut\.jsonl\.zst is a damaged .zst file"):
            list(read_rows(Path(write("cut.jsonl.zst", first + second[:length]))))


def test_the_content_decides_whether_json_is_streamed() -> None:
    rows = make_rows("a", 300)
    lines = write("a.json.gz", gzip.compress(jsonl(rows).encode() + b"\xff"))
    assert list(islice(read_rows(Path(lines)), 9)) == rows[:9]
    assert list(read_rows(Path(write("array.jsonl", json.dumps(rows, indent=1))))) == rows


def test_a_budget_samples_the_files_of_a_folder_and_fills_its_sequences() -> None:
    for letter in "abcdefgh":
        write(f"d/{letter}.jsonl", jsonl(make_rows(letter, 40, words=1)))
    train = run("d", tokens=1024, seq_len=512).corpus.train
    assert measure_shares(train).keys() - {"a", "b"}
    assert len(train) == 2


def test_a_mixture_is_rebuilt_from_its_sources() -> None:
    sources = tuple(write(f"{letter}.jsonl", jsonl(make_rows(letter, 50))) for letter in "ab")
    prepared = prepare_run(str(tiny_model()), sources, TrainOptions(seq_len=64, tokens=2560, data_weights=[3, 1]))
    spec = replace(make_job_spec(prepared.request.model).train_spec, data=prepared.request.data)

    assert prepared.report.sources == [("a.jsonl", 1920), ("b.jsonl", 640)]
    assert rebuild_data(spec, prepared.source).to_bytes() == prepared.data


def test_a_full_disk_gets_a_sentence(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def fail(**_: Any) -> None:
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr("tempfile.TemporaryFile", fail)
    with pytest.raises(DiskError):
        write_shards([], 64, seed=0)
