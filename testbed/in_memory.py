"""A clock, a chain (see `memory_chain`), and a coordinator, all in memory and without threads.

The coordinator keeps only the state that workers and verifiers read, and knows no permissions.
`tests/integration/programs/test_in_memory.py` runs the same tests on them and on the real ones.
"""

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.coordinator.storage.relay import (
    MemoryRelayStore,
    RelayFullError,
    Run,
    ShareFullError,
    TensorConflictError,
)
from sentinel_market.network.transport.client import FeedPage, RequestRefusedError
from sentinel_market.node.clock import Clock
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import (
    Job,
)
from sentinel_market.protocol.messages import (
    Envelope,
    LocalStepMessage,
    Message,
    ReportMessage,
    Signed,
    StopMessage,
    VerifierStopMessage,
    WorkerMessage,
    find_topic,
    open_envelope,
)
from sentinel_market.protocol.relay import RelayDigests, TensorKey, find_key_problem, max_tensor_bytes
from sentinel_market.protocol.status import SeenStatus, Status
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.mapped import Blob
from testbed.memory_chain.chain import (
    CONTACT_SECONDS,
    GRACE_SECONDS,
    JOB,
    MIN_HOLD_SECONDS,
    SLASHABLE_SECONDS,
    MemoryChain,
)

__all__ = [
    "CONTACT_SECONDS",
    "GRACE_SECONDS",
    "JOB",
    "MIN_HOLD_SECONDS",
    "SLASHABLE_SECONDS",
    "ManualClock",
    "MemoryChain",
    "MemoryCoordinator",
    "Storage",
]


class ManualClock(Clock):
    """A clock that moves only when a test says so."""

    def __init__(self) -> None:
        self._now = self._wall_time = 1000.0

    def now(self) -> float:
        return self._now

    def wall_time(self) -> float:
        return self._wall_time

    def advance(self, seconds: float) -> None:
        self._now += seconds
        self._wall_time += seconds

    def suspend(self, seconds: float) -> None:
        self._wall_time += seconds


@dataclass
class Storage:
    """The coordinator's state of one job.

    Attributes:
        uploads: The key and the digest of each upload.
        is_down: Whether no request is answered.
        is_relay_away: Whether only the requests of the relay fail, as they do without Valkey.
        max_blob_bytes: Larger blobs are refused.
        relay: The tensors of pipelines. It knows no records, so it accepts any run and cursor, and deletes no run.
    """

    spec: JobSpec
    clock: Clock
    feed_id: str = "first"
    blobs: dict[str, bytes] = field(default_factory=dict)
    uploads: set[tuple[str, str]] = field(default_factory=set)
    feed: list[Signed[Message]] = field(default_factory=list)
    statuses: dict[str, tuple[Status, float]] = field(default_factory=dict)
    is_down: bool = False
    is_relay_away: bool = False
    max_blob_bytes: int | None = None
    refusal_status: int = 413
    relay: MemoryRelayStore = field(init=False)

    def __post_init__(self) -> None:
        self.restart_relay()

    def restart_relay(self, max_bytes: int = CoordinatorSettings.max_relay_bytes) -> None:
        self.relay = MemoryRelayStore(self.clock.now, max_bytes=max_bytes)

    def lose(self) -> None:
        self.feed_id, self.blobs, self.feed = secrets.token_hex(8), {}, []
        self.uploads.clear()
        self.restart_relay()


class MemoryCoordinator:
    """The `CoordinatorClient` of one key.

    Attributes:
        hides: Selects the messages that this reader never gets.
    """

    def __init__(self, storage: Storage, key: str) -> None:
        self.hides: Callable[[Message], bool] = lambda _: False
        self._shared = storage
        self._key = key

    @property
    def _storage(self) -> Storage:
        if self._shared.is_down:
            raise CoordinatorUnavailableError("the coordinator does not answer")
        return self._shared

    def put_blob(self, job_id: str, data: bytes, *, pause: object = None, is_evidence: bool = False) -> str:
        self.probe_upload(job_id, len(data))
        self._storage.blobs[digest_blob(data)] = data
        self._storage.uploads.add((self._key, digest_blob(data)))
        return digest_blob(data)

    def probe_upload(self, job_id: str, size: int) -> None:
        limit = self._storage.max_blob_bytes
        if limit is not None and size > limit:
            raise RequestRefusedError(self._storage.refusal_status, f"the limit is {limit:,}")

    def has_blob(self, job_id: str, digest: str) -> bool:
        return digest in self._storage.blobs

    def get_blob(self, job_id: str, digest: str, *, max_bytes: int) -> bytes | None:
        if len(self._storage.blobs.get(digest, b"")) > max_bytes:
            raise MalformedError(f"the blob is larger than {max_bytes:,} bytes")
        return self._storage.blobs.get(digest)

    def get_range(self, job_id: str, digest: str, *, start: int, size: int, range_digest: str | None) -> bytes | None:
        if digest not in self._storage.blobs:
            return None
        data = self._storage.blobs[digest][start : start + size]
        if range_digest not in (None, digest_blob(data)):
            raise CoordinatorUnavailableError(f"the coordinator sent wrong bytes for the blob {digest[:16]}")
        return data

    def put_tensor(self, job_id: str, key: TensorKey, data: Blob) -> None:
        self._require_valid(key)
        spec, relay, digest = self._storage.spec, self._storage.relay, digest_blob(data)
        if len(data) > max_tensor_bytes(spec):
            raise RequestRefusedError(413, f"the limit is {max_tensor_bytes(spec):,}")
        sender = f"{self._key} {key.stage}"
        try:
            relay.put(Run(job_id, key.run, 0), key, bytes(data), digest=digest, spec=spec, sender=sender)
        except TensorConflictError as error:
            raise RequestRefusedError(409, str(error)) from None
        except RelayFullError as error:
            if isinstance(error, ShareFullError):
                relay.note_full(job_id)
            raise RequestRefusedError(429, str(error)) from None

    def get_tensor(self, job_id: str, key: TensorKey, *, max_bytes: int, wait: float = 0.0) -> bytes | None:
        self._require_valid(key)
        size = self._storage.relay.get_size(job_id, key)
        if size is not None and size > max_bytes:
            raise MalformedError(f"the tensor is larger than {max_bytes:,} bytes")
        return None if size is None else self._storage.relay.read(job_id, key, start=0, size=size)

    def get_relay_digests(self, job_id: str, run: str, cursor: int) -> RelayDigests:
        self._require_valid(TensorKey(run, cursor, 0, "forward", 0))
        return self._storage.relay.get_digests(job_id, run, cursor)

    def _require_valid(self, key: TensorKey) -> None:
        if self._storage.is_relay_away:
            raise CoordinatorUnavailableError("the relay is away")
        problem = find_key_problem(self._storage.spec, key)
        if problem:
            raise RequestRefusedError(422, problem)

    def get_job_file(self, job: Job) -> JobSpec:
        return self._storage.spec

    def post_message(self, job_id: str, envelope: Envelope) -> None:
        signed = open_envelope(envelope)
        if not all(self.has_blob(job_id, digest) for digest in signed.message.blobs):
            raise RequestRefusedError(409, "the message names an absent blob")
        own_uploads = {(signed.signer, digest) for digest in signed.message.blobs}
        if isinstance(signed.message, WorkerMessage) and not own_uploads <= self._storage.uploads:
            raise RequestRefusedError(409, "the message names a blob of another key")
        if all((other.digest, other.signer) != (signed.digest, signed.signer) for other in self._storage.feed):
            self._storage.feed.append(signed)
        message, relay = signed.message, self._storage.relay
        if isinstance(message, LocalStepMessage):
            num_stages = self._storage.spec.parallelism.stages
            relay.note_step(Run(job_id, message.run, 0), message.cursor, message.worker.slot % num_stages, num_stages)
        elif isinstance(message, StopMessage | VerifierStopMessage):
            relay.note_stop(Run(job_id, message.run, 0))

    def read_feed(self, job_id: str, *, after: int = 0, topic: str | None = None, **_: object) -> FeedPage:
        storage = self._storage
        messages = [
            signed
            for signed in storage.feed[after:]
            if topic in (None, find_topic(signed.message, storage.spec.parallelism.stages))
            and not self.hides(signed.message)
        ]
        return FeedPage(storage.feed_id, messages, position=len(storage.feed), more=False)

    def put_status(self, job_id: str, status: Status) -> tuple[SeenStatus, ...]:
        self._storage.statuses[self._key] = status, self._storage.clock.now()
        return self.get_statuses(job_id)

    def get_statuses(self, job_id: str) -> tuple[SeenStatus, ...]:
        now, entries = self._storage.clock.now(), self._storage.statuses.items()
        return tuple(SeenStatus(status=status, key=key, age=int(now - time)) for key, (status, time) in entries)

    def get_reported_jobs(self) -> tuple[str, ...]:
        reports = [signed.message for signed in self._storage.feed if isinstance(signed.message, ReportMessage)]
        return tuple({report.job for report in reports})

    def get_late_pay(self, account: str) -> dict[int, str]:
        """There is no page in memory, so late pay has only the reasons that the chain shows."""
        return {}

    def get_listings(self) -> tuple[()]:
        return ()


class MultiJobCoordinator:
    """The `CoordinatorClient` of a key that works in several jobs, such as a judge's. `storages` has them by id."""

    def __init__(self, storages: dict[str, Storage], key: str) -> None:
        self._storages = storages
        self._key = key

    def __getattr__(self, name: str) -> Callable[..., Any]:
        """Return a method of `MemoryCoordinator` whose first argument is a job's id."""
        return lambda job_id, *args, **kwargs: getattr(self._open(job_id), name)(job_id, *args, **kwargs)

    def get_job_file(self, job: Job) -> JobSpec:
        return self._open(job.id).get_job_file(job)

    def get_reported_jobs(self) -> tuple[str, ...]:
        return tuple(job_id for job_id in self._storages if self._open(job_id).get_reported_jobs())

    def get_listings(self) -> tuple[()]:
        return ()

    def _open(self, job_id: str) -> MemoryCoordinator:
        return MemoryCoordinator(self._storages[job_id], self._key)
