"""What the live run needs of the outside, as small protocols. Adapters live in ``chain`` and in the wire layer.

Every port has one abstract test suite (``tests/ports``) that each implementation passes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.messages import SeatSigned, Signed, SlotEviction, Work
from sentinel_market.domain.violations import ViolationKind


class SlotState(StrEnum):
    VACANT = "vacant"
    CLAIMED = "claimed"
    ACTIVE = "active"
    EXITING = "exiting"
    TERMINATED = "terminated"
    RELEASED = "released"


@dataclass(frozen=True, kw_only=True)
class Deployment:
    """Where we are: the EIP-712 domains are made of this."""

    chain_id: int
    contracts: Mapping[str, str]


@dataclass(frozen=True, kw_only=True)
class JobInfo:
    job_id: int
    spec_digest: bytes
    submitter: str
    state: str
    budget: int
    stages: int
    replicas: int
    num_seats: int
    quorum: int


@dataclass(frozen=True, kw_only=True)
class SeatInfo:
    """A seat in seat order. ``account`` is the cold account, ``hot_key`` signs (snapshotted)."""

    index: int
    account: str
    hot_key: str


@dataclass(frozen=True, kw_only=True)
class SlotInfo:
    """A slot (stage, replica): ``slot = stage * replicas + replica``; a vacant one has zero addresses."""

    slot: int
    nonce: int
    account: str
    hot_key: str
    state: SlotState


class Roster(Protocol):
    """Who may take part in a job. The chain is the authority; tests have a fixed table."""

    def deployment(self) -> Deployment: ...

    def job(self, job_id: int) -> JobInfo: ...

    def seats(self, job_id: int) -> tuple[SeatInfo, ...]: ...

    def slots(self, job_id: int) -> tuple[SlotInfo, ...]: ...


class DrawPhase(StrEnum):
    """Where the draw of a job's free seats is, in the registry's order: nobody has applied; others may apply; there are
    more candidates than seats, and nothing decides among them yet; they show their ranks; who is drawn takes a seat."""

    IDLE = "idle"
    APPLYING = "applying"
    SEALED = "sealed"
    RANKING = "ranking"
    TAKING = "taking"


@dataclass(frozen=True, kw_only=True)
class SeatDraw:
    """The last round of a job's draw, as one account sees it."""

    phase: DrawPhase
    until: int
    """Chain time at which the phase ends; 0 where somebody has to act."""
    candidates: int
    places: int
    applied: bool
    """This account is a candidate."""
    drawn: bool
    """It has a place among the drawn, until a lower rank needs it."""


class Seating(Protocol):
    """How a verifier comes to a seat, and leaves it. All calls block. Raises Rejected."""

    def now(self) -> int:
        """Chain time in seconds."""
        ...

    def draw_of(self, job_id: int) -> SeatDraw: ...

    def apply_seat(self, job_id: int) -> str:
        """Become a candidate. Returns the hash of the transaction."""
        ...

    def draw_seats(self, job_id: int) -> str:
        """Name the block that decides, and in a later block take its hash. Anyone may."""
        ...

    def rank_seat(self, job_id: int) -> str:
        """Show the own rank."""
        ...

    def take_seat(self, job_id: int) -> SeatInfo: ...

    def leave_seat(self, job_id: int, seat: int) -> str:
        """Give a seat back, before it can decide anything."""
        ...


class Slots(Protocol):
    """What seats say to the chain about the workers on its slots. All calls block. Raises Rejected."""

    def now(self) -> int:
        """Chain time in seconds."""
        ...

    def assignment(self, job_id: int, slot: int, nonce: int) -> SlotInfo:
        """Who holds or held a slot under this nonce; zero addresses for nobody."""
        ...

    def activate(self, job_id: int, seat: int, slots: Sequence[int]) -> str:
        """Say as a seat that the workers on these slots work. Returns the hash of the transaction."""
        ...

    def evict(self, eviction: SlotEviction, signatures: Sequence[tuple[int, bytes]]) -> str:
        """Evict a worker that is gone; signatures as (seat index, 65 bytes)."""
        ...


@dataclass(frozen=True, kw_only=True)
class CaseInfo:
    """A case of the court; ``state`` is its name in lower case (appealable, arbitrating, upheld, executed, ...)."""

    case_id: bytes
    state: str
    slot: int
    nonce: int
    accused: str
    deadline: int
    """Chain time (seconds) at which the present window ends; 0 where there is none."""
    outcome: str = "none"
    """upheld, overturned or inconclusive once the case is executed."""
    slashed: int = 0
    """Base units taken from the accused."""
    voted: tuple[int, ...] = ()
    """Seats whose vote the court has counted."""


@dataclass(frozen=True, kw_only=True)
class SignedReport:
    """One seat's ViolationReport as the court takes it."""

    seat: int
    evidence_hash: bytes
    deadline: int
    signature: bytes

    def encode(self) -> tuple[int, bytes, int, bytes]:
        """In the order of the Solidity struct."""
        return (self.seat, self.evidence_hash, self.deadline, self.signature)


class Court(Protocol):
    """What a seat's hot key sends to the chain, and what it reads for it. All calls block; run them in a thread."""

    def case_id(self, job_id: int, slot: int, nonce: int, kind: ViolationKind, commitment_hash: bytes) -> bytes:
        """For kinds of seats, ``slot`` is the number of the seat and ``nonce`` 0; so in ``report`` and ``CaseInfo``."""
        ...

    def report(
        self,
        job_id: int,
        slot: int,
        nonce: int,
        kind: ViolationKind,
        commitment_hash: bytes,
        keep: int,
        reports: Sequence[SignedReport],
    ) -> str:
        """Open a case with the votes of a quorum, or add votes to it. ``keep``: base units, as the votes signed it.
        Returns the hash of the transaction. Raises Rejected."""
        ...

    def report_equivocation(self, first: Signed[Work], second: Signed[Work], report: SignedReport) -> str:
        """Two different messages under one number convict at once; returns the hash. Raises Rejected."""
        ...

    def report_seat_equivocation(
        self, job_id: int, seat: int, first: Signed[SeatSigned], second: Signed[SeatSigned], report: SignedReport
    ) -> str:
        """Convict a seat of two messages under one number; returns the transaction's hash. Raises Rejected."""
        ...

    def complain(
        self, job_id: int, slot: int, nonce: int, kind: ViolationKind, commitment_hash: bytes, evidence_hash: bytes
    ) -> bytes:
        """Accuse alone, before the committee. Returns the id of the complaint's case, also when this account has filed
        it before. Raises Rejected."""
        ...

    def case(self, case_id: bytes) -> CaseInfo: ...

    def execute(self, case_id: bytes) -> str:
        """Execute a decided case, after the earlier cases that it waits for. Returns the hash. Raises Rejected."""
        ...

    def settle_bond(self, case_id: bytes, seat: int) -> str:
        """Give a reporter its bond and its share back."""
        ...

    def now(self) -> int:
        """Chain time in seconds."""
        ...


@dataclass(frozen=True, kw_only=True)
class Money:
    """What a seat must know to sign and post step records. Amounts in base units."""

    steps_posted: int
    """The step of the newest posted record plus one; 0 while there is none."""
    allowance: int
    """The highest total that a record may have now: the pace cap."""
    closes_at: int
    """Chain time from which a seat's request closes the job; 0 when no request is open."""
    closed: bool
    """The job is closing or over."""


class Escrow(Protocol):
    """Where step records are posted. All calls block."""

    def money(self, job_id: int) -> Money: ...

    def post(self, cheque: Cheque) -> str:
        """Post a record; the ``last`` one closes the job. Returns the hash of the transaction. Raises Rejected: with
        the name RecordKnown when it is posted already."""
        ...


class BlobSource(Protocol):
    """Where blobs can be read."""

    def get(self, digest: str) -> bytes:
        """Raises PeerGone when absent or unreachable; the caller checks nothing: bytes match the digest."""
        ...


class BlobStore(BlobSource, Protocol):
    """Content-addressed bytes: checkpoints, evidence."""

    def put(self, data: bytes) -> str:
        """Store; returns the BLAKE3 hex digest."""
        ...


class Events(Protocol):
    """Where a seat tells what happened: the coordinator, or a list in a test. Never blocks, never raises."""

    def step(self, data: Mapping[str, object]) -> None: ...

    def verdict(self, data: Mapping[str, object]) -> None: ...

    def seat(self, data: Mapping[str, object]) -> None:
        """A cross-audit, a claim against a seat, a fault that a record names, the public record of all seats."""
        ...
