"""Blobs as files, in one folder for each job. Only this module knows where their bytes are."""

from __future__ import annotations

import os
import secrets
import shutil
from pathlib import Path
from typing import BinaryIO


class Upload:
    """A blob that is being written. Nobody can read it before `commit`."""

    def __init__(self, partial: Path, target: Path) -> None:
        self._partial = partial
        self._target = target
        self._file = partial.open("wb")

    def write(self, data: bytes) -> None:
        """Append bytes."""
        self._file.write(data)

    def commit(self) -> None:
        """Put the bytes on the disk, and then give them their name."""
        self._file.flush()
        os.fsync(self._file.fileno())
        self._target.parent.mkdir(parents=True, exist_ok=True)
        self._partial.replace(self._target)

    def close(self) -> None:
        """Throw away what was not committed."""
        self._partial.unlink(missing_ok=True)
        self._file.close()


class FileBlobStore:
    """The blobs of all jobs. Callers must check that ids and digests are hex digits."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._partial = directory / "partial"
        shutil.rmtree(self._partial, ignore_errors=True)
        self._partial.mkdir(parents=True)

    def start_upload(self, job_id: str, digest: str) -> Upload:
        """Begin to write a blob. The caller must close the upload."""
        self._partial.mkdir(parents=True, exist_ok=True)
        return Upload(self._partial / secrets.token_hex(16), self._directory / job_id / digest)

    def size(self, job_id: str, digest: str) -> int | None:
        """Return the size of a blob, or None if it is absent."""
        try:
            return (self._directory / job_id / digest).stat().st_size
        except FileNotFoundError:
            return None

    def open(self, job_id: str, digest: str) -> BinaryIO | None:
        """Open a blob for reading, or return None if it is absent."""
        try:
            return (self._directory / job_id / digest).open("rb")
        except FileNotFoundError:
            return None

    def read_start(self, job_id: str, digest: str, max_bytes: int) -> bytes:
        """Return the first bytes of a blob, or none if it is absent."""
        file = self.open(job_id, digest)
        if file is None:
            return b""
        with file:
            return file.read(max_bytes)

    def delete(self, job_id: str, digest: str) -> None:
        """Delete a blob, if it is there."""
        (self._directory / job_id / digest).unlink(missing_ok=True)

    def delete_job(self, job_id: str) -> None:
        """Delete all blobs of a job."""
        shutil.rmtree(self._directory / job_id, ignore_errors=True)

    def free_bytes(self) -> int:
        """Return how much more can be stored."""
        return shutil.disk_usage(self._directory.parent).free
