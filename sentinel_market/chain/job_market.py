"""JobMarket: jobs and slots."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Any

from sentinel_market.chain.abis import bits, filled, struct
from sentinel_market.chain.contract import Contract
from sentinel_market.chain.reverts import JOB_STATES, SLOT_STATES
from sentinel_market.chain.rpc import Block
from sentinel_market.chain.transaction import Receipt
from sentinel_market.domain.amounts import format_amount
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.messages import SlotEviction
from sentinel_market.errors import ConfigError


@dataclass(frozen=True, kw_only=True, slots=True)
class JobTerms:
    """What is posted, in the order of the contract. Amounts in base units, the claim deadline in chain seconds."""

    spec_digest: bytes
    stages: int
    replicas: int
    num_seats: int
    quorum: int
    slot_stake: int
    seat_stake: int
    budget: int
    planned_seconds: int
    claim_deadline: int
    params_version: int

    @classmethod
    def of(cls, spec: JobSpec, *, now: int, params_version: int) -> JobTerms:
        """The terms of a job file."""
        return cls(
            spec_digest=spec.digest(),
            stages=spec.parallelism.stages,
            replicas=spec.parallelism.replicas,
            num_seats=spec.seats.num,
            quorum=spec.seats.quorum,
            slot_stake=spec.market.slot_stake,
            seat_stake=spec.market.seat_stake,
            budget=spec.market.budget,
            planned_seconds=spec.market.planned_seconds,
            claim_deadline=now + spec.market.claim_deadline_seconds,
            params_version=params_version,
        )


@dataclass(frozen=True, kw_only=True, slots=True)
class Job:
    """A job as the chain has it."""

    job_id: int
    submitter: str
    spec_digest: bytes
    state: str
    stages: int
    replicas: int
    num_seats: int
    quorum: int
    seats_taken: int
    slots_claimed: int
    params_version: int
    slot_stake: int
    seat_stake: int
    budget: int
    planned_seconds: int
    claim_deadline: int
    deadline: int
    open_cases: int
    posted_at: int
    active_at: int
    closing_at: int
    ended_at: int

    @property
    def num_slots(self) -> int:
        """Slots in all."""
        return self.stages * self.replicas

    def is_understaffed(self, now: int) -> bool:
        """Whether anybody may cancel it now: its claim deadline found no worker, or no quorum of verifiers."""
        late = now >= self.claim_deadline
        return late and (self.state == "open" or (self.state == "active" and self.seats_taken < self.quorum))

    def stranded(self, now: int) -> str:
        """Why it will never begin, and who can end it; "" while it may begin, and once it is over."""
        if self.state not in ("open", "active") or now < self.claim_deadline:
            return ""
        came = f"job {self.job_id} cannot begin: {self.seats_taken} of {self.num_seats} verifiers and "
        came += f"{self.slots_claimed} workers came before its claim deadline, and no verifier can join now. "
        if self.is_understaffed(now):
            return came + f"`sentinel job settle NAME {self.job_id}` by anybody cancels it: budget and stakes are free"
        if self.seats_taken == self.num_seats:
            return ""
        return came + (
            f"`sentinel job close NAME {self.job_id}` by its submitter or one of its verifiers ends it, or in "
            f"{max(0, self.deadline - now)} s `sentinel job settle` by anybody: the whole budget comes back, and "
            "stakes are free after the evidence tail"
        )


@dataclass(frozen=True, kw_only=True, slots=True)
class Slot:
    """A slot under one nonce, as the chain has it. ``account`` and ``hot_key`` are zero addresses when it is vacant."""

    job_id: int
    slot: int
    stage: int
    replica: int
    account: str
    hot_key: str
    nonce: int
    state: str
    claimed_at: int
    exit_at: int
    lock_id: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Member:
    """What the market knows about an account in a job."""

    stages: tuple[int, ...]
    seat: int | None
    worked: bool
    """It has or had a slot."""
    locked: int
    """Base units that it has locked or lost in this job: they count against its limit for one job."""


class JobMarket(Contract):
    """Reads and writes of the market."""

    NAME = "JobMarket"

    @cached_property
    def _replicas(self) -> dict[int, int]:
        return {}  # filled once a job: they are fixed when it is posted

    # --- reading

    def job_count(self) -> int:
        """How many jobs were posted; ids run from 1."""
        return int(self._call("jobCount"))

    def job(self, job_id: int, block: Block = "latest") -> Job:
        """A job; one that was never posted has state "none"."""
        raw = self._call("getJob", job_id, block=block)
        return filled(Job, raw, job_id=job_id, state=JOB_STATES[raw.state])

    def require_terms(self, job_id: int, spec: JobSpec) -> None:
        """ConfigError where a job was posted with other terms than its job file: anybody can post any file's digest."""
        posted = asdict(self.job(job_id))
        named = asdict(JobTerms.of(spec, now=0, params_version=posted["params_version"]))
        wrong = [name for name in named.keys() & posted.keys() - {"claim_deadline"} if named[name] != posted[name]]
        if wrong:
            raise ConfigError(
                f"job {job_id} was posted with other terms than its job file names ({', '.join(sorted(wrong))}): it "
                "could not run, or not pay. Choose another job (`sentinel job list`)"
            )

    def slots(self, job_id: int, block: Block = "latest") -> tuple[Slot, ...]:
        """All slots of a job, by number."""
        raw = self._call("getSlots", job_id, block=block)
        return tuple(self._slot(job_id, index, item) for index, item in enumerate(raw))

    def assignment(self, job_id: int, slot: int, nonce: int, block: Block = "latest") -> Slot:
        """A slot under one nonce, present or past."""
        return self._slot(job_id, slot, self._call("getAssignment", job_id, slot, nonce, block=block))

    def assignments(self, account: str, job_id: int | None = None) -> tuple[Slot, ...]:
        """Past and present assignments of an account whose lock was not given back yet, the oldest first."""
        claims = [
            (event.args["jobId"], event.args["slot"], event.args["nonce"])
            for event in self._client.all_events("SlotClaimed")
            if event.args["account"] == account
        ]
        found = [self.assignment(job, slot, nonce) for job, slot, nonce in claims if job_id in (None, job)]
        return tuple(one for one in found if one.state not in ("released", "terminated"))

    def _slot(self, job_id: int, index: int, raw: Any) -> Slot:
        if job_id not in self._replicas:
            self._replicas[job_id] = self.job(job_id).replicas
        stage, replica = divmod(index, self._replicas[job_id])
        state = SLOT_STATES[raw.state]
        return filled(Slot, raw, job_id=job_id, slot=index, stage=stage, replica=replica, state=state)

    def member(self, job_id: int, account: str) -> Member:
        """An account's part in a job."""
        raw = self._call("memberOf", job_id, account)
        return filled(Member, raw, stages=bits(raw.stageMask), seat=raw.seatPlusOne - 1 if raw.seatPlusOne else None)

    def slot_duty_end(self, job_id: int, slot: int, nonce: int) -> int | None:
        """From when on the lock of an assignment can be released; None while the duty goes on."""
        end = int(self._call("slotDutyEnd", job_id, slot, nonce))
        return None if end == 2**64 - 1 else end

    def activation_deadline(self, job_id: int, slot: int) -> int:
        """Until when a seat must have seen the worker on a claimed slot at work."""
        return int(self._call("activationDeadline", job_id, slot))

    def closes_at(self, job_id: int) -> int:
        """Chain time from which a seat's request closes the job; 0 without one, or after a newer record."""
        return int(self._call("closesAt", job_id))

    # --- writing

    def post_job(self, terms: JobTerms, uri: str = "") -> tuple[Receipt, int | None]:
        """Post a job and pay its budget into the escrow; returns the receipt and the job's id (None in dry mode)."""
        intent = f"pay {format_amount(terms.budget)} tokens of budget and post job file {terms.spec_digest.hex()[:12]}"
        if terms.budget > 0 and self._client.sent_before(self.NAME, intent) is None:
            self._client.token.ensure_allowance(self._client.network.contracts["JobEscrow"], terms.budget)
        receipt = self._send("postJob", terms, uri, intent=intent, once=True)
        return receipt, None if receipt.dry else receipt.event("JobPosted").args["jobId"]

    def cancel_job(self, job_id: int) -> Receipt:
        """Cancel a job of which nothing is claimed; full refund."""
        return self._send("cancelJob", job_id, intent=f"cancel job {job_id}")

    def close_job(self, job_id: int) -> Receipt:
        """Stop an active job early."""
        return self._send("closeJob", job_id, intent=f"close job {job_id}")

    def request_close(self, job_id: int, seat: int) -> Receipt:
        """Say as a seat that the job stands still. Unless a newer record is posted, ``push_timeout`` closes it."""
        return self._send("requestClose", job_id, seat, intent=f"request to close job {job_id}")

    def settle_job(self, job_id: int) -> Receipt:
        """Divide the money of a closing job when its evidence tail is over."""
        return self._send("settleJob", job_id, intent=f"settle job {job_id}")

    def push_timeout(self, job_id: int) -> Receipt:
        """Push what time has decided."""
        return self._send("pushTimeout", job_id, intent=f"push the time-outs of job {job_id}")

    def claim_slot(self, job_id: int, slot: int) -> Receipt:
        """Claim a slot for the sender's account."""
        return self._send("claimSlot", job_id, slot, intent=f"claim slot {slot} of job {job_id}")

    def activate_slots(self, job_id: int, seat: int, slots: Sequence[int]) -> Receipt:
        """Say as a seat that the workers on these slots work."""
        named = ", ".join(map(str, slots))
        return self._send("activateSlots", job_id, seat, list(slots), intent=f"activate slots {named} of job {job_id}")

    def expire_claim(self, job_id: int, slot: int) -> Receipt:
        """End a claim whose worker was not seen at work in time."""
        return self._send("expireClaim", job_id, slot, intent=f"end the claim of slot {slot} of job {job_id}")

    def evict_slot(self, eviction: SlotEviction, signatures: Sequence[tuple[int, bytes]]) -> Receipt:
        """Evict a worker that is gone, with the seats' [(seat, signature)] of the SlotEviction."""
        intent = f"evict the worker of slot {eviction.slot} of job {eviction.job_id}"
        told = (*struct(eviction), *split_by_seat(signatures))
        return self._send("evictSlot", *told, intent=intent)

    def exit_slot(self, job_id: int, slot: int) -> Receipt:
        """Leave a slot after the notice."""
        return self._send("exitSlot", job_id, slot, intent=f"leave slot {slot} of job {job_id}")

    def release_slot(self, job_id: int, slot: int, nonce: int) -> Receipt:
        """Give the lock of an assignment back when its time is over."""
        return self._send("releaseSlot", job_id, slot, nonce, intent=f"release slot {slot} of job {job_id}")


def split_by_seat(signatures: Sequence[tuple[int, bytes]]) -> tuple[list[int], list[bytes]]:
    """Two lists in ascending seat order, as the contracts want them."""
    ordered = sorted(signatures, key=lambda pair: pair[0])
    return [seat for seat, _ in ordered], [signature for _, signature in ordered]
