"""JobEscrow: budgets, posted step records, pay, refunds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from sentinel_market.chain.abis import bits, filled
from sentinel_market.chain.contract import Contract
from sentinel_market.chain.eip712 import keccak256
from sentinel_market.chain.job_market import split_by_seat
from sentinel_market.chain.logs import ChainEvent
from sentinel_market.chain.reverts import RECORD_STATES
from sentinel_market.chain.rpc import Block
from sentinel_market.chain.signing import checksum_address
from sentinel_market.chain.transaction import Receipt
from sentinel_market.domain.cheque import Cheque, pack_leaves, unpack_leaves
from sentinel_market.domain.merkle import pay_tree
from sentinel_market.domain.messages import StepRecord


@dataclass(frozen=True, kw_only=True, slots=True)
class JobMoney:
    """A job's money in base units. Once settled: budget = paid + fee + refund."""

    budget: int
    paid: int
    """The largest total of a posted record, less what went back to the submitter. Unclaimed pay is included."""
    claimed: int
    fee: int
    refund: int
    refunded: int
    settled: bool


@dataclass(frozen=True, kw_only=True, slots=True)
class PostedRecord:
    """A step record on chain."""

    record_id: bytes
    job_id: int
    step: int
    digest: bytes
    """What the seats signed who posted it first."""
    amounts: Mapping[str, int]
    """What each account has earned so far, in base units, by checksummed address."""
    total: int
    signers: tuple[int, ...]
    active_at: int
    """Chain time at which its window ends."""
    state: str
    """waiting, held, active or void. Only an active record pays."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PayCap:
    """What a quorum's report leaves of an account's pay in a job, in base units."""

    keep: int
    """The most that it can draw in all; 2^96 - 1 without a cap."""
    convicted: bool
    """The cap stays for good."""
    returned: int
    """Its pay that went to the refund."""


def record_id(record: StepRecord) -> bytes:
    """The id that a record has in the escrow, once it is posted."""
    return keccak256(record.job_id.to_bytes(32) + record.step.to_bytes(32) + record.pay_root)


def posted_amounts(event: ChainEvent) -> dict[str, int]:
    """The leaves of a RecordPosted event: base units by checksummed address."""
    return {checksum_address(who): amount for who, amount in unpack_leaves(event.args["leaves"]).items()}


class JobEscrow(Contract):
    """Reads and writes of the escrow."""

    NAME = "JobEscrow"

    # --- reading

    def money(self, job_id: int, block: Block = "latest") -> JobMoney:
        """A job's money."""
        return filled(JobMoney, self._call("jobMoney", job_id, block=block))

    def claimed(self, job_id: int, account: str, block: Block = "latest") -> int:
        """What an account has drawn from a job."""
        return int(self._call("claimed", job_id, account, block=block))

    def keep_of(self, job_id: int, account: str) -> PayCap:
        """The cap on an account's pay."""
        return filled(PayCap, self._call("keepOf", job_id, account))

    def steps_posted(self, job_id: int) -> int:
        """The step of the newest posted record plus one; 0 while there is none."""
        return int(self._call("stepsPosted", job_id))

    def records(self, job_id: int) -> list[PostedRecord]:
        """All posted records of a job as they stand, by step."""
        events = reversed(self._client.all_events("RecordPosted"))
        first = {event.args["recordId"]: event for event in events if event.args["jobId"] == job_id}
        return sorted(map(self.record, first.values()), key=lambda record: (record.step, record.total))

    def record(self, event: ChainEvent) -> PostedRecord:
        """The record of a RecordPosted event, with its signers and state of now."""
        raw, state = self._call("getRecord", event.args["recordId"])
        return filled(
            PostedRecord,
            raw,
            record_id=event.args["recordId"],
            step=event.args["step"],
            digest=event.args["digest"],
            amounts=posted_amounts(event),
            signers=bits(raw.signers),
            state=RECORD_STATES[state],
        )

    def standing(self, record_id: bytes) -> tuple[tuple[int, ...], str]:
        """Signers and state of a record, as in ``PostedRecord``."""
        raw, state = self._call("getRecord", record_id)
        return bits(raw.signers), RECORD_STATES[state]

    def cover(self, job_id: int) -> int:
        """The stake that any quorum of the job's seats still has to lose."""
        return int(self._call("cover", job_id))

    def allowance(self, job_id: int) -> int:
        """The highest total that a record may have now: the pace cap."""
        return int(self._call("allowance", job_id))

    def owed(self) -> int:
        """What must be in the escrow, over all jobs."""
        return int(self._call("owed"))

    # --- writing

    def post(self, cheque: Cheque) -> Receipt:
        """Post a record; anyone may. Rejected with the name RecordKnown when it is posted with these signers."""
        record = cheque.record
        return self._send(
            "postRecord",
            (record.job_id, record.step, record.view, record.last, record.rest, pack_leaves(cheque.amounts)),
            *split_by_seat(list(cheque.signatures.items())),
            intent=f"post the record of step {record.step} of job {record.job_id}",
        )

    def claim(self, record: PostedRecord, account: str) -> Receipt:
        """Pay ``account`` what is new in its leaf of an active record; anyone may. ValueError when it has no leaf."""
        leaf = pay_tree(record.job_id, record.amounts, keccak256).leaf(account)
        if leaf is None:
            raise ValueError(f"the record of step {record.step} pays nothing to {account}")
        intent = f"claim the pay of {account} on job {record.job_id}"
        return self._send("claim", record.job_id, record.step, account, leaf.cumulative, leaf.proof, intent=intent)

    def withdraw_refund(self, job_id: int) -> Receipt:
        """Pay the refund of a settled or cancelled job to its submitter."""
        return self._send("withdrawRefund", job_id, intent=f"refund job {job_id}")

    def fees(self, treasury: str) -> int:
        """Base units that wait for a treasury."""
        return int(self._call("fees", treasury))

    def withdraw_fees(self, treasury: str) -> Receipt:
        """Pay collected fees to a treasury."""
        return self._send("withdrawFees", treasury, intent=f"pay fees to {treasury}")
