"""Up to 0.1 % of the lines of a source may be broken."""

import gzip
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import pytest

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.loading.files import read_rows
from sentinel_market.train.data.loading.sources import open_source
from sentinel_market.train.data.parsing.columns import ColumnMap
from sentinel_market.train.data.report import DataReport
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.rows import encode_files
from sentinel_market.utils.errors import ConfigError
from tests.unit.train.data.support import write

ENCODER = Encoder(byte_tokenizer())
JSON_LINE = b'{"text": "good"}\n'


def read_texts(name: str, report: DataReport) -> Iterator[str]:
    rows = encode_files(name, open_source(name).train, column_map=ColumnMap(), encoder=ENCODER, report=report)
    return (ENCODER.decode_content(row.group.documents[0].ids.tolist()) for row in rows)


@pytest.mark.parametrize(
    "line",
    [
        b'{"text": "cut',
        b'{"text": "open", "next":',
        b'"text": "no beginning"}',
        b"2027-01-01 a line of a log",
        b'{"text": "caf\xe9"}',
        b"\0\0\0\0",
        b'{"text": ' + b"[" * 100_000,
    ],
    ids=lambda line: line[:20],
)
def test_a_broken_line_of_json_costs_only_that_line(line: bytes) -> None:
    for before in (0, 20):
        rows = list(read_rows(Path(write("a.jsonl", before * JSON_LINE + line + b"\n" + 20 * JSON_LINE))))
        assert vars(rows.pop(before))["location"] == f"line {before + 1} of a.jsonl"
        assert rows == (before + 20) * [{"text": "good"}]


@pytest.mark.parametrize(
    ("name", "start", "good"),
    [
        ("a.jsonl", JSON_LINE + b"{\n", JSON_LINE),
        ("a.csv", b"text\ncaf\xe9\n", b"good\n"),
        ("a.csv", b"text\nbad,cell\n", b"good\n"),
        ("a.txt", b"good\ncaf\xe9\n", b"good\n"),
    ],
)
def test_one_line_in_a_thousand_is_dropped_and_more_are_refused(name: str, start: bytes, good: bytes) -> None:
    report = DataReport()
    text = "".join(read_texts(write(name, start + 1000 * good), report))
    assert text.count("good") >= 1000
    assert not text.replace("good", "").strip()
    assert list(report.dropped.values()) == [[f"line 2 of {name}"]]
    with pytest.raises(ConfigError, match=f"line 2 of {name}"):
        list(read_texts(write(name, start + 30 * good), report))


def test_the_share_is_one_of_the_whole_source() -> None:
    write("d/a.jsonl", JSON_LINE + b"{\n")
    write("d/b.jsonl", 998 * JSON_LINE)
    assert len(list(read_texts("d", DataReport()))) == 999
    write("d/b.jsonl", 997 * JSON_LINE)
    with pytest.raises(ConfigError, match=r"line 2 of d/a\.jsonl .* 1 of 999"):
        list(read_texts("d", DataReport()))


def test_many_broken_lines_are_refused_long_before_the_end() -> None:
    texts = read_texts(write("a.jsonl", JSON_LINE + 150 * b"junk\n" + 500 * JSON_LINE), DataReport())
    with pytest.raises(ConfigError, match="line 2 of"):
        list(islice(texts, 2))


def test_a_file_whose_first_line_is_broken_is_still_streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.loading.files.CHUNK_BYTES", 100)
    without_end = gzip.compress(b'{"te\n' + 2000 * JSON_LINE)[:-5]
    assert next(read_texts(write("a.jsonl.gz", without_end), DataReport())) == "good"


def test_a_json_array_with_a_bad_byte_is_refused_with_its_line() -> None:
    rows = 9 * [JSON_LINE.strip()]
    content = b"[\n" + b",\n".join([*rows, b'{"text": "caf\xe9"}', *rows]) + b"\n]"
    with pytest.raises(ConfigError, match=r"line 11 of a\.json is not UTF-8"):
        list(read_rows(Path(write("a.json", content))))
