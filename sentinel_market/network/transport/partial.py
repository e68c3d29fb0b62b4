"""Unfinished downloads, as files in the cache folder that outlive their process.

A download holds an `flock` on its file. Nothing in the file is trusted, because the finished download is checked by its
digest. A file is never truncated or overwritten, since it may be memory-mapped.
"""

import fcntl
import os
import secrets
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, Literal

from sentinel_market.network.transport.api import KEEP_PARTS_SECONDS
from sentinel_market.utils.errors import DiskError
from sentinel_market.utils.files import cache_folder, describe_os_error, disk_errors, exists
from sentinel_market.utils.mapped import LARGE_BYTES, Blob, map_file

_BUFFER_BYTES: Final = 2 << 20
"""Bytes are written once this many have arrived, so a small download never touches the disk."""


class PartialDownload:
    """The first `size` bytes of a download, including those that an earlier one of this name has left.

    The caller must close it. Each method raises DiskError.
    """

    def __init__(self, name: str) -> None:
        self.size = 0
        self._path = _get_folder() / name
        self._file: BinaryIO | None = None
        self._buffer = bytearray()
        with self._using_disk():
            if exists(self._path):
                self._file = _open_locked(self._path, "r+b")
            if self._file is not None:
                self.size = self._file.seek(0, os.SEEK_END)
                if os.fstat(self._file.fileno()).st_nlink != 1:  # It is finished, and hard-linked elsewhere.
                    self.discard()

    def append(self, chunk: bytes) -> None:
        """Add bytes at the end."""
        self._buffer += chunk
        self.size += len(chunk)
        if len(self._buffer) >= _BUFFER_BYTES:
            self._flush()

    def read(self) -> Blob:
        """Return all bytes. A large result is memory-mapped."""
        if self._file is None:
            return bytes(self._buffer)
        self._flush()
        with self._using_disk():
            if self.size >= LARGE_BYTES:
                return map_file(self._file.fileno())
            return os.pread(self._file.fileno(), self.size, 0)

    def finish(self, blob: Blob) -> None:
        """Delete the file as soon as `blob`, the result of `read`, does not need it any more."""
        if isinstance(blob, memoryview):
            # A deleted file cannot get a hard link, so `write_or_link` would have to copy it. The map holds the lock.
            weakref.finalize(blob.obj, _delete, self._path)
        else:
            self.discard()

    def discard(self) -> None:
        """Drop all bytes."""
        if self._file is not None:
            _delete(self._path)
            with suppress(OSError):
                self._file.close()
        self._file = None
        self._buffer.clear()
        self.size = 0

    def close(self) -> None:
        """Leave the file to a later download."""
        if self._file is not None:
            self._flush()
            self._file.close()

    def _flush(self) -> None:
        with self._using_disk():
            if self._file is None:
                self._file = self._create_file()
            # The buffer is emptied first. After Ctrl-C during the write, `close` must not write these bytes again.
            data = self._buffer
            self._buffer = bytearray()
            self._file.write(data)
            self._file.flush()

    def _create_file(self) -> BinaryIO:
        sweep_downloads()
        for folder in (cache_folder(), _get_folder()):
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        file = _open_locked(self._path, "x+b")
        if file is None:  # The name is taken, as when the same download is running twice.
            self._path = self._path.with_suffix(f".{secrets.token_hex(8)}")
            file = self._path.open("x+b")
            fcntl.flock(file, fcntl.LOCK_EX)
        return file

    @contextmanager
    def _using_disk(self) -> Iterator[None]:
        """On an OSError, delete this and all idle downloads. Raise DiskError, so it isn't taken for a network error."""
        with disk_errors():
            try:
                yield
            except OSError as error:
                self.discard()
                sweep_downloads(max_age=0)
                raise DiskError(describe_os_error(error, self._path.parent)) from None


def sweep_downloads(max_age: float = KEEP_PARTS_SECONDS) -> int:
    """Delete the downloads that have been idle for `max_age` seconds, and return the bytes of the other idle ones."""
    kept_bytes = 0
    with suppress(OSError):
        for path in _get_folder().iterdir():
            file = _open_locked(path, "r+b")
            if file is None:
                continue
            with file:
                status = os.fstat(file.fileno())
                if status.st_nlink > 1 or abs(time.time() - status.st_mtime) >= max_age:
                    _delete(path)
                else:
                    kept_bytes += status.st_size
    return kept_bytes


def _get_folder() -> Path:
    return cache_folder() / "partial"


def _open_locked(path: Path, mode: Literal["r+b", "x+b"]) -> BinaryIO | None:
    """Open and lock a file. Return None if another download has it, or if an existing one cannot be opened."""
    try:
        file = path.open(mode)
    except OSError:  # The caller then creates a file under another name, which raises any lasting error.
        return None
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    return file


def _delete(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
