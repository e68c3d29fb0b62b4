"""Weights, moments and sums of the last steps, as files named by their hash. They are mapped, not read into memory."""

from __future__ import annotations

import mmap
import os
import tempfile
from pathlib import Path

from sentinel_market.wire.tensors import Data, encoded_hash


class TensorStore:
    """Usable from several threads. Methods raise OSError."""

    def __init__(self, folder: Path, step: int) -> None:
        """Keeps what an earlier process left whole, as if it had been put in ``step``."""
        self._folder = folder
        self._steps: dict[bytes, int] = {}
        folder.mkdir(parents=True, exist_ok=True)
        for path in folder.iterdir():
            if (digest := encoded_hash(path.read_bytes())).hex() == path.name:
                self._steps[digest] = step
            else:
                path.unlink()

    def put(self, data: Data, step: int, digest: bytes = b"") -> bytes:
        """Keep it for ``step``. Returns its hash; a caller that has checked the hash gives it."""
        digest = digest or encoded_hash(data)
        if digest not in self._steps:
            with tempfile.NamedTemporaryFile(dir=self._folder, delete=False) as file:
                file.write(data)
            Path(file.name).replace(self._folder / digest.hex())
        self._steps[digest] = max(step, self._steps.get(digest, step))
        return digest

    def make_durable(self, *digests: bytes) -> None:
        """These survive a power cut when this returns."""
        for path in (*(self._folder / one.hex() for one in digests), self._folder):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

    def get(self, digest: bytes) -> Data | None:
        """Do not write to it. It stays readable after ``forget``."""
        if digest not in self._steps:
            return None
        with (self._folder / digest.hex()).open("rb") as file:
            return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))

    def forget(self, last_step: int) -> None:
        """Delete what was kept for this step and earlier ones."""
        for digest, step in list(self._steps.items()):
            if step <= last_step:
                del self._steps[digest]
                (self._folder / digest.hex()).unlink(missing_ok=True)
