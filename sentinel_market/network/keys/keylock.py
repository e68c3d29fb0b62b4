"""An exclusive lock on a hot key, because two processes with one key would sign conflicting messages.

It is an `flock`, which the kernel releases however the process ends, so there are no stale locks.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from sentinel_market.utils.errors import KeystoreError
from sentinel_market.utils.files import find_lock_holder


class KeyLock:
    """Exclusive use of a hot key, until `release` or the end of the process. `label` names it in errors."""

    def __init__(self, path: Path, *, label: str) -> None:
        self.path = path
        self._label = label
        self._descriptor: int | None = None

    def acquire(self) -> KeyLock:
        """Acquire the lock without blocking. If another process holds it, the KeystoreError has its pid."""
        self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.read(descriptor, 64).decode("ascii", "replace").strip() or "unknown"
            os.close(descriptor)
            raise KeystoreError(
                f"the hot key of {self._label} is in use by another process (pid {holder}); stop that process, or use "
                "another identity (`sentinel key new NAME`)"
            ) from None
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        self._descriptor = descriptor
        return self

    def find_holder(self) -> int | None:
        """Return the pid of the lock's holder, or None."""
        return find_lock_holder(self.path)

    def release(self) -> None:
        """Release the lock, if it is held. The file stays, because removing it would race with another process."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def __enter__(self) -> KeyLock:
        return self.acquire() if self._descriptor is None else self

    def __exit__(self, *_: object) -> None:
        self.release()
