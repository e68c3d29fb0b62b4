"""Jobs, round records and cases as the contracts keep them, and the digests that the contracts check.

A job has one *slot* for each pipeline stage of each replica. A *generation* is the time in which one worker holds
a slot. A *round* is the steps between two checkpoints. The verifiers end it with a *round record*, which pays for the
steps. A report that a worker has cheated opens a *case*, on which arbitrators rule.

Digests and ids are 64 hex digits without a prefix. Addresses have their checksum. Amounts are in base units (the
smallest unit of the currency), and times are Unix seconds of the chain's clock.
"""

from __future__ import annotations

import enum
from dataclasses import asdict, dataclass
from typing import Annotated, Any, Final

from pydantic import Field, with_config

from sentinel_market.config.job import STRICT, Digest
from sentinel_market.protocol.signing import keccak256

MAX_SLOTS: Final = 4096
Uint16 = Annotated[int, Field(ge=0, lt=2**16)]
Uint32 = Annotated[int, Field(ge=0, lt=2**32)]


@with_config(STRICT)
@dataclass(frozen=True, order=True)
class GenerationId:
    """A slot and the number of one of its generations, which count from 1. The slot's stage is `slot % stages`."""

    slot: Uint16
    generation: Uint32

    def __str__(self) -> str:
        return f"slot {self.slot}, generation {self.generation}"


GAP: Final = GenerationId(0, 0)
"""The entry of `RoundRecord.roster` for a place that has no worker."""


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True)
class Work:
    """The steps that a round record pays to one generation, and the digest of the last step's `UpdateMessage`."""

    slot: Uint16
    generation: Uint32
    steps: Uint32
    newest_update: Digest

    @property
    def worker(self) -> GenerationId:
        """The generation that is paid."""
        return GenerationId(self.slot, self.generation)

    def to_struct(self) -> dict[str, Any]:
        """Return the Solidity struct `Work`."""
        return {
            "slot": self.slot,
            "generation": self.generation,
            "steps": self.steps,
            "newestUpdate": bytes.fromhex(self.newest_update),
        }


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True)
class RoundRecord:
    """What the verifiers sign at the end of a round.

    Attributes:
        parent: The digest of the job's previous record, or the job's id at first.
        work: The paid steps, by replica and then by stage.
        checkpoint: The digest of a `CheckpointManifest`.
        roster: The workers of the next round, by replica and then by stage.
        cursors: How many batches each replica has read. Their sum is the number of recorded steps.
        dropped: The workers that lose all their slots in the job, and cannot return to it.
        last: Whether the job ends with this record.
    """

    job: Digest
    parent: Digest
    work: Annotated[tuple[Work, ...], Field(max_length=MAX_SLOTS)]
    checkpoint: Digest
    roster: Annotated[tuple[GenerationId, ...], Field(max_length=MAX_SLOTS)]
    cursors: Annotated[tuple[Uint32, ...], Field(max_length=MAX_SLOTS)]
    dropped: Annotated[tuple[GenerationId, ...], Field(max_length=MAX_SLOTS)]
    last: bool

    def to_struct(self) -> dict[str, Any]:
        """Return the Solidity struct `RoundRecord`. The verifiers sign it, and `Market.closeRound` takes it."""
        return {
            "job": bytes.fromhex(self.job),
            "parent": bytes.fromhex(self.parent),
            "work": [work.to_struct() for work in self.work],
            "checkpoint": bytes.fromhex(self.checkpoint),
            "roster": [asdict(worker) for worker in self.roster],
            "cursors": list(self.cursors),
            "dropped": [asdict(worker) for worker in self.dropped],
            "last": self.last,
        }


@dataclass(frozen=True, kw_only=True)
class Terms:
    """What a submitter fixes when it posts a job. See contracts/libraries/JobTerms.sol.

    Attributes:
        job_file: The digest of the job file, which describes the training.
        steps: The steps of all replicas together.
        threshold: How many verifiers must sign a round record.
        deadline: Slots can be claimed before this time.
        auction_period: The seconds of vacancy in which a slot's price rises from the opening to the highest price.
        verifier_price: What each verifier gets for one step.
        opening_price: The first price of a slot. It is a worker's pay for one step of one stage.
        highest_price: The price at which the auction stops rising.
        stake: What a worker must lock for one slot.
        verifiers: Their accounts, in ascending order.
        allowed_workers: The only accounts that may claim a slot. An empty tuple allows everybody.
    """

    job_file: str
    stages: int
    replicas: int
    steps: int
    threshold: int
    deadline: int
    auction_period: int
    verifier_price: int
    opening_price: int
    highest_price: int
    stake: int
    verifiers: tuple[str, ...]
    allowed_workers: tuple[str, ...] = ()


def coordinator_fee(pay: int, fee_bps: int) -> int:
    """Return the fee on top of a job's pay, rounded as in Market.sol. `fee_bps` is in hundredths of a percent."""
    return pay * fee_bps // 10_000


class StakeStatus(enum.IntEnum):
    """The state of a generation's stake."""

    NONE = 0
    LOCKED = 1
    RELEASED = 2
    SLASHED = 3


@dataclass(frozen=True, kw_only=True)
class Generation:
    """The time in which one worker holds a slot.

    Attributes:
        worker: The account that has staked and is paid.
        key: The address that signs the generation's updates.
        price: The pay for one step.
        ends_at: The generation is over from this time on.
        open_cases: The number of open cases against it. The stake cannot be released while there is one.
    """

    job: str
    id: GenerationId
    worker: str
    key: str
    price: int
    ends_at: int
    open_cases: int
    stake_status: StakeStatus


@dataclass(frozen=True, kw_only=True)
class Slot:
    """The place of one worker: one pipeline stage of one replica.

    Attributes:
        price: The pay for one step that a new worker would get now, or that the present worker gets.
        newest: The latest generation, which may have ended. It is None before the first.
    """

    vacant: bool
    price: int
    newest: Generation | None


@dataclass(frozen=True, kw_only=True)
class Job:
    """A job as one block shows it.

    Attributes:
        number: The short number that commands and pages show. It counts from 1.
        closes_at: Slots can be claimed before this time.
        ends_at: Records are taken before this time.
        claimed: Whether any slot was ever claimed.
        budget: What the submitter has paid in.
        paid: What workers and verifiers have earned. The coordinator's fee comes on top.
        recorded_steps: The steps that round records have paid, of all replicas together.
        rounds: The number of round records.
        newest_record: The digest of the newest round record, or the job's id before the first.
        newest_record_block: The block with that record's event, or with the posting of the job.
        block: The block that was read.
        time: The time of that block.
    """

    id: str
    number: int
    submitter: str
    terms: Terms
    slots: tuple[Slot, ...]
    posted_at: int
    closes_at: int
    ends_at: int
    claimed: bool
    refunded: bool
    budget: int
    paid: int
    recorded_steps: int
    rounds: int
    newest_record: str
    newest_record_block: int
    block: int
    time: int

    @property
    def is_closed(self) -> bool:
        """Whether it is too late to claim a slot or to start a step."""
        return self.time >= self.closes_at

    @property
    def has_ended(self) -> bool:
        """Whether the time for records is over."""
        return self.time >= self.ends_at

    @property
    def holders(self) -> dict[GenerationId, Generation]:
        """The generations that hold a slot now."""
        return {slot.newest.id: slot.newest for slot in self.slots if slot.newest is not None and not slot.vacant}

    def has_generation(self, generation: GenerationId) -> bool:
        """Return whether this generation exists, now or in the past."""
        newest = self.slots[generation.slot].newest if generation.slot < len(self.slots) else None
        return newest is not None and 1 <= generation.generation <= newest.id.generation


@dataclass(frozen=True, kw_only=True)
class Report:
    """A report that a worker has signed a false step.

    Attributes:
        violation: The digest of the worker's false message.
        evidence: The digest of the `messages.EvidenceIndex`, which names the tensors that prove it.
    """

    job: str
    accused: GenerationId
    reporter: str
    violation: str
    evidence: str


class CaseStatus(enum.IntEnum):
    """The state of a case. It is superseded if another case against the same generation was upheld first."""

    NONE = 0
    OPEN = 1
    UPHELD = 2
    DISMISSED = 3
    EXPIRED = 4
    SUPERSEDED = 5


@dataclass(frozen=True, kw_only=True)
class Case:
    """A report before the court. `worker` is the accused account. A ruling is taken before `deadline`."""

    id: str
    report: Report
    worker: str
    deadline: int
    status: CaseStatus


@dataclass(frozen=True, kw_only=True)
class Domain:
    """The chain and the contracts for which records and rulings are signed as EIP-712 typed data."""

    chain_id: int
    market: str
    court: str

    def record_digest(self, record: RoundRecord) -> str:
        """Return what the verifiers sign. It equals `Market.recordDigest`."""
        return self._hash_typed_data("Sentinel Market", self.market, types=_RECORD_TYPES, message=record.to_struct())

    def ruling_digest(self, case_id: str, upheld: bool) -> str:
        """Return what the arbitrators sign. It equals `Court.rulingDigest`."""
        message = {"caseId": bytes.fromhex(case_id), "upheld": upheld}
        return self._hash_typed_data("Sentinel Court", self.court, types=_RULING_TYPES, message=message)

    def _hash_typed_data(self, name: str, contract: str, *, types: dict[str, Any], message: dict[str, Any]) -> str:
        from eth_account.messages import encode_typed_data  # The import takes half a second.

        domain = {"name": name, "version": "1", "chainId": self.chain_id, "verifyingContract": contract}
        encoded = encode_typed_data(domain, types, message)
        return keccak256(b"\x19" + encoded.version + encoded.header + encoded.body).hex()


def _struct_members(**types: str) -> list[dict[str, str]]:
    return [{"name": name, "type": kind} for name, kind in types.items()]


_RECORD_TYPES = {
    "RoundRecord": _struct_members(
        job="bytes32",
        parent="bytes32",
        work="Work[]",
        checkpoint="bytes32",
        roster="GenerationId[]",
        cursors="uint64[]",
        dropped="GenerationId[]",
        last="bool",
    ),
    "Work": _struct_members(slot="uint16", generation="uint32", steps="uint32", newestUpdate="bytes32"),
    "GenerationId": _struct_members(slot="uint16", generation="uint32"),
}
_RULING_TYPES = {"Ruling": _struct_members(caseId="bytes32", upheld="bool")}
