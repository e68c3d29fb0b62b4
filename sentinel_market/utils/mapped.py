"""Large blobs as read-only memory maps of files. The kernel can drop their pages, so they need no RAM of their own.

A file is written once, with ordinary writes, and is mapped only afterwards. So a full disk raises an error, where a
write through a map would kill the process. Nothing may write into a map: that kills the process too.
"""

import ctypes
import mmap
import os
import tempfile
import weakref
from collections.abc import Iterable
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import BinaryIO, Final

from sentinel_market.utils.files import cache_folder, disk_errors

type Blob = bytes | memoryview
"""The contents of a file: in memory if they are small, and otherwise memory-mapped."""

LARGE_BYTES: Final = 32 << 20
"""From this size on, a new blob goes to the disk, and a map keeps its file open for `find_file`."""
# A smaller file is read into memory. A merge holds the updates of all replicas, so this is far below `LARGE_BYTES`.
_MIN_MAPPED_BYTES: Final = 1 << 20

# Python's `mmap` hides the address and the descriptor of a map, and `find_file` needs both.
_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_LIBC.mmap.restype = ctypes.c_ssize_t
_open_files: dict[range, int] = {}  # The descriptor of each large map, by the map's addresses.


def read_mapped(path: Path) -> Blob:
    """Return the contents of a file, which may be deleted or replaced afterwards, but not overwritten."""
    with path.open("rb") as file:
        if path.stat().st_size < _MIN_MAPPED_BYTES:
            return file.read()
        return map_file(file.fileno())


@disk_errors()
def join_blob(parts: Iterable[Blob]) -> Blob:
    """Concatenate parts, holding one at a time. A large result is a memory-mapped file in the cache folder.

    That file has no name, so its space is freed with the last view of the map, or when the process ends or is killed.

    Raises:
        DiskError: The disk is full or broken.
    """
    start = bytearray()
    parts = iter(parts)  # `writelines` must go on where the loop has stopped.
    for part in parts:
        if len(start) + len(part) >= LARGE_BYTES:
            with _open_unnamed_file() as file:
                file.writelines(chain((start, part), parts))
                file.flush()
                return map_file(file.fileno())
        start += part
    return bytes(start)


def map_file(descriptor: int) -> memoryview:
    """Map a whole file that is not empty. The caller may close the descriptor."""
    size = os.fstat(descriptor).st_size
    address = _LIBC.mmap(None, ctypes.c_size_t(size), mmap.PROT_READ, mmap.MAP_SHARED, descriptor, ctypes.c_long(0))
    if address == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    addresses = range(address, address + size)
    array = (ctypes.c_ubyte * size).from_address(address)
    # At the process's exit, a daemon thread may still be reading the map.
    weakref.finalize(array, _unmap, addresses).atexit = False
    if size >= LARGE_BYTES:
        _open_files[addresses] = os.dup(descriptor)
    return memoryview(array).cast("B")


def find_file(blob: Blob) -> tuple[int, int] | None:
    """Return the file descriptor and the offset of a large memory-mapped blob, or else None.

    The descriptor stays open as long as the blob lives.
    """
    if len(blob) >= LARGE_BYTES and not memoryview(blob).readonly:  # ctypes does not mark our maps as read-only.
        address = ctypes.addressof(ctypes.c_ubyte.from_buffer(blob))
        for addresses, descriptor in _open_files.copy().items():
            if address in addresses:
                return descriptor, address - addresses.start
    return None


def write_or_link(path: Path, blob: Blob) -> None:
    """Create a file. If the blob is a whole memory-mapped file on the same disk, make a hard link instead."""
    path.unlink(missing_ok=True)  # An existing file may be a hard link to a mapped file.
    descriptor, _ = find_file(blob) or (None, 0)
    if descriptor is not None and os.fstat(descriptor).st_size == len(blob):
        with suppress(OSError):  # Only with a `dir_fd` does Python follow the link in /proc.
            os.link(f"/proc/self/fd/{descriptor}", path, src_dir_fd=descriptor)
            return
    path.write_bytes(blob)


def _open_unnamed_file() -> BinaryIO:
    folder = cache_folder()  # The folder of temporary files is often in RAM.
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    with suppress(AttributeError, OSError):  # Unlike a `TemporaryFile`, this file can get a name later.
        return os.fdopen(os.open(folder, os.O_TMPFILE | os.O_RDWR, 0o600), "wb")
    return tempfile.TemporaryFile(dir=folder)


def _unmap(addresses: range) -> None:
    if addresses in _open_files:
        os.close(_open_files.pop(addresses))
    _LIBC.munmap(ctypes.c_void_p(addresses.start), ctypes.c_size_t(len(addresses)))
