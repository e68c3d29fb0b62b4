"""Keeps tokens and prepared data in the cache folder, so that a restart does not tokenize the data again.

The whole result of `data.prepare` is kept for files that are unchanged; see `find_result`. `TokenCache` keeps the
tokenizer's output by its input, so it also serves streams, later stages, and a preparation that was killed.
Each file begins with a checksum, and a damaged file counts as absent.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.metadata import version
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from sentinel_market.engine import corpus
from sentinel_market.train.data.loading.sources import DataSource
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.files import cache_folder, disk_errors, write_atomically
from sentinel_market.utils.version import __version__

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

PAGE_BYTES: Final = 1 << 20
"""Tokens are written in files of at least this size. So a small dataset leaves no file."""
_STAMP: Final = attrgetter("st_ino", "st_size", "st_mtime_ns", "st_ctime_ns")
"""These fields change with a file's content. Unlike the time of modification, `st_ctime_ns` cannot be set back."""


class TokenCache:
    """Keeps the results of one source's calls of the tokenizer, in the folder from `find_folder`.

    A file holds a *page*: the results of consecutive calls, by the digests of their arguments. A page is named by its
    first call, so a run that repeats the same calls in order loads each page at that call.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._loaded: dict[str, bytes] = {}
        self._unsaved: dict[str, bytes] = {}
        self._unsaved_bytes = 0

    def call[Result](self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Return `function(*arguments)`, which may depend only on the arguments and the tokenizer."""
        key = _digest(function.__name__, arguments)
        if key not in self._loaded:
            self._loaded = load(self._folder / key) or self._loaded
        if key in self._loaded:
            return pickle.loads(self._loaded[key])  # type: ignore[no-any-return]
        result = function(*arguments)
        self._unsaved[key] = pickle.dumps(result)
        self._unsaved_bytes += len(self._unsaved[key])
        if self._unsaved_bytes >= PAGE_BYTES:
            first_key = next(iter(self._unsaved))
            save(self._folder / first_key, self._unsaved)
            self._unsaved = {}
            self._unsaved_bytes = 0
        return result


def find_folder(tokenizer: PreTrainedTokenizerBase) -> Path:
    """Return the folder for this tokenizer and this version of the program, including the code of the data pipeline."""
    code = []
    for package in (Path(__file__).parent, Path(corpus.__file__).parent):
        code += [path.read_bytes() for path in sorted(package.rglob("*.py"))]
    settings = tokenizer.backend_tokenizer.to_str(), tokenizer.special_tokens_map, tokenizer.split_special_tokens
    return cache_folder() / "tokens" / _digest(__version__, version("transformers"), code, settings)


def find_result(sources: Sequence[DataSource], tokenizer: PreTrainedTokenizerBase, settings: object) -> Path | None:
    """Return the file for the data that is prepared from these sources with these settings.

    Returns:
        None if a source is a stream or is in memory, because only reading it could tell whether it has changed.
    """
    stamps: list[Any] = []
    for source in sources:
        stamps += [source.name, source.left_out]
        for file in source.train + source.validation + source.test:
            if file.path is None:
                return None
            stamps += [file.name, _STAMP(file.path.stat())]
    return find_folder(tokenizer) / _digest(repr((stamps, settings, tokenizer.chat_template)))


def load(path: Path) -> Any:
    """Return the value that `save` has written, or None if the file is absent or damaged."""
    with suppress(OSError), path.open("rb") as file:
        checksum = file.readline()
        content = file.read()
        if checksum == f"{digest_blob(content)}\n".encode():
            return pickle.loads(content)
    return None


@disk_errors()
def save(path: Path, value: Any) -> None:
    """Write a value with its checksum. Raises DiskError."""
    content = pickle.dumps(value)
    with suppress(FileNotFoundError):  # Another run on the same data has just written the file.
        write_atomically(path, f"{digest_blob(content)}\n", content)


def _digest(*values: Any) -> str:
    return digest_blob(pickle.dumps(values))
