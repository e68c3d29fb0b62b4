"""Jobs, records and reports as the contracts store them, and the digests that the contracts verify.

Digests and ids are 64 hex digits without a prefix, and addresses are checksummed. Amounts are in base units, and times
are block timestamps in seconds.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Annotated, Any, Final

from pydantic import Field, with_config

from sentinel_market.engine.config.spec import STRICT, Digest
from sentinel_market.protocol.settlement import NEVER, Payroll
from sentinel_market.protocol.signing import keccak256

MAX_SLOTS: Final = 4096
MAX_IDLE_SECONDS: Final = 86_400
"""Market.sol closes an accepted job that has had no worker for this long."""
NO_CHECKPOINT: Final = "0" * 64
"""The checkpoint of a record that is made before any training, such as the acceptance."""
Address = Annotated[str, Field(pattern=r"^0x[0-9a-fA-F]{40}$")]
Uint16 = Annotated[int, Field(ge=0, lt=2**16)]
Uint32 = Annotated[int, Field(ge=0, lt=2**32)]
_LEASES_ABI: Final = "(uint16,uint32)[]"
_WORK_ABI: Final = "(uint16,uint32,uint32,bytes32)[]"
_RECORD_ABI: Final = f"(bytes32,bytes32,{_WORK_ABI},bytes32,{_LEASES_ABI},uint32[],{_LEASES_ABI},{_LEASES_ABI},bool)"


@with_config(STRICT)
@dataclass(frozen=True, order=True)
class LeaseId:
    """A slot and the number of one of its leases, which count from 1. The slot's stage is `slot % stages`."""

    slot: Uint16
    lease: Uint32

    def __str__(self) -> str:
        return f"slot {self.slot}, lease {self.lease}"


GAP: Final = LeaseId(0, 0)
"""The entry of `RoundRecord.roster` for a place that has no worker."""
NO_UPDATE: Final = "0" * 64


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True)
class Work:
    """The steps that a round record lists for one lease, and the digest of the last step's `UpdateMessage`.

    A pipeline stage that has not delivered the update of its local steps has `NO_UPDATE`.
    """

    slot: Uint16
    lease: Uint32
    steps: Uint32
    newest_update: Digest

    @property
    def worker(self) -> LeaseId:
        """The lease that is paid."""
        return LeaseId(self.slot, self.lease)

    def to_struct(self) -> dict[str, Any]:
        """Return the Solidity struct `Work`."""
        return {
            "slot": self.slot,
            "lease": self.lease,
            "steps": self.steps,
            "newestUpdate": bytes.fromhex(self.newest_update),
        }


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True)
class RoundRecord:
    """The outcome of a round, which the job's verifier sends to the chain. A job's first record is its acceptance.

    Attributes:
        parent: The digest of the job's previous record, or the job's id at first.
        work: The recorded steps, by replica and then by stage.
        checkpoint: The digest of a `CheckpointManifest`, or `NO_CHECKPOINT`.
        roster: The workers of the next round, by replica and then by stage.
        cursors: How many batches each replica has read. Their sum is the number of recorded steps.
        dropped: The leases that lose their slots: silent, false, or gone while awaited. Their workers may claim again.
        faulty: The dropped leases with a false or malformed step. A drop burns a faulty or unpaid lease's deposit.
        last: Whether the job ends with this record.
    """

    job: Digest
    parent: Digest
    work: Annotated[tuple[Work, ...], Field(max_length=MAX_SLOTS)]
    checkpoint: Digest
    roster: Annotated[tuple[LeaseId, ...], Field(max_length=MAX_SLOTS)]
    cursors: Annotated[tuple[Uint32, ...], Field(max_length=MAX_SLOTS)]
    dropped: Annotated[tuple[LeaseId, ...], Field(max_length=MAX_SLOTS)]
    faulty: Annotated[tuple[LeaseId, ...], Field(max_length=MAX_SLOTS)] = ()
    last: bool

    @property
    def total_steps(self) -> int:
        """The steps of all replicas in this record and the earlier records."""
        return sum(self.cursors)

    def digest(self) -> str:
        """Return the hash that `Market.closeRound` gives this record. The next record names it as its parent."""
        from eth_abi.abi import encode  # The import is slow, and most processes never need it.

        return keccak256(encode([_RECORD_ABI], [_to_tuples(self.to_struct())])).hex()

    def to_struct(self) -> dict[str, Any]:
        """Return the Solidity struct `RoundRecord`."""
        return {
            "job": bytes.fromhex(self.job),
            "parent": bytes.fromhex(self.parent),
            "work": [work.to_struct() for work in self.work],
            "checkpoint": bytes.fromhex(self.checkpoint),
            "roster": [asdict(worker) for worker in self.roster],
            "cursors": list(self.cursors),
            "dropped": [asdict(worker) for worker in self.dropped],
            "faulty": [asdict(worker) for worker in self.faulty],
            "last": self.last,
        }


def _to_tuples(value: Any) -> Any:
    """Replace each struct in a value by the tuple of its members, as the ABI encoder takes it."""
    if isinstance(value, dict):
        return tuple(map(_to_tuples, value.values()))
    return list(map(_to_tuples, value)) if isinstance(value, list) else value


@dataclass(frozen=True, kw_only=True)
class Terms:
    """The immutable terms of a posted job. See contracts/interfaces/Types.sol.

    Attributes:
        job_file: The digest of the job file, which describes the training.
        steps: The steps of all replicas together.
        deadline: Slots can be claimed before this time.
        verifier_price: The verifier's pay for one step.
        price: A worker's pay for one step of one stage.
        start_fee: The verifier's pay for accepting the job.
        storage_fee: The coordinator's fee, paid out as the steps are recorded.
        stake: The stake that a lease reserves. A slash takes half as much.
        deposit: The part of that stake which a drop can burn.
        verifier: The account that sends the job's records and settlements, and so is trusted with the budget.
        allowed_workers: The only accounts that may claim a slot. An empty tuple allows everybody.
    """

    job_file: str
    stages: int
    replicas: int
    steps: int
    deadline: int
    verifier_price: int
    price: int
    start_fee: int
    storage_fee: int
    stake: int
    deposit: int
    verifier: str
    allowed_workers: tuple[str, ...] = ()

    @property
    def slot_pay(self) -> int:
        """The pay of one slot for an equal share of the steps, in base units. It is the market's cap on the stake."""
        slot_steps = (self.steps + self.replicas - 1) // self.replicas
        return self.price * slot_steps


def coordinator_fee(pay: int, fee_bps: int) -> int:
    """Return the fee on top of a job's pay, rounded as in Market.sol. `fee_bps` is in hundredths of a percent."""
    return pay * fee_bps // 10_000


@dataclass(frozen=True, kw_only=True)
class Lease:
    """One worker's hold on a slot.

    Attributes:
        worker: The account that has staked and is paid.
        key: The address that signs the lease's updates.
        ends_at: The lease is over from this time on.
        claimed_at: The start time.
        earned: The price of its recorded steps. That pay is held until it is settled.
        dropped: Whether a round record has dropped it.
        burnt: Whether the drop has burnt its deposit, because it was faulty or had no recorded step.
        slashed: Whether a report about this lease has slashed its account.
        slashable_until: A report about it can slash before this time. It is `NEVER` while the account has held pay,
            and 0 once the account is slashed in this job.
    """

    job: str
    id: LeaseId
    worker: str
    key: str
    ends_at: int
    claimed_at: int
    earned: int
    dropped: bool
    burnt: bool = False
    slashed: bool
    slashable_until: int = NEVER


@dataclass(frozen=True, kw_only=True)
class Slot:
    """The place of one worker: one pipeline stage of one replica.

    Attributes:
        newest: The latest lease, which may have ended. It is None before the first.
    """

    vacant: bool
    newest: Lease | None


@dataclass(frozen=True, kw_only=True)
class Job:
    """The on-chain state of a job at one block.

    Attributes:
        number: The short number that commands and pages show. It counts from 1.
        accepted_at: When its verifier accepted it, or 0. No slot can be claimed before that.
        closes_at: Slots can be claimed before this time. Until the acceptance it is the end of the acceptance period.
            Then it is the deadline, or at most a day after the job was left without any worker.
        ends_at: Records are taken before this time.
        lacks_verifier: Whether the job has ended because the network's owner has removed its verifier.
        claimed: Whether any slot was ever claimed.
        refunded: Whether the final refund is made. While pay is held or frozen, a refund can be repeated.
        refund: The sum of the refunds so far.
        budget: The submitter's payment into escrow.
        paid: The workers' released and burnt pay, and the verifier's earnings. The coordinator's fees come on top.
        recorded_steps: The steps in round records, of all replicas together.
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
    accepted_at: int
    closes_at: int
    ends_at: int
    lacks_verifier: bool
    claimed: bool
    refunded: bool
    refund: int = 0
    budget: int
    paid: int
    payroll: Payroll = field(default_factory=Payroll)
    recorded_steps: int
    rounds: int
    newest_record: str
    newest_record_block: int
    block: int
    time: int

    @property
    def is_accepted(self) -> bool:
        """Whether the verifier has accepted the job with its first record."""
        return self.rounds > 0

    @property
    def is_closed(self) -> bool:
        """Whether it is too late to claim a slot or to start a step."""
        return self.time >= self.closes_at

    @property
    def closes_for_lack_of_workers(self) -> bool:
        """Whether `closes_at` is a day after the acceptance, or after the last worker was gone."""
        departures = [slot.newest.ends_at for slot in self.slots if slot.newest is not None]
        return self.closes_at == max([self.accepted_at, *departures]) + MAX_IDLE_SECONDS

    @property
    def has_ended(self) -> bool:
        """Whether the time for records is over."""
        return self.time >= self.ends_at

    @property
    def is_over(self) -> bool:
        """Whether the job takes no more records. A job that no worker has claimed has no grace period."""
        return self.has_ended or (self.is_closed and not self.claimed)

    @property
    def is_settled(self) -> bool:
        """Whether the job is over, and no pay awaits its settlement. Some pay may still be frozen."""
        return self.is_over and self.payroll.steps.held == 0

    @property
    def undecided_pay(self) -> int:
        """The held and the frozen pay in base units, which a refund leaves in escrow."""
        return (self.payroll.steps.held + self.payroll.steps.frozen) * self.terms.price

    @property
    def seconds_without_settlement(self) -> int:
        """The time since the job's end or a later settlement. It is negative before the end."""
        return self.time - self.retained_from

    @property
    def retained_from(self) -> int:
        """The time from which the coordinator's retention counts: the job's end, or a later settlement."""
        return max(self.ends_at, self.payroll.settled_at)

    @cached_property
    def holders(self) -> Mapping[LeaseId, Lease]:
        """The leases that hold a slot now."""
        return {slot.newest.id: slot.newest for slot in self.slots if slot.newest is not None and not slot.vacant}

    def spent(self, fee_bps: int) -> int:
        """Return the job's cost so far with all fees, in base units. Held and frozen pay is not spent yet."""
        storage_fee = self.terms.storage_fee * self.recorded_steps // self.terms.steps
        return self.paid + coordinator_fee(self.paid, fee_bps) + storage_fee

    def has_lease(self, lease: LeaseId) -> bool:
        """Return whether this lease exists, now or in the past."""
        newest = self.slots[lease.slot].newest if lease.slot < len(self.slots) else None
        return newest is not None and 1 <= lease.lease <= newest.id.lease


def pad_address(address: str) -> str:
    """Return an address as the 64 hex digits of a `bytes32`, with leading zeros."""
    return address.removeprefix("0x").lower().zfill(64)


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True)
class Report:
    """A verifier's report that a worker has signed a false step. Its EIP-712 digest is the case id.

    Attributes:
        key: The key of the accused lease. It ties the report to one worker if the chain is reorganized.
        reporter: The account of the job's verifier.
        violation: The address of the step's replay key (see `verification.cases`), from `pad_address`.
        evidence: The digest of the `messages.EvidenceIndex`, which has the worker's messages and names their tensors.
    """

    job: Digest
    accused: LeaseId
    key: Address
    reporter: Address
    violation: Digest
    evidence: Digest

    def to_struct(self) -> dict[str, Any]:
        """Return the Solidity struct `Report`."""
        return asdict(self) | {
            "job": bytes.fromhex(self.job),
            "violation": bytes.fromhex(self.violation),
            "evidence": bytes.fromhex(self.evidence),
        }


@dataclass(frozen=True, kw_only=True)
class Slash:
    """A report that the court has carried out.

    Attributes:
        case: The digest of the report.
        worker: The account that was slashed and banned.
        countersigners: The other verifiers that have signed the report.
        amount: The stake that was taken.
        transaction: The hash of the transaction, with `0x`.
    """

    case: str
    report: Report
    worker: str
    countersigners: tuple[str, ...]
    amount: int
    transaction: str


@dataclass(frozen=True, kw_only=True)
class Domain:
    """The chain and the court for which reports are signed as EIP-712 typed data."""

    chain_id: Annotated[int, Field(ge=0, lt=2**256)]
    court: Address

    def report_digest(self, report: Report) -> str:
        """Return the EIP-712 digest that the reporter and the countersigners sign. It equals `Court.reportDigest`."""
        message = report.to_struct()
        return hash_typed_data("Sentinel Court", self.chain_id, self.court, types=_REPORT_TYPES, message=message)


def hash_typed_data(name: str, chain_id: int, contract: str, *, types: dict[str, Any], message: dict[str, Any]) -> str:
    """Return the EIP-712 digest of a message to the contract with this domain name and address."""
    from eth_account.messages import encode_typed_data  # The import takes half a second.

    domain = {"name": name, "version": "1", "chainId": chain_id, "verifyingContract": contract}
    encoded = encode_typed_data(domain, types, message)
    return keccak256(b"\x19" + encoded.version + encoded.header + encoded.body).hex()


def struct_members(**types: str) -> list[dict[str, str]]:
    """Return the EIP-712 description of a struct, given the Solidity type of each member."""
    return [{"name": name, "type": kind} for name, kind in types.items()]


_REPORT_TYPES = {
    "Report": struct_members(
        job="bytes32",
        accused="LeaseId",
        key="address",
        reporter="address",
        violation="bytes32",
        evidence="bytes32",
    ),
    "LeaseId": struct_members(slot="uint16", lease="uint32"),
}
