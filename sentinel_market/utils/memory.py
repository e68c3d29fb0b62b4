"""Free host memory under cgroup limits, and tuning of glibc's allocator."""

import ctypes
import mmap
import platform
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

CGROUP: Final = Path("/sys/fs/cgroup")
OWN_CGROUPS: Final = Path("/proc/self/cgroup")
# These are the files of a group's limit and usage, and the prefix of the statistics that include its descendants.
_V1_NAMES: Final = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_")
_V2_NAMES: Final = ("memory.max", "memory.current", "")
_MALLOC_TRIM = getattr(ctypes.CDLL(None), "malloc_trim", None)
_MALLOPT = getattr(ctypes.CDLL(None), "mallopt", None)
_MADVISE = ctypes.CDLL(None).madvise
# These are the numbers of three settings in glibc's malloc.h.
_TRIM_THRESHOLD = -1
_MMAP_THRESHOLD = -3
_MMAP_MAX = -4
# Linux 5.14 and later read all pages of a range for this advice. MADV_WILLNEED reads only the first few megabytes.
_MADV_POPULATE_READ = 22


def free_memory() -> int:
    """Return the free bytes of the machine, within the limit of each cgroup (v1 or v2) that encloses this process."""
    free: int = psutil.virtual_memory().available  # This is the host's figure, because psutil knows no cgroups.
    with suppress(OSError):  # Only Linux has the file.
        for line in OWN_CGROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers:
                free = min(free, *_list_free_bytes(CGROUP, path, _V2_NAMES))
            elif "memory" in controllers.split(","):
                free = min(free, *_list_free_bytes(CGROUP / controllers, path, _V1_NAMES))
    return free


def is_wsl() -> bool:
    """Return whether this is the Windows Subsystem for Linux."""
    return "microsoft" in platform.release().lower()


def add_wsl_hint(shortage: str) -> str:
    """Return a message about this machine's lack of RAM. By default, WSL gets only half of a PC's RAM."""
    if not is_wsl():
        return shortage
    return f"{shortage} (for more RAM in WSL, raise `memory` in .wslconfig, and run `wsl --shutdown`)"


def _list_free_bytes(mount: Path, path: str, names: tuple[str, str, str]) -> list[int]:
    """Return the free bytes of a cgroup and each ancestor. In a container, only the root of the mount may exist."""
    limit_file, usage_file, prefix = names
    own_group = Path(path.lstrip("/"))
    free = [sys.maxsize]
    for group in (own_group, *own_group.parents):
        with suppress(OSError, ValueError, KeyError):  # This group has no limit.
            folder = mount / group
            limit = int((folder / limit_file).read_text())
            usage = int((folder / usage_file).read_text())
            stat_lines = (folder / "memory.stat").read_text().splitlines()
            stat = dict(line.split() for line in stat_lines)
            # The kernel can reclaim the page cache, so it counts as free, as it does in the host's figure.
            cache = int(stat[f"{prefix}inactive_file"]) + int(stat[f"{prefix}active_file"])
            free.append(max(0, min(limit, limit - usage + cache)))
    return free


def reuse_freed_memory(*, of_any_size: bool = True) -> None:
    """Make glibc reuse the memory of large tensors, and not map them anew. This holds for the whole process.

    Each step makes several vectors as large as the trained weights. Their page faults cost as much as the optimizer.

    Args:
        of_any_size: If False, a freed block of 32 MiB or more goes back to the system. A job needs that: its vectors
            are large, and the gaps in two processes' heaps would hold several of them.
    """
    if _MALLOPT is not None:
        _MALLOPT(_MMAP_THRESHOLD, 32 << 20)
        _MALLOPT(_MMAP_MAX, 0 if of_any_size else 65_536)  # This many larger blocks may bypass the heap.
        _MALLOPT(_TRIM_THRESHOLD, 2**31 - 1)  # The heap shrinks only when 2 GiB at its top are free.


def release_free_memory() -> None:
    """Return the free pages of glibc's heap to the OS with `malloc_trim`. A no-op with other allocators.

    Long-lived small objects fragment the gaps that large tensors leave. Later tensors do not fit into them,
    so without trimming the heap grows by about one layer's tensors with each layer.
    """
    if _MALLOC_TRIM is not None:
        _MALLOC_TRIM(0)


def populate_pages(address: int, size: int) -> None:
    """Read a range of a mapped file into the page cache, while other threads run. Before Linux 5.14 it does nothing."""
    offset = address % mmap.PAGESIZE
    _MADVISE(ctypes.c_void_p(address - offset), ctypes.c_size_t(size + offset), _MADV_POPULATE_READ)
