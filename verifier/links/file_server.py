"""Serves a seat's evidence, and the job's spec and data, to anybody who names a digest.

Arbitrators need these files. Without this, a coordinator that hides them would cost the seat its bonds.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from sentinel_market.data.corpus import Corpus
from sentinel_market.data.job_data import read_corpus
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.errors import ConfigError, JobSpecError, ProtocolError
from sentinel_market.evidence.exchange import bundle_files, bundle_folders
from sentinel_market.machine import write_whole
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.parts import PART_BYTES, SERVICE
from verifier.links.connections import Connections
from verifier.links.worker_server import listen

SPEC_FILE, DATA_FILE, EVIDENCE_FOLDER = "spec.json", "data.safetensors", "evidence"


def stored_job(home: Path, spec_digest: bytes) -> tuple[JobSpec, Corpus] | None:
    """Spec and data from a seat's folder, so that a restart needs no coordinator. None if missing or damaged."""
    with suppress(OSError, JobSpecError, ConfigError):
        spec = JobSpec.from_canonical((home / SPEC_FILE).read_bytes())
        if spec.digest() == spec_digest:
            return spec, read_corpus(spec, (home / DATA_FILE).read_bytes())
    return None


def bundles_in(home: Path) -> set[Path]:
    """The folders of all bundles in a seat's folder."""
    return set(bundle_folders(home / EVIDENCE_FOLDER))


class FileServer:
    """The call ``Fetch`` of one seat. It knows only what is in the seat's folder, so a restart loses nothing."""

    def __init__(self, home: Path, spec: JobSpec, corpus: Corpus) -> None:
        """Writes spec and data into ``home``, the seat's folder. Raises OSError."""
        self.home, self.evidence_dir = home, home / EVIDENCE_FOLDER
        self._paths = {spec.digest().hex(): [home / SPEC_FILE], spec.data.digest: [home / DATA_FILE]}
        """Digest -> where the file may be."""
        self._indexed: set[Path] = set()
        # One thread, so that strangers cannot take the threads that the steps need.
        self._disk = ThreadPoolExecutor(1)
        write_whole(home / SPEC_FILE, spec.canonical_json())
        write_whole(home / DATA_FILE, corpus.to_bytes())

    def add_to(self, server: grpc.aio.Server) -> None:
        """Call this before the server starts."""
        handler = grpc.unary_stream_rpc_method_handler(self._fetch, pb.FileQuery.FromString, pb.Part.SerializeToString)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, {"Fetch": handler}),))

    @asynccontextmanager
    async def serve_files_only(self, host: str, port: int) -> AsyncIterator[int]:
        """Serve files and nothing else, as a seat does after its run. Gives the port. ConfigError if that is taken."""
        server, port = listen(host, port)
        self.add_to(server)
        await server.start()
        watch = asyncio.create_task(Connections().watch(port))
        try:
            yield port
        finally:
            watch.cancel()
            await server.stop(grace=None)

    async def _fetch(self, query: pb.FileQuery, rpc: grpc.aio.ServicerContext[Any, Any]) -> None:
        run = asyncio.get_running_loop().run_in_executor
        path = await run(self._disk, self._find, query.digest.hex())
        if path is None:
            rpc.set_code(grpc.StatusCode.NOT_FOUND)
            return
        offset = 0
        while data := await run(self._disk, _read_part, path, offset):
            await rpc.write(pb.Part(data=data))
            offset += len(data)

    def _find(self, digest: str) -> Path | None:
        for directory in bundles_in(self.home) - self._indexed:
            with suppress(ProtocolError, OSError):  # it is being written
                for known, paths in bundle_files(directory, self.evidence_dir / "weights").items():
                    self._paths.setdefault(known, []).extend(paths)
                self._indexed.add(directory)
        return next((path for path in self._paths.get(digest, ()) if path.is_file()), None)


def _read_part(path: Path, offset: int) -> bytes:
    """Opens the file for each part, so that readers who stall hold no file open."""
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(PART_BYTES)
