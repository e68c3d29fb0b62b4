"""The home folder's copies of tokenized data, with which a run is continued after its dataset has moved."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter, ValidationError

from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.train.output.record import RunSources
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.files import is_file, write_atomically

_SOURCE: Final = TypeAdapter(RunSources)


@dataclass(frozen=True)
class RunStore:
    """A folder of files that are named by their digests, and of a `SPEC_DIGEST.source.json` for each run."""

    folder: Path

    def save(self, spec: TrainSpec, source: RunSources, data: bytes) -> None:
        """Keep the data and the sources of a run that is about to start."""
        if self.read(spec.data.digest) is None:
            write_atomically(self.folder / spec.data.digest, data)
        write_atomically(self._source_file(spec), _SOURCE.dump_json(source))

    def read(self, digest: str) -> bytes | None:
        """Return a file, or None if it is absent or damaged."""
        path = self.folder / digest
        if not is_file(path):
            return None
        data = path.read_bytes()
        return data if digest_blob(data) == digest else None

    def read_source(self, spec: TrainSpec) -> RunSources | None:
        """Return the sources of a run, or None if it was not started on this machine."""
        try:
            return _SOURCE.validate_json(self._source_file(spec).read_bytes())
        except FileNotFoundError, ValidationError:
            return None

    def _source_file(self, spec: TrainSpec) -> Path:
        return self.folder / f"{spec.digest()}.source.json"
