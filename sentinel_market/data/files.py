"""From what the user names to rows: files, folders, shards and data sets of the hub."""

from __future__ import annotations

import codecs
import csv
import difflib
import glob
import gzip
import io
import json
import re
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sentinel_market.errors import ConfigError

Row = dict[str, Any]

_JSON = (".jsonl", ".ndjson", ".json")
_TABLES = (*_JSON, ".csv", ".tsv", ".parquet")
_HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*(:[\w.-]+)?", re.ASCII)
_NOT_TEXT = {
    b"\xff\xd8\xff": "a JPEG image",
    b"\x89PNG": "a PNG image",
    b"%PDF-": "a PDF document",
    b"PK\x03\x04": "a ZIP archive or an Office document",
}
# UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
_ENCODINGS = {
    (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE): "utf-32",
    (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE): "utf-16",
}


class NoDataError(ConfigError):
    """A file holds nothing to train on. Among other files it is left out; a damaged file never is."""


def open_source(source: str) -> list[tuple[str, Iterator[Row]]]:
    """The name and the rows of each file, sorted by name. A plain text is one row with the column ``text``.

    ConfigError if there is no such source. A file is read, and raises its ConfigError, when its rows are asked for.
    """
    if not source:
        raise ConfigError("the name of the data is empty; name a file or a folder")
    try:
        path = Path(source).expanduser()
        if paths := _find(path):
            beside_tables = path.is_dir() and any(_suffix(file) in _TABLES for file in paths)
            return [(str(file), _file_rows(file, beside_tables)) for file in paths]
        if path.is_dir():
            raise ConfigError(f"the folder {source} has no files; put your texts or examples in it")
        if _HUB_NAME.fullmatch(source) and _suffix(path) not in (*_TABLES, ".txt", ".md") and not path.parent.exists():
            return [(source, _hub_rows(source))]
        similar = difflib.get_close_matches(path.name, [file.name for file in path.parent.glob("*")], n=1)
    except (OSError, RuntimeError) as error:  # RuntimeError: "~name" of an unknown user
        raise ConfigError(f"{source} cannot be opened ({brief(error)}); check the path") from None
    advice = f"did you mean {path.with_name(similar[0])}?" if similar else "check the path"
    raise ConfigError(f"there is no file or folder {source}; {advice}")


def brief(error: Exception) -> str:
    """What a library said, short enough for the middle of a sentence."""
    return " ".join(str(getattr(error, "strerror", None) or error).split())[:200].rstrip(".")


def _find(path: Path) -> list[Path]:
    if path.is_file():
        return [path]
    if path.is_dir():
        found = [file for file in path.rglob("*") if not any(p.startswith(".") for p in file.relative_to(path).parts)]
    else:
        found = [Path(name) for name in glob.glob(str(path))]  # noqa: PTH207 (Path.glob takes no absolute pattern)
    return sorted(file for file in found if file.is_file())


def _suffix(path: Path) -> str:
    return Path(path.name.lower().removesuffix(".gz")).suffix


def _file_rows(path: Path, beside_tables: bool) -> Iterator[Row]:
    if beside_tables and path.stem.upper() in ("README", "LICENSE"):
        raise NoDataError(f"{path} only describes the data; rename it to train on it")
    suffix, data = _suffix(path), _bytes(path)
    if suffix == ".parquet":
        yield from _parquet_rows(path, data)
        return
    text = _decode(path, data)
    del data
    if suffix in _JSON:
        yield from (_as_row(value) for value in _json_values(path, text))
    elif suffix in (".csv", ".tsv"):
        yield from _csv_rows(path, text)
    else:
        yield {"text": text}


def _bytes(path: Path) -> bytes:
    try:
        data = path.read_bytes()
        return gzip.decompress(data) if data.startswith(b"\x1f\x8b") else data
    except (gzip.BadGzipFile, EOFError, zlib.error):
        raise ConfigError(f"{path} is a damaged gzip file; copy or download it again") from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read ({brief(error)}); check its permissions") from None


def _decode(path: Path, data: bytes) -> str:
    for start, kind in _NOT_TEXT.items():
        if data.startswith(start):
            raise NoDataError(f"{path} is {kind}, not text; use plain text, JSONL, CSV or Parquet")
    try:
        text = data.decode(next((name for marks, name in _ENCODINGS.items() if data.startswith(marks)), "utf-8-sig"))
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise NoDataError(f"{path} is not UTF-8 text (line {line}); if it is text, save it as UTF-8") from None
    if "\0" in text:
        raise NoDataError(f"{path} has NUL bytes; if it is text, save it as UTF-8 without them")
    if not text or text.isspace():
        raise NoDataError(f"{path} is empty; put your texts or examples in it")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _json_values(path: Path, text: str) -> Iterator[Any]:
    """Reads one value after the other, so JSONL and a JSON array both work under either file name."""
    decoder, visible, end = json.JSONDecoder(), re.compile(r"[^\s\ufeff]"), 0
    while found := visible.search(text, end):
        first = end == 0
        try:
            value, end = decoder.raw_decode(text, found.start())
        except (ValueError, RecursionError) as error:
            # The decoder notices an unclosed row of JSONL only on the next line.
            at = getattr(error, "pos", 0) if first and found[0] == "[" else found.start()
            line = text.count("\n", 0, at) + 1
            raise ConfigError(f"line {line} of {path} is not valid JSON; correct or remove it") from None
        yield from value if first and isinstance(value, list) and not visible.search(text, end) else [value]


def _as_row(value: Any) -> Row:
    return value if isinstance(value, dict) else {"messages" if isinstance(value, list) else "text": value}


def _csv_rows(path: Path, text: str) -> Iterator[Row]:
    csv.field_size_limit(2**31 - 1)
    tabs = _suffix(path) == ".tsv"
    delimiter = "\t" if tabs else max(",;\t", key=text.lstrip().partition("\n")[0].count)
    reader = csv.reader((line[0] for line in re.finditer(r".*\n|.+", text)), delimiter=delimiter, strict=True)
    rows = filter(None, reader)
    try:
        columns = [name.strip() for name in next(rows)]
        for cells in rows:
            if any(cells[len(columns) :]):
                raise ConfigError(
                    f"line {reader.line_num} of {path} has {len(cells)} cells, but the first line has {len(columns)}; "
                    f"put cells that contain {delimiter!r} in double quotes"
                )
            yield dict.fromkeys(columns) | dict(zip(columns, cells, strict=False))
    except csv.Error:
        raise ConfigError(
            f'{path} has a misplaced " in or before line {reader.line_num}; quote the whole cell and write "" inside it'
        ) from None


def _parquet_rows(path: Path, data: bytes) -> Iterator[Row]:
    import pyarrow
    import pyarrow.parquet

    try:
        for batch in pyarrow.parquet.ParquetFile(io.BytesIO(data)).iter_batches(batch_size=1024):
            yield from batch.to_pylist()
    except (pyarrow.ArrowException, OSError, ValueError):
        raise ConfigError(f"{path} is not a complete Parquet file; copy or download it again") from None


def _hub_rows(source: str) -> Iterator[Row]:
    import datasets  # slow to import; since version 4 it cannot run a data set's code

    name, _, subset = source.partition(":")
    try:
        yield from datasets.load_dataset(name, subset or None, split="train")
    except Exception as error:  # noqa: BLE001 (the errors of the network, the hub and the readers share no base)
        raise ConfigError(
            f"there is no file or folder {source}, and the hub gave no data set of this name ({brief(error)}); "
            "check the path, or write OWNER/NAME or OWNER/NAME:SUBSET"
        ) from None
