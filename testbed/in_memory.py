"""A clock, a chain with one job, and a coordinator, all in memory and without threads.

They keep only the state that workers and verifiers read, and know no stake and no permissions.
`tests/integration/programs/test_in_memory.py` runs the same tests on them and on the real ones.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

from sentinel_market.network.manifest import CONTRACTS, Network
from sentinel_market.network.transport.client import FeedPage, RequestRefusedError
from sentinel_market.node.clock import Clock
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import (
    MAX_IDLE_SECONDS,
    Domain,
    Job,
    Lease,
    LeaseId,
    Report,
    RoundRecord,
    Slash,
    Slot,
    Terms,
)
from sentinel_market.protocol.messages import (
    Envelope,
    Message,
    ReportMessage,
    Signed,
    WorkerMessage,
    find_topic,
    open_envelope,
)
from sentinel_market.protocol.signing import recover
from sentinel_market.protocol.status import SeenStatus, Status
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError, TransactionRejectedError

JOB = "1" * 64
CONTACT_SECONDS = 60
MIN_HOLD_SECONDS = 120
GRACE_SECONDS = 3600
SLASHABLE_SECONDS = 40_000
_ADDRESS = "0x" + "1" * 40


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


class MemoryChain:
    """A `ChainClient` whose only job is posted. It is its own market, registry, vault and court.

    Attributes:
        hot_keys: The hot key of each account.
        stakes: The reservable stake of each account.
        admitted: The verifiers of the network.
        block_hash: The hash of every block, which decides a swarm's draws together with the verifiers' links.
    """

    def __init__(self, terms: Terms, clock: Clock) -> None:
        self.market = self.registry = self.vault = self.court = self
        self.domain = Domain(chain_id=1, market=_ADDRESS, court=_ADDRESS)
        contracts = dict.fromkeys(CONTRACTS, _ADDRESS)
        self.network = Network(chain_id=1, contracts=contracts, abi_version="", rpc=(), contact_seconds=CONTACT_SECONDS)
        self.deployment = SimpleNamespace(
            min_deposit=1,
            countersignatures=1,
            grace_period=SLASHABLE_SECONDS // 2,
            min_hold_period=MIN_HOLD_SECONDS,
            slashable_period=SLASHABLE_SECONDS,
            stop_seconds=SLASHABLE_SECONDS,
        )
        self.terms = terms
        self.hot_keys: dict[str, str] = {}
        self.stakes: dict[str, int] = {}
        self.admitted = list(terms.verifiers)
        self.records: list[RoundRecord] = []
        self.block_hash = "0x" + "0" * 64
        self._recorded_at = 0
        self.slashes: list[Slash] = []
        self._clock = clock
        self._posted_at = self._time
        self._closes_at, self._ends_at = terms.deadline, terms.deadline + GRACE_SECONDS
        self._leases: dict[LeaseId, Lease] = {}
        self._newest_record = JOB
        self._block = 0

    @property
    def _time(self) -> int:
        return int(self._clock.now())

    def confirmed_block(self) -> int:
        self._block += 1
        return self._block

    def get_account(self, account: str) -> SimpleNamespace:
        return SimpleNamespace(hot_key=self.hot_keys.get(account), reservable_stake=self.stakes.get(account, 0))

    def list_verifiers(self, *, block: int | None = None) -> list[str]:
        return self.admitted

    def find_job(self, job_id: str, *, block: int | None = None) -> Job | None:
        return self.get_job(job_id, block=block) if job_id == JOB else None

    def get_job(self, job_id: str = JOB, *, block: int | None = None) -> Job:
        terms = self.terms
        newest = {lease.slot: self.get_lease(job_id, lease) for lease in self._leases}
        slots = tuple(
            Slot(vacant=lease is None or lease.ends_at <= self._time, price=terms.opening_price, newest=lease)
            for lease in map(newest.get, range(terms.stages * terms.replicas))
        )
        return Job(
            id=job_id,
            number=1,
            submitter=_ADDRESS,
            terms=terms,
            slots=slots,
            posted_at=self._posted_at,
            accepted_at=self._posted_at if self.records else 0,
            closes_at=self._closes_at,
            ends_at=self._ends_at,
            lacks_verifiers=False,
            claimed=bool(newest),
            refunded=False,
            budget=0,
            paid=0,
            recorded_steps=sum(self.records[-1].cursors) if self.records else 0,
            rounds=len(self.records),
            newest_record=self._newest_record,
            newest_record_block=0,
            block=self._block,
            time=self._time,
        )

    def get_lease(self, job_id: str, lease: LeaseId, *, block: int | None = None) -> Lease:
        return replace(self._leases[lease], ends_at=min(self._leases[lease].ends_at, self._ends_at))

    def list_held_leases(self, account: str, *, block: int | None = None) -> list[Lease]:
        return [lease for lease in self.get_job().holders.values() if lease.worker == account]

    def newest_record(self, job: Job) -> RoundRecord | None:
        return next(self.iter_records(job), None)

    def list_records(self, job: Job, after: str = "") -> list[RoundRecord]:
        parents = [record.parent for record in self.records]
        return self.records[parents.index(after) if after in parents else 0 : job.rounds]

    def iter_records(self, job: Job) -> Iterator[RoundRecord]:
        return reversed(self.list_records(job))

    def iter_record_blocks(self, job: Job, after: str = "") -> Iterator[tuple[RoundRecord, str]]:
        records = [] if after == job.newest_record else self.list_records(job, after)
        return ((record, self.block_hash) for record in reversed(records))

    def list_record_times(self, job: Job) -> list[int]:
        """Only the newest record's time is kept."""
        return [self._recorded_at]

    def claim_slot(self, job_id: str, slot: int, account: str) -> LeaseId:
        lease = LeaseId(slot, 1 + sum(other.slot == slot for other in self._leases))
        self._leases[lease] = Lease(
            job=job_id,
            id=lease,
            worker=account,
            key=self.hot_keys[account],
            price=self.terms.opening_price,
            ends_at=self.terms.deadline + GRACE_SECONDS,
            claimed_at=self._time,
            earned=0,
            dropped=False,
            slashed=False,
        )
        self._schedule_close()
        return lease

    def leave_slot(self, job_id: str, lease: LeaseId) -> None:
        _require(self._time < self.get_lease(job_id, lease).ends_at, "LeaseHasEnded")
        held_until = min(self._leases[lease].claimed_at + self.deployment.min_hold_period, self._closes_at)
        _require(self._time >= held_until, "TooEarlyToLeave")
        self._end_lease(lease)

    def close_job(self, job_id: str) -> None:
        self._closes_at, self._ends_at = self._time, self._time + GRACE_SECONDS

    def close_round(self, record: RoundRecord, signatures: Sequence[bytes]) -> SimpleNamespace:
        _require(self._time < self._ends_at, "JobHasEnded")
        _require(record.parent == self._newest_record, "WrongParent")
        lists = record.work, record.roster, record.cursors, record.dropped, record.faulty
        _require(max(map(len, lists)) <= self.terms.stages * self.terms.replicas, "RecordTooLarge")
        digest = self.domain.record_digest(record)
        signed = {account: entry for account, entry in zip(self.terms.verifiers, signatures, strict=True) if entry}
        self._require_signed(digest, signed, self.terms.threshold)
        self.append(record)
        return SimpleNamespace(block=self.confirmed_block())

    def append(self, record: RoundRecord) -> None:
        """Take a record without signatures, as faulty verifiers could make it."""
        self.records.append(record)
        self._recorded_at = self._time
        self._newest_record = self.domain.record_digest(record)
        if len(self.records) == 1:
            self._schedule_close()
        if record.last:
            self._closes_at, self._ends_at = min(self._closes_at, self._time), self._time
        for work in record.work:
            lease = self._leases[work.worker]
            self._leases[work.worker] = replace(lease, earned=lease.earned + work.steps * lease.price)
        for dropped in record.dropped:
            lease = self._leases[dropped]
            if not lease.dropped:
                self._end_lease(dropped, dropped=True, burnt=dropped in record.faulty or lease.earned == 0)

    def slash(self, report: Report, signature: bytes, countersignatures: Mapping[str, bytes]) -> None:
        case = self.domain.report_digest(report)
        needed = 1 + self.deployment.countersignatures
        self._require_signed(case, {report.reporter: signature, **countersignatures}, needed)
        lease = self._leases[report.accused]
        _require(not lease.slashed, "AlreadySlashed")
        self._leases[lease.id] = replace(lease, slashed=True)
        countersigners = tuple(countersignatures)
        self.slashes.append(
            Slash(
                case=case, report=report, worker=lease.worker, countersigners=countersigners, amount=0, transaction="0x"
            )
        )

    def list_slashes(self, job: Job) -> list[Slash]:
        return self.slashes

    def _end_lease(self, lease: LeaseId, **changes: Any) -> None:
        was_held = self._time < self._leases[lease].ends_at
        ends_at = min(self._leases[lease].ends_at, self._time)
        self._leases[lease] = replace(self._leases[lease], ends_at=ends_at, **changes)
        if was_held:
            self._schedule_close()

    def _schedule_close(self) -> None:
        if self._time < self._closes_at:
            self._closes_at = self.terms.deadline
            if not self.get_job().holders:
                self._closes_at = min(self._closes_at, self._time + MAX_IDLE_SECONDS)
            self._ends_at = self._closes_at + GRACE_SECONDS

    def _require_signed(self, digest: str, signatures: Mapping[str, bytes], needed: int) -> None:
        valid = [
            account
            for account, signature in signatures.items()
            if account in self.admitted
            and recover(bytes.fromhex(digest), signature) in (account, self.hot_keys.get(account))
        ]
        _require(len(valid) >= needed, "TooFewSignatures")


def _require(condition: bool, error: str) -> None:
    if not condition:
        raise TransactionRejectedError(error, f"the contract has refused it with {error}")


@dataclass
class Storage:
    """The coordinator's state of one job.

    Attributes:
        uploads: The key and the digest of each upload.
        is_down: Whether no request is answered.
        max_blob_bytes: Larger blobs are refused.
    """

    spec: JobSpec
    clock: Clock
    feed_id: str = "first"
    blobs: dict[str, bytes] = field(default_factory=dict)
    uploads: set[tuple[str, str]] = field(default_factory=set)
    feed: list[Signed[Message]] = field(default_factory=list)
    statuses: dict[str, tuple[Status, float]] = field(default_factory=dict)
    is_down: bool = False
    max_blob_bytes: int | None = None

    def lose(self) -> None:
        self.feed_id, self.blobs, self.feed = secrets.token_hex(8), {}, []
        self.uploads.clear()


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

    def put_blob(self, job_id: str, data: bytes, *, pause: object = None) -> str:
        limit = self._storage.max_blob_bytes
        if limit is not None and len(data) > limit:
            raise RequestRefusedError(413, f"the limit is {limit:,}")
        self._storage.blobs[digest_blob(data)] = data
        self._storage.uploads.add((self._key, digest_blob(data)))
        return digest_blob(data)

    def has_blob(self, job_id: str, digest: str) -> bool:
        return digest in self._storage.blobs

    def get_blob(self, job_id: str, digest: str, *, max_bytes: int) -> bytes | None:
        if len(self._storage.blobs.get(digest, b"")) > max_bytes:
            raise MalformedError(f"the blob is larger than {max_bytes:,} bytes")
        return self._storage.blobs.get(digest)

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

    def get_message(self, job_id: str, digest: str) -> Signed[Message] | None:
        return next((signed for signed in self._storage.feed if signed.digest == digest), None)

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

    def get_listings(self) -> tuple[()]:
        return ()
