"""What a restart takes from the cache, and what a dry run reads."""

import errno
import gzip
import json
import os
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import datasets
import pytest

import sentinel_market
from sentinel_market.submitter.client import Client
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.quote import make_quote
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.planning.continuation import prepare_continuation
from sentinel_market.train.planning.local import plan_locally
from sentinel_market.train.planning.plan import PreparedRun
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.errors import ConfigError, DiskError
from sentinel_market.utils.files import cache_folder
from sentinel_market.utils.settings import load_settings
from tests.support.command_line import CommandLine
from tests.support.counted_work import Counts, count_work
from tests.unit.submitter.support import NETWORK, chat_rows, interrupt, summary_text
from tests.unit.train.data.support import jsonl, write

pytestmark = pytest.mark.slow

DATA = "sentinel_market.train.data"
FILE = Path("a.jsonl")


def make_rows(count: int, letter: str = "a") -> list[dict[str, str]]:
    """Return texts of 64 tokens."""
    return [{"text": f"{number:063}".replace("0", letter)} for number in range(count)]


@pytest.fixture(autouse=True)
def small_sizes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(tiny_model(), "base")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    monkeypatch.setattr("sentinel_market.engine.config.spec.SHARD_TOKENS", 512)
    for name, value in {
        "reading.BLOCK_TOKENS": 8000,
        "reading._MIN_FIRST_BLOCK": 2000,
        "estimate.BLOCK_TOKENS": 8000,
        "estimate.SAMPLE_CHARACTERS": 8000,
        "estimate.SAMPLE_TOKENS": 2000,
        "cache.PAGE_BYTES": 4000,
        "loading.files.CHUNK_BYTES": 1 << 14,
    }.items():
        monkeypatch.setattr(f"{DATA}.{name}", value)
    write(FILE.name, jsonl(make_rows(300)))


def run(data: Any = FILE, *, dry_run: bool = False, **options: Any) -> tuple[PreparedRun, Counts]:
    with count_work(FILE) as counts:
        return prepare_run("base", data, TrainOptions(**{"seq_len": 64} | options), dry_run=dry_run), counts


def describe(prepared: PreparedRun) -> tuple[Any, ...]:
    return prepared.data, prepared.report, prepared.samples, prepared.source


def test_a_restart_reads_nothing() -> None:
    first, _ = run()
    assert first.request.data.shards
    for dry_run in (False, True):
        again, counts = run(dry_run=dry_run)
        assert (describe(again), counts) == (describe(first), Counts(read=0, tokenized=0))


@pytest.mark.parametrize("rows", [make_rows(300), chat_rows(300)], ids=["texts", "chats"])
def test_a_killed_preparation_keeps_its_tokens_and_so_does_a_stream(rows: list[Any]) -> None:
    write(FILE.name, jsonl(rows))
    whole, total = run()
    shutil.rmtree(cache_folder())
    kill = Mock(side_effect=KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt), count_work(kill_after=0.8 * total.tokenized, kill=kill):
        prepare_run("base", FILE, TrainOptions(seq_len=64))

    again, counts = run()
    assert describe(again) == describe(whole)
    assert 0 < counts.tokenized < 0.3 * total.tokenized
    streamed, counts = run(datasets.Dataset.from_list(rows).to_iterable_dataset())
    assert streamed.data == whole.data
    assert counts.tokenized < 0.1 * total.tokenized


def test_a_later_stage_does_not_tokenize_what_it_skips() -> None:
    first, _ = run(tokens=12_800, validation=0)
    earlier = interrupt(plan_locally(first))
    with count_work() as counts:
        second = prepare_continuation(earlier, {"tokens": 3200, "seq_len": 128})
    assert not second.report.repeated_tokens
    assert 0 < counts.tokenized < 2 * 3200


def edit_keeping_size_and_time() -> None:
    status = FILE.stat()
    FILE.write_text(FILE.read_text().replace("a299", "b299"))
    os.utime(FILE, ns=(status.st_atime_ns, status.st_mtime_ns))


def swap_two_tokens() -> None:
    path = Path("base/tokenizer.json")
    content = json.loads(path.read_text())
    vocabulary = content["model"]["vocab"]
    vocabulary["a"], vocabulary["b"] = vocabulary["b"], vocabulary["a"]
    path.write_text(json.dumps(content))


@pytest.mark.parametrize("change", ["source", "validation", "tokenizer", "template", "option", "version"])
def test_a_change_never_gets_stale_tokens(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    write(FILE.name, jsonl(make_rows(300) + chat_rows(3)))
    options: dict[str, Any] = {"validation": write("v.jsonl", jsonl(make_rows(2, "v")))}
    first, total = run(**options)
    {
        "source": edit_keeping_size_and_time,
        "validation": lambda: write("v.jsonl", jsonl(make_rows(2, "w"))),
        "tokenizer": swap_two_tokens,
        "template": lambda: options.update(chat_template="none"),
        "option": lambda: options.update(seed=1),
        "version": lambda: monkeypatch.setattr(f"{DATA}.cache.__version__", "next"),
    }[change]()
    changed, counts = run(**options)

    assert counts.tokenized == total.tokenized if change == "version" else changed.data != first.data
    shutil.rmtree(cache_folder())
    assert describe(changed) == describe(run(**options)[0])


@pytest.mark.parametrize("folder", ["tokens", "shards", "trained-rows"])
def test_a_damaged_cache_is_written_again(folder: str) -> None:
    first, _ = run()
    files = {path: path.read_bytes() for path in (cache_folder() / folder).rglob("*") if path.is_file()}
    for path, content in files.items():
        damaged = bytearray(content)
        damaged[len(content) // 2] ^= 1
        path.write_bytes(damaged)

    again, counts = run()
    assert describe(again) == describe(first)
    assert counts.read
    assert run()[1] == Counts(read=0, tokenized=0)


def test_a_dry_run_reads_the_same_of_a_corpus_that_is_100_times_larger() -> None:
    small, small_counts = run(dry_run=True, validation=0)
    write(FILE.name, jsonl(make_rows(30_000)))
    shutil.rmtree(cache_folder())
    large, large_counts = run(dry_run=True, validation=0)
    write(FILE.name, jsonl(make_rows(3000)))
    shutil.rmtree(cache_folder())

    assert run(dry_run=True, validation=0)[1] == large_counts
    assert small_counts.tokenized == large_counts.tokenized
    assert small.report.tokens == pytest.approx(300 * 64, rel=0.05)
    assert large.report.tokens == pytest.approx(30_000 * 64, rel=0.05)
    assert large.request.shape.sequences == pytest.approx(30_000, rel=0.05)


@pytest.mark.parametrize("form", ["folder", "csv", "txt", "gzip", "parquet", "list", "dataset", "frame", "hub"])
def test_a_dry_run_estimates_each_form(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [{"text": os.urandom(32).hex()[1:]} for _ in range(3000)]
    texts = "\n".join(row["text"] for row in rows)
    dataset = datasets.Dataset.from_list(rows)
    if form == "gzip":  # The decompressor reads ahead, by less than a chunk of the usual size.
        monkeypatch.setattr(f"{DATA}.loading.files.CHUNK_BYTES", 1 << 17)
    dataset.to_parquet("a.parquet")
    write("folder/0.jsonl", "")
    for start in range(0, 3000, 50):
        write(f"folder/part-{start}.jsonl", jsonl(rows[start : start + 50]))
    stream = dataset.to_iterable_dataset()
    stream.info.splits = datasets.SplitDict({"train": datasets.SplitInfo("train", num_examples=3000)})
    stream._split = "train"
    data = {
        "folder": "folder",
        "csv": write("a.csv", f"text\n{texts}"),
        "txt": write("a.txt", texts),
        "gzip": write("a.jsonl.gz", gzip.compress(jsonl(rows).encode())),
        "parquet": "a.parquet",
        "list": rows,
        "dataset": dataset,
        "frame": dataset.to_pandas(),
        "hub": stream,
    }[form]
    prepared, counts = run(data, dry_run=True, validation=0)

    assert prepared.report.tokens == pytest.approx(3000 * 64, rel=0.45 if form == "gzip" else 0.05)
    assert counts.tokenized < 20_000


@pytest.mark.parametrize(
    "options", [{}, {"tokens": 12_000}, {"data_weights": [3, 1]}, {"data_weights": [1, 1], "tokens": 12_000}]
)
def test_a_dry_run_estimates_the_mixture_of_the_real_run(options: dict[str, Any]) -> None:
    sources = (FILE.name, write("b.jsonl", jsonl(make_rows(30, "b"))))
    estimate, real = (run(sources, dry_run=dry_run, validation=0, **options)[0] for dry_run in (True, False))

    assert (estimate.report.is_estimate, real.report.is_estimate) == (True, False)
    assert dict(estimate.report.sources) == pytest.approx(dict(real.report.sources), rel=0.05)
    assert dict(estimate.report.epochs) == pytest.approx(dict(real.report.epochs), rel=0.05)
    assert estimate.request.shape.sequences == pytest.approx(real.request.shape.sequences, rel=0.07)
    assert estimate.request.data.shard_bytes == pytest.approx(real.request.data.shard_bytes, rel=0.2)
    assert estimate.request.data.shards == pytest.approx(real.request.data.shards, rel=0.5)


def test_a_dry_run_does_not_count_other_files_beside_tables() -> None:
    Path("folder").mkdir()
    FILE.rename("folder/a.jsonl")
    Path("folder/picture.dat").write_bytes(bytes(10**6))
    assert run("folder", dry_run=True, validation=0)[0].report.tokens == pytest.approx(300 * 64, rel=0.05)


def test_a_full_disk_names_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{DATA}.cache.write_atomically", Mock(side_effect=OSError(errno.ENOSPC, "")))
    with pytest.raises(DiskError, match=f"{cache_folder()}, which XDG_CACHE_HOME"):
        run()


def test_data_that_lacks_the_earlier_rows_is_not_kept() -> None:
    options = TrainOptions(seq_len=64, validation=0)
    for _ in range(2):
        with count_work(FILE) as counts:
            prepare_run("base", FILE, options, earlier_data=("0" * 64,))
        assert counts.read


def test_a_dry_run_of_little_data_is_exact_and_a_stream_needs_a_budget() -> None:
    for data, options in ((make_rows(20), {}), (FILE, {"tokens": 640})):
        assert describe(run(data, dry_run=True, **options)[0]) == describe(run(data, **options)[0])
    stream = datasets.Dataset.from_list(make_rows(300)).to_iterable_dataset()
    assert run(stream, dry_run=True, tokens=10**7)[0].report.tokens == 10**7
    with pytest.raises(ConfigError, match="--tokens"):
        run(stream, dry_run=True)


def test_a_dry_run_says_that_it_estimates_and_its_quote_cannot_be_posted() -> None:
    assert "estimates" in summary_text(sentinel_market.tune("base", FILE, dry_run=True))
    assert CommandLine(load_settings().home).json("tune", "base", FILE, "--dry-run")["data"]["is_estimate"]
    earlier = interrupt(plan_locally(run(tokens=640)[0]))
    assert prepare_continuation(earlier, {"tokens": 10_000}, dry_run=True).report.is_estimate

    quote = make_quote(prepare_run("base", FILE, Options(), dry_run=True), NETWORK)
    assert "estimates" in summary_text(quote)
    with pytest.raises(ConfigError, match="dry_run"):
        Client.post(Mock(), quote)


def test_a_broken_line_in_the_sample_does_not_stop_a_dry_run() -> None:
    write(FILE.name, jsonl(make_rows(1)) + "{\n" + jsonl(make_rows(3000)))
    assert list(run(dry_run=True)[0].report.dropped.values()) == [["line 2 of a.jsonl"]]
