"""Parses CSV and TSV. Every row must fit the header, because a shifted cell would be trained in the wrong role."""

import csv
import re
from collections.abc import Iterator
from io import StringIO
from itertools import chain, pairwise
from pathlib import Path
from typing import Final

from sentinel_market.train.data.loading.rows import BrokenLine, Row, find_bad_lines, has_bad_characters
from sentinel_market.utils.errors import ConfigError

TABLE: Final = re.compile(
    r"""(?x)
    "?[^\W\d][\w -]{0,30}"? (?: (?P<delimiter>[,;\t|]) "?[^\W\d][\w -]{0,30}"? )+ \n  # Short names, and no ", ".
    (?= (?: (?=.*(?P=delimiter)) (?:"[^"]*"|.)*+ \n*+ ){2} )
    (?: (?=.*(?P=delimiter)) (?:"[^"]*"|.)*+ \n*+ | \Z ){100}
    """
)
"""This matches a header with at least two rows, if each of the first 100 rows has its delimiter."""
# This matches a TSV cell that starts with a quotation mark, but is not a properly quoted CSV cell.
_MISQUOTED_CELL: Final = re.compile(r'(?:^|\t)"(?!(?:[^"]|"")*+"(?:\t|$))', re.MULTILINE)


def read_csv(path: Path, chunks: list[str], *, is_tsv: bool) -> Iterator[Row]:
    """Yield the rows of a table, whose text is in chunks of whole lines.

    Raises:
        ConfigError: A quotation mark is misplaced, or the header or one of its names occurs twice.
    """
    records = _read_records(path, chunks, is_tsv=is_tsv)
    header_line, header = next(records, (0, []))
    columns = [name.strip() or f"column_{number}" for number, name in enumerate(header, 1)]
    for name, following in pairwise(sorted(columns)):
        if name == following:
            raise ConfigError(f"{path} has the column {name!r:.40} twice; rename or remove one of them")
    names = set(map(_normalize, header))
    for number, cells in records:
        content = "".join(cells)
        # A spreadsheet pads all lines to the longest, so a shifted cell may also lie below an empty name.
        fits_header = len(cells) == len(header) and (header[-1] or not cells[-1])
        if has_bad_characters(content):
            yield from find_bad_lines(path, content, number)
        elif not content.strip():
            yield dict.fromkeys(columns)
        elif _normalize(cells[0]) in names and set(map(_normalize, cells)) == names:
            raise ConfigError(
                f"line {number} of {path} repeats the header, as if files were joined; remove it, or pass the files "
                "in a folder"
            )
        elif fits_header:
            yield dict(zip(columns, cells, strict=True))
        else:
            way_out = (
                f"its cells are {cells!r:.100}, and each needs one name, so quote any cell with a delimiter or a line "
                "break, add missing cells, and remove any title above the names"
            )
            yield BrokenLine(path, number, f"does not fit the header in line {header_line}", way_out)


def _read_records(path: Path, chunks: list[str], *, is_tsv: bool) -> Iterator[tuple[int, list[str]]]:
    """Yield each record's first line number and its cells. CSV has its header's most frequent delimiter by default."""
    csv.field_size_limit(2**31 - 1)
    declared = re.match(r'"?sep=([,;\t|]).*', chunks[0])  # This line is for Excel. The others keep their numbers.
    chunks[0] = chunks[0].removeprefix(declared[0] if declared else "")
    header = chunks[0].lstrip().partition("\n")[0]
    delimiter = "\t" if is_tsv else max(declared[1] if declared else ",;\t|", key=header.count)
    separator = f"{delimiter} " if f"{delimiter} " in header else delimiter
    reader = csv.reader(
        _lines(chunks),
        delimiter=delimiter,
        quoting=csv.QUOTE_NONE if delimiter == "\t" and _is_unquoted_tsv(chunks) else csv.QUOTE_MINIMAL,
        strict=True,
        skipinitialspace=separator != delimiter,
    )
    number = 1
    max_row_like_breaks = 0
    try:
        for cells in reader:
            if reader.line_num - number > max_row_like_breaks:
                if _are_rows(cells, separator):
                    raise csv.Error
                max_row_like_breaks = 2  # The file has true line breaks, so a short cell may be like rows by chance.
            if cells:  # An empty line has no cells.
                yield number, cells
            number = reader.line_num + 1
    except csv.Error:
        raise ConfigError(
            f'line {number} of {path} seems to have a stray ", whose cell reaches to line {reader.line_num}; quote the '
            'whole cell and write "" inside it, or save the table as JSONL if the cell is right'
        ) from None


def _are_rows(cells: list[str], separator: str) -> bool:
    """Return whether each line of a record is like a row of its own, so that two stray quotes may have joined them."""
    if separator == "\t" and any("\t" in cell and "\n" in cell for cell in cells):
        return True
    lines = separator.join(cells).split("\n")
    # Prose has a space after its commas.
    return all(line.count(separator) - line.count(f"{separator} ") == len(cells) - 1 > 0 for line in lines)


def _is_unquoted_tsv(chunks: list[str]) -> bool:
    """Return whether quotation marks are ordinary characters, as in IANA's TSV. pandas and Excel quote as in CSV.

    We assume so if all lines have the same number of tabs, and some cell opens a quote without closing it properly.
    """
    tabs = {line.count("\t") for line in _lines(chunks) if line != "\n"}
    return len(tabs) == 1 and tabs != {0} and any(map(_MISQUOTED_CELL.search, chunks))


def _lines(chunks: list[str]) -> Iterator[str]:
    return chain.from_iterable(map(StringIO, chunks))


def _normalize(name: str) -> str:
    return name.strip('\ufeff" ').lower()  # A joined file keeps its byte-order mark, which hides its first quote.
