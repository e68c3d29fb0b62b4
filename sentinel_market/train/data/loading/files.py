"""Row readers for JSON, CSV, Parquet, Arrow and plain text, which may be compressed with gzip or Zstandard.

`loading.sources` calls `read_rows` for each file of the user's data. The file's suffix decides the format. A row is a
dict from column names to values, which are called *cells*.

Plain text and JSON lines are read in chunks of lines, and Parquet and Arrow in batches. Other files are read at once.
A line that cannot be read becomes a `BrokenLine`, and `LineCounter` refuses a source that has too many.
"""

import codecs
import csv
import gzip
import json
import re
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from compression import zstd
from contextlib import contextmanager
from io import BufferedIOBase, BufferedReader
from pathlib import Path
from typing import Any, BinaryIO

from sentinel_market.train.data.errors import NoDataError
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.library_errors import short_reason
from sentinel_market.utils.text import decode_text

type _OpenFile = BufferedReader | gzip.GzipFile | zstd.ZstdFile
Row = dict[str, Any]

CHUNK_BYTES = 1 << 20
"""Files are read in chunks of about this size. Each chunk of a plain text becomes one row."""
_JSON_SUFFIXES = (".jsonl", ".ndjson", ".json")
_CSV_SUFFIXES = (".csv", ".tsv")
_ARROW_SUFFIXES = (".parquet", ".arrow", ".feather")
_TOKEN_SUFFIXES = (".bin", ".idx", ".npy", ".npz", ".pt", ".ds")
_ROWS_PER_BROKEN_LINE = 1000
_EARLY_BROKEN_LINES = 100
"""This many more broken lines are allowed until a source ends, because its size is unknown until then."""
_NOT_TEXT = "has invalid UTF-8 or NUL bytes; save the file as UTF-8"
_ZSTD_OPTIONS: dict[int, int] = {zstd.DecompressionParameter.window_log_max: 31}
"""Large corpora are often written with `zstd --long=31`, whose window the default limit refuses."""
COMPRESSION_SUFFIX = re.compile(r"\.(gz|zstd?)$")
_GZIP_MAGIC = b"\x1f\x8b"
_DOCUMENT_MAGIC = (b"%PDF-", b"{\\rtf")  # These formats can be valid UTF-8.
_LFS_POINTER = re.compile(rb"version \S+git-lfs\S+\s+oid sha256:")
# This matches the start of a JSON object, also inside one or two arrays.
_JSON_ROWS = re.compile(r'\s*(\[\s*){0,2}\{\s*"[^"\n]*"\s*:')
# This matches a first line that is a whole JSON value, after any byte-order mark. Unless the file is an array, a
# later line that is a JSON object matches too, because the first line may be broken.
_JSON_LINE = re.compile(rb'(\xef\xbb\xbf)?+\s*+(\{.*\}|\[.*\]|".*"|(?!\[)(?s:.*?)\n\{.*\})\s*\n')
# This matches what follows a JSON value on its line, unless that is another row.
_TRAILING_TEXT = re.compile(r"[ \t]*[^\s\ufeff{[]")
# This matches where reading goes on after a broken line: before a line that may begin a row.
_NEXT_ROW = re.compile(r'\n(?=[{[]|".*"$)|\Z', re.MULTILINE)
# This matches a TSV cell that starts with a quotation mark, but is not a properly quoted CSV cell.
_MISQUOTED_CELL = re.compile(r'(?:^|\t)"(?!(?:[^"\t\n]|"")*+"(?:\t|$))', re.MULTILINE)


class BrokenLine(Row):
    """An empty row in place of a line that cannot be read. Its message is `location` followed by `problem`."""

    def __init__(self, path: Path, number: int, problem: str) -> None:
        self.location = f"line {number} of {path}"
        self.problem = problem


class LineCounter:
    """Counts the rows of one source, and refuses the source if over 0.1 % of them are broken lines."""

    def __init__(self) -> None:
        self._total = 0
        self._broken: list[BrokenLine] = []

    def count(self, rows: Iterable[Row], *, is_plain_file: bool) -> Iterator[Row]:
        """Yield the rows of a file. Each line of a plain text counts as a row. Raises ConfigError."""
        for row in rows:
            is_text_chunk = is_plain_file and not isinstance(row, BrokenLine)
            self._total += row["text"].count("\n") if is_text_chunk else 1
            if isinstance(row, BrokenLine):
                self._broken.append(row)
                self.require_few_broken(_EARLY_BROKEN_LINES)
            yield row

    def require_few_broken(self, allowance: int = 0) -> None:
        """Raise ConfigError if the broken lines exceed their share by more than `allowance`."""
        if len(self._broken) > allowance + self._total // _ROWS_PER_BROKEN_LINE:
            first = self._broken[0]
            raise ConfigError(
                f"{first.location} {first.problem} (broken lines: {len(self._broken):,} of {self._total:,} read, and "
                "at most 0.1 % are dropped)"
            )


def has_bad_characters(text: str) -> bool:
    """Return whether a text has NUL or a surrogate, which no tokenizer takes. Invalid UTF-8 becomes surrogates."""
    try:
        return b"\0" in text.encode()  # This is many times faster than a regular expression.
    except UnicodeEncodeError:
        return True


def get_format_suffix(path: Path) -> str:
    """Return the lower-case format suffix, ignoring compression: `.csv` for `A.CSV.gz`."""
    return Path(COMPRESSION_SUFFIX.sub("", path.name.lower())).suffix


def is_table(path: Path) -> bool:
    """Return whether the file has rows. Any other file is one plain text."""
    return get_format_suffix(path) in (*_JSON_SUFFIXES, *_CSV_SUFFIXES, *_ARROW_SUFFIXES)


def read_rows(path: Path, on_open: Callable[[BinaryIO], object] = id) -> Iterator[Row]:
    """Yield the rows of a file. Each chunk of a plain text is one row with the column `text`.

    Args:
        on_open: Receives the open file before any decompression. Its position tells how much has been read.

    Raises:
        NoDataError: The file is empty or is not text.
        ConfigError: The file is damaged or cannot be read.
    """
    suffix = get_format_suffix(path)
    with _open(path, on_open) as file:
        if suffix in _TOKEN_SUFFIXES:
            raise NoDataError(
                f"{path} seems to hold token ids without their tokenizer; pass the original text, or save each "
                "document's ids as a list in the column input_ids of a Parquet or JSONL file"
            )
        if suffix in _ARROW_SUFFIXES:
            yield from _arrow_rows(path, file)
            return
        for first_line, text in _read_chunks(path, file):
            if suffix in _JSON_SUFFIXES:
                yield from map(as_row, _json_values(path, text, first_line))
            elif suffix in _CSV_SUFFIXES:
                yield from _csv_rows(path, text)
            elif first_line == 1 and _JSON_ROWS.match(text):
                raise NoDataError(
                    f"{path} contains JSON but is named like a text file; rename it to .jsonl (before any .zst), or "
                    "put it in a text column to train on the JSON itself"
                )
            else:
                yield from _text_rows(path, text, first_line)


def as_row(value: Any) -> Row:
    """Wrap a bare value in a row: a list becomes `messages`, and a string `text`."""
    if isinstance(value, dict):
        return value
    if isinstance(value, list):
        return {"messages": value}
    return {"text": value}


def from_arrow(row: Row) -> Row:
    """Return a row from Arrow without the nulls inside its cells.

    Arrow gives all objects of a column the same keys, and fills in null. A tool call would then be trained with the
    arguments of all other tools too.
    """
    return {column: _without_nulls(cell) for column, cell in row.items()}


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_without_nulls(item) for item in value]
    return value


@contextmanager
def _open(path: Path, on_open: Callable[[BinaryIO], object]) -> Iterator[_OpenFile]:
    """Open and decompress a file. An error while it is read becomes a ConfigError."""
    is_zstd = path.suffix.lower() in (".zst", ".zstd")
    try:
        with path.open("rb") as stored:
            on_open(stored)
            file = gzip.GzipFile(fileobj=stored) if stored.peek().startswith(_GZIP_MAGIC) else stored
            if _LFS_POINTER.match(file.peek(256)):
                raise ConfigError(f"{path} is only a Git LFS pointer; get the data with `git lfs pull`")
            # An empty shard has no frame, and is read like any other empty file.
            yield zstd.ZstdFile(file, options=_ZSTD_OPTIONS) if is_zstd and file.peek(1) else file
    except gzip.BadGzipFile, EOFError, zlib.error, zstd.ZstdError:
        raise ConfigError(
            f"{path} is a damaged {'zstd' if is_zstd else 'gzip'} file; copy or download it again"
        ) from None
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be read ({short_reason(error)}); check its permissions, or copy it again"
        ) from None


def _can_read_in_chunks(path: Path, start: bytes) -> bool:
    if get_format_suffix(path) in _JSON_SUFFIXES:  # Corpora such as C4 and Dolma have JSON lines in `.json` files.
        return bool(_JSON_LINE.match(start))
    return not is_table(path) and not start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))


def _read_chunks(path: Path, file: BufferedIOBase) -> Iterator[tuple[int, str]]:
    """Yield the number of each chunk's first line, and its text."""
    first_line = 1
    is_empty = True
    while data := file.read(CHUNK_BYTES) + file.readline():
        if first_line == 1 and not _can_read_in_chunks(path, data):
            data += file.read()
        text = _decode(path, data, first_line)
        if text and not text.isspace():
            is_empty = False
            yield first_line, text
        first_line += data.count(b"\n")
    if is_empty:
        raise NoDataError(f"{path} is empty; put your texts or examples in it")


def _decode(path: Path, data: bytes, first_line: int) -> str:
    # A binary file named like a table is damaged, so the data is refused. Others, such as pictures, are left out.
    error_class = ConfigError if is_table(path) or first_line > 1 else NoDataError
    way_out = "use plain text, JSONL or CSV in UTF-8, or Parquet, and no compression but gzip or Zstandard"
    if data.startswith(_DOCUMENT_MAGIC):
        raise error_class(f"{path} is a PDF or RTF document; {way_out}")
    try:
        text = decode_text(data)
    except UnicodeDecodeError:
        text = data.decode("utf-8-sig", "surrogateescape")
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    # A file is binary or in another encoding if over a tenth of the lines of its first chunk have bad bytes.
    bad_lines = _find_bad_lines(text, first_line) if first_line == 1 else []
    if 10 * len(bad_lines) > text.count("\n"):
        raise error_class(f"{path} is not UTF-8 text (line {bad_lines[0]}); {way_out}")
    return text


def _find_bad_lines(text: str, first_line: int) -> list[int]:
    lines = text.split("\n") if has_bad_characters(text) else []
    return [number for number, line in enumerate(lines, first_line) if has_bad_characters(line)]


def _text_rows(path: Path, text: str, first_line: int) -> Iterator[Row]:
    """Yield a chunk of plain text without its broken lines, and then a `BrokenLine` for each of them."""
    bad_lines = _find_bad_lines(text, first_line)
    if bad_lines:
        text = "".join(line for line in _lines(text) if not has_bad_characters(line))
    yield {"text": text}
    for number in bad_lines:
        yield BrokenLine(path, number, _NOT_TEXT)


def _json_values(path: Path, text: str, first_line: int) -> Iterator[Any]:
    """Read one value after the other, so that JSONL and a JSON array both work under either file name."""
    decoder = json.JSONDecoder()
    visible = re.compile(r"[^\s\ufeff]")
    end = 0
    while start := visible.search(text, end):
        is_first = end == 0 and first_line == 1
        try:
            value, end = decoder.raw_decode(text, start.start())
            if has_bad_characters(text[start.start() : end]) or _TRAILING_TEXT.match(text, end):
                raise json.JSONDecodeError("", text, end)
        except (ValueError, RecursionError) as error:
            # The decoder notices an unclosed row of JSONL only on the next line, so the row's start is reported.
            is_json_array = is_first and start[0] == "["
            position = getattr(error, "pos", 0) if is_json_array else start.start()
            line = text.count("\n", 0, position) + first_line
            skipped = _NEXT_ROW.split(text[position:], maxsplit=1)[0]
            problem = _NOT_TEXT if has_bad_characters(skipped) else "is not valid JSON; correct or remove it"
            if is_json_array:
                bad_lines = _find_bad_lines(text, first_line)
                if bad_lines:
                    line = bad_lines[0]
                    problem = _NOT_TEXT
                raise ConfigError(f"line {line} of {path} {problem}") from None
            num_skipped = skipped.rstrip().count("\n") + 1
            for number in range(line, line + num_skipped):
                yield BrokenLine(path, number, problem)
            end = position + len(skipped)
            continue
        # If the whole file is one array, its items are the rows.
        if is_first and isinstance(value, list) and not visible.search(text, end):
            yield from value
        else:
            yield value


def _csv_rows(path: Path, text: str) -> Iterator[Row]:
    """Yield the rows of a CSV or TSV file. The delimiter of a CSV file is guessed from its header line."""
    csv.field_size_limit(2**31 - 1)
    header = text.lstrip().partition("\n")[0]
    delimiter = "\t" if get_format_suffix(path) == ".tsv" else max(",;\t|", key=header.count)
    reader = csv.reader(
        _lines(text),
        delimiter=delimiter,
        quoting=csv.QUOTE_NONE if delimiter == "\t" and _is_unquoted_tsv(text) else csv.QUOTE_MINIMAL,
        strict=True,
        skipinitialspace=f"{delimiter} " in header,
    )
    rows = (cells for cells in reader if cells)  # An empty line has no cells.
    try:
        columns = [name.strip() or f"column_{number}" for number, name in enumerate(next(rows), 1)]
        repeated = [name for name, count in Counter(columns).items() if count > 1]
        if repeated:
            raise ConfigError(f"{path} has the column {repeated[0][:40]!r} twice; rename or remove one of them")
        for cells in rows:
            if delimiter == "\t" and any("\t" in cell and "\n" in cell for cell in cells):
                raise csv.Error  # A stray quotation mark has joined several lines.
            if any(map(has_bad_characters, cells)):
                yield BrokenLine(path, reader.line_num, _NOT_TEXT)
            elif any(cells[len(columns) :]):
                problem = (
                    f"has {len(cells)} cells, but the first line has {len(columns)}; "
                    f"put cells that contain {delimiter!r} in double quotes"
                )
                yield BrokenLine(path, reader.line_num, problem)
            else:
                row: Row = dict.fromkeys(columns)  # A short line leaves its last cells None.
                row.update(zip(columns, cells, strict=False))
                yield row
    except csv.Error:
        raise ConfigError(
            f'{path} has a misplaced " in or before line {reader.line_num}; quote the whole cell and write "" inside it'
        ) from None


def _lines(text: str) -> Iterator[str]:
    return (line[0] for line in re.finditer(r".*\n|.+", text))


def _is_unquoted_tsv(text: str) -> bool:
    """Return whether quotation marks are ordinary characters, as in IANA's TSV. pandas and Excel quote as in CSV.

    We assume so if all lines have the same number of tabs, and some cell opens a quote without closing it properly.
    """
    tabs = {line.count("\t") for line in _lines(text) if line != "\n"}
    return len(tabs) == 1 and tabs != {0} and bool(_MISQUOTED_CELL.search(text))


def _arrow_rows(path: Path, file: _OpenFile) -> Iterator[Row]:
    import pyarrow
    import pyarrow.parquet

    kind = "Parquet" if get_format_suffix(path) == ".parquet" else "Arrow"
    try:
        if kind == "Parquet":
            batches = pyarrow.parquet.ParquetFile(file).iter_batches(batch_size=1024)
        elif file.peek(6).startswith(b"ARROW1"):
            reader = pyarrow.ipc.open_file(file)
            batches = map(reader.get_batch, range(reader.num_record_batches))
        else:
            batches = pyarrow.ipc.open_stream(file)
        for batch in batches:
            yield from map(from_arrow, batch.to_pylist())
    except pyarrow.ArrowException, OSError, ValueError:
        raise ConfigError(f"{path} is not a complete {kind} file; copy or download it again") from None
