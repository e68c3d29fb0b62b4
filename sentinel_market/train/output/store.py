"""The submitter's copies of the jobs that it has posted.

`Client` saves the job file (the public training settings) and the tokenized data before it pays. It reads them to
upload them again if the coordinator has lost them, and to continue a job from its checkpoint.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter, ValidationError

from sentinel_market.protocol.job import JobSpec
from sentinel_market.submitter.receipt import JobSources
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import JobSpecError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.version import PROTOCOL_VERSION

_SOURCE: Final = TypeAdapter(JobSources)


@dataclass(frozen=True)
class JobStore:
    """A folder of job files and tokenized data. Each file is named by its digest.

    Beside each job file, `DIGEST.source.json` holds the submitter's own names for the model and the data. An empty
    file `FINGERPRINT.DIGEST.request` says which request has led to it; see `Quote.fingerprint`.
    """

    folder: Path

    def save(self, spec: JobSpec, source: JobSources, data: bytes, *, fingerprint: str) -> None:
        """Keep a job that is about to be posted."""
        if self.read(spec.data.digest) is None:
            write_atomically(self.folder / spec.data.digest, data)
        write_atomically(self.folder / spec.digest(), spec.to_bytes())
        write_atomically(self.folder / f"{spec.digest()}.source.json", _SOURCE.dump_json(source))
        write_atomically(self.folder / f"{fingerprint}.{spec.digest()}.request", b"")

    def read(self, digest: str) -> bytes | None:
        """Return a job file or a file of tokens, or None if it is absent or damaged."""
        return read_verified_file(self.folder, digest)

    def find_specs(self, fingerprint: str) -> list[JobSpec]:
        """Return the job files that were saved for a request. Damaged and outdated ones are left out."""
        job_files = (self.read(path.name.split(".")[1]) for path in self.folder.glob(f"{fingerprint}.*.request"))
        specs = []
        for job_file in filter(None, job_files):
            with suppress(JobSpecError):
                specs.append(JobSpec.from_bytes(job_file))
        return [spec for spec in specs if spec.version == PROTOCOL_VERSION]

    def read_source(self, job_file: str) -> JobSources | None:
        """Return the names of the model and the data for a job file's digest, or None if they were not saved."""
        try:
            return _SOURCE.validate_json((self.folder / f"{job_file}.source.json").read_bytes())
        except (FileNotFoundError, ValidationError):
            return None


def read_verified_file(folder: Path, digest: str) -> bytes | None:
    """Return the file that is named after its digest, or None if it is absent or damaged."""
    path = folder / digest
    data = path.read_bytes() if path.is_file() else None
    return data if data is not None and digest_blob(data) == digest else None
