"""The views and the transactions of the chain in memory. A transaction that reverts changes nothing."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from sentinel_market.network.chain.vault import Account
from sentinel_market.network.manifest import CONTRACTS, Network
from sentinel_market.node.clock import Clock
from sentinel_market.protocol.market import (
    Domain,
    Job,
    Lease,
    LeaseId,
    Report,
    RoundRecord,
    Settlement,
    Slash,
    Terms,
    coordinator_fee,
)
from sentinel_market.protocol.settlement import Outcome, Position, Sample
from sentinel_market.protocol.signing import recover
from sentinel_market.protocol.waits import MAX_RECORD_TIMES
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError
from testbed.memory_chain.job import PostedJob
from testbed.memory_chain.samples import UNDECIDED
from testbed.memory_chain.vault import Books, require

JOB = "1" * 64
SUBMITTER = "0x" + "1" * 40
COORDINATOR = "0x" + "2" * 40
CONTACT_SECONDS = 60
MIN_HOLD_SECONDS = 120
GRACE_SECONDS = 3600
SLASHABLE_SECONDS = 40_000
MAX_HELD_SLOTS = 64
MAX_RESERVING_JOBS = 64
REWARD_DIVISOR = 5
_CONTRACT = "0x" + "1" * 40


class MemoryChain:
    """The `ChainClient` of all parties. It is its own market, registry, vault and court.

    Views ignore their `block` and show the present. Records and samples are listed as of the `Job` that is passed.

    Args:
        terms: If given, their verifiers are admitted, and `SUBMITTER` posts them as the job `JOB`.
        constants: Replace fields of `deployment`, such as `coordinator_fee_bps`.

    Attributes:
        hot_keys: The hot key of each account. It may reserve any amount.
        admitted: The verifiers of the network.
        slashes: Those of all jobs, oldest first.
    """

    def __init__(self, terms: Terms | None, clock: Clock, **constants: Any) -> None:
        self.market = self.registry = self.vault = self.court = self
        self.pools = SimpleNamespace(find_pool=lambda _job: None, find_pool_number=lambda _job: None)
        self.domain = Domain(chain_id=1, market=_CONTRACT, court=_CONTRACT)
        contracts = dict.fromkeys(CONTRACTS, _CONTRACT)
        self.network = Network(chain_id=1, contracts=contracts, abi_version="", rpc=(), contact_seconds=CONTACT_SECONDS)
        self.deployment = SimpleNamespace(
            min_deposit=1,
            countersignatures=1,
            acceptance_period=10**6,
            grace_period=GRACE_SECONDS,
            min_hold_period=MIN_HOLD_SECONDS,
            slashable_period=SLASHABLE_SECONDS,
            stop_seconds=SLASHABLE_SECONDS,
            coordinator=COORDINATOR,
            coordinator_fee_bps=0,
        )
        vars(self.deployment).update(constants)
        self.books = Books()
        self.stakes = self.books.stakes
        self.hot_keys: dict[str, str] = {}
        self.admitted: list[str] = []
        self.removed_at: dict[str, int] = {}
        self.jobs: dict[str, PostedJob] = {}
        self.slashes: list[Slash] = []
        self._clock = clock
        self._block = 0
        if terms is not None:
            self.admitted.extend(terms.verifiers)
            self.post_job(terms, job_id=JOB)

    @property
    def terms(self) -> Terms:
        """The terms of `JOB`. A test may replace them, which leaves the budget as it is."""
        return self.jobs[JOB].terms

    @terms.setter
    def terms(self, terms: Terms) -> None:
        self.jobs[JOB].terms = terms

    @property
    def records(self) -> list[RoundRecord]:
        """The records of `JOB`."""
        return self.jobs[JOB].records

    def append(self, record: RoundRecord) -> None:
        """Take any record without a check. Its cursors become the job's recorded steps, whatever its work is."""
        self._mine()
        job = self.jobs[record.job]
        job.append(record, self.domain.record_digest(record))
        job.recorded_steps = record.total_steps

    def head_time(self) -> int:
        return int(self._clock.now())

    def block_number(self) -> int:
        return self._block

    def confirmed_block(self) -> int:
        return int(self._mine().block)

    # The registry.

    def list_verifiers(self, *, block: int | None = None) -> list[str]:
        return self.admitted

    def is_admitted(self, account: str, *, block: int | None = None) -> bool:
        return account in self.admitted

    def was_removed(self, account: str, *, block: int | None = None) -> bool:
        return account in self.removed_at

    def admit(self, account: str) -> None:
        require(account not in self.removed_at, "WasRemoved")
        require(account not in self.admitted, "AlreadyAdmitted")
        self.admitted.append(account)

    def remove(self, account: str) -> None:
        require(account in self.admitted, "NotAdmitted")
        self.admitted.remove(account)
        self.removed_at[account] = self.head_time()

    # The vault.

    def get_account(self, account: str, *, block: int | None = None) -> Account:
        return Account(
            balance=self.books.balances[account],
            banned=account in self.books.banned_at,
            stake=self.books.stakes[account],
            reserved_stake=sum(position.reserved for position in self.list_positions(account)),
            unbonding=self.books.unbonding[account],
            unbonding_ends_at=self.books.unbonding_ends_at.get(account, 0),
            hot_key=self.hot_keys.get(account),
            hot_key_limit=2**128 - 1,
            recipient=None,
        )

    def add_stake(self, amount: int, *, account: str) -> None:
        self.books.wallets[account] -= amount
        self.books.stakes[account] += amount

    def unbond(self, account: str, amount: int) -> None:
        require(amount > 0, "NothingToUnbond")
        require(amount <= self.get_account(account).free_stake, "NotEnoughFreeStake")
        self.books.finish_unbonding(account, self.head_time())
        self.books.stakes[account] -= amount
        self.books.unbonding[account] += amount
        self.books.unbonding_ends_at[account] = self.head_time() + self.deployment.slashable_period

    def withdraw(self, account: str) -> None:
        self.books.finish_unbonding(account, self.head_time())
        require(self.books.balances[account] > 0, "NothingToWithdraw")
        self.books.wallets[account] += self.books.balances.pop(account)

    # The market's views.

    def find_job(self, job_id: str, *, block: int | None = None) -> Job | None:
        return self.get_job(job_id, block=block) if job_id in self.jobs else None

    def get_job(self, job_id: str = JOB, *, block: int | None = None) -> Job:
        return self._require_job(job_id).describe()

    def list_jobs(self, *, block: int | None = None) -> list[str]:
        return [job.id for job in self.jobs.values() if not job.refunded]

    def iter_jobs(self, *, block: int | None = None) -> Iterator[Job]:
        return map(self.get_job, self.list_jobs())

    def get_lease(self, job_id: str, lease: LeaseId, *, block: int | None = None) -> Lease:
        require(job_id in self.jobs, "UnknownLease")
        return self.jobs[job_id].describe_lease(lease)

    def list_held_leases(self, account: str, *, block: int | None = None) -> list[Lease]:
        held: list[Lease] = []
        for job in self.jobs.values():
            if account in job.reservations:
                held.extend(lease for lease in job.describe().holders.values() if lease.worker == account)
        return held

    def get_position(self, job_id: str, account: str, *, block: int | None = None) -> Position:
        return self._require_job(job_id).describe_position(account)

    def list_positions(self, account: str, *, block: int | None = None) -> list[Position]:
        positions = [job.describe_position(account) for job in self.jobs.values() if account in job.reservations]
        return [position for position in positions if position.reserved]

    def list_samples(self, job: Job, first: int = 1) -> list[Sample]:
        return self.jobs[job.id].samples.list_at(job, first)

    def newest_record(self, job: Job) -> RoundRecord | None:
        return next(self.iter_records(job), None)

    def list_records(self, job: Job, after: str = "") -> list[RoundRecord]:
        return list(self.iter_records(job, after))[::-1]

    def iter_records(self, job: Job, after: str = "") -> Iterator[RoundRecord]:
        digest = job.newest_record
        for record in reversed(self.jobs[job.id].records[: job.rounds]):
            if digest == after:
                return
            yield record
            digest = record.parent

    def list_record_times(self, job: Job) -> list[int]:
        posted, times = self.jobs[job.id], []
        for number in range(job.rounds, 0, -1)[:MAX_RECORD_TIMES]:
            times.append(posted.record_times[number])
            if any(work.steps for work in posted.records[number - 1].work):
                break
        return times[::-1] or [job.posted_at]

    def compute_budget(self, terms: Terms) -> int:
        per_verifier = terms.verifier_price * terms.steps + terms.start_fee
        pay = terms.price * terms.stages * terms.steps + per_verifier * len(terms.verifiers)
        return pay + coordinator_fee(pay, self.deployment.coordinator_fee_bps) + terms.storage_fee

    def find_missing_stake(self, job_id: str, account: str) -> int:
        """Return the stake that an account must add before it can claim a slot. The contracts have no such view."""
        job, state = self.jobs[job_id], self.get_account(account)
        elsewhere = state.reserved_stake - job.describe_position(account).reserved
        return max(0, elsewhere + job.count_slots_after_claim(account) * job.terms.stake - state.stake)

    # The market's transactions.

    def post_job(self, terms: Terms, salt: bytes = b"", *, submitter: str = SUBMITTER, job_id: str = "") -> str:
        require(all(map(self.is_admitted, terms.verifiers)), "NotAdmitted")
        job_id = job_id or digest_blob(repr((terms, submitter, salt)).encode())
        require(job_id not in self.jobs, "JobExists")
        self.jobs[job_id] = PostedJob(self, job_id, terms, submitter=submitter)
        self.books.fund(submitter, self.jobs[job_id].budget)
        return job_id

    def close_job(self, job_id: str) -> None:
        job = self._require_open_job(job_id)
        job.closes_at = self.head_time()
        job.ends_at = job.closes_at + self.deployment.grace_period
        if not job.leases:
            self.refund_job(job_id)

    def refund_job(self, job_id: str) -> None:
        job = self._require_job(job_id)
        require(not job.refunded, "AlreadyRefunded")
        require(job.describe().is_over, "JobHasNotEnded")
        if not job.leases:
            job.ends_at = job.closes_at
        job.pay_refund()

    def claim_slot(self, job_id: str, slot: int, account: str) -> LeaseId:
        job = self._require_open_job(job_id)
        require(bool(job.records), "JobNotAccepted")
        require(slot < job.terms.stages * job.terms.replicas, "UnknownSlot")
        require(not job.terms.allowed_workers or account in job.terms.allowed_workers, "WorkerNotAllowed")
        require(account not in self.books.banned_at, "WorkerIsBanned")
        require(job.describe_slot(slot).vacant, "SlotTaken")
        require(len(self.list_held_leases(account)) < MAX_HELD_SLOTS, "TooManySlots")
        elsewhere = [position for position in self.list_positions(account) if position.job != job_id]
        require(len(elsewhere) < MAX_RESERVING_JOBS, "TooManyJobs")
        require(self.find_missing_stake(job_id, account) == 0, "NotEnoughFreeStake")
        return job.claim(slot, account, self.hot_keys.get(account, account))

    def leave_slot(self, job_id: str, lease: LeaseId) -> None:
        held, job = self.get_lease(job_id, lease), self.jobs[job_id]
        require(self.head_time() < held.ends_at, "LeaseHasEnded")
        held_until = min(held.claimed_at + self.deployment.min_hold_period, job.closes_at)
        require(self.head_time() >= held_until, "TooEarlyToLeave")
        job.leave(lease)

    def close_round(self, record: RoundRecord, signatures: Sequence[bytes]) -> SimpleNamespace:
        job = self._require_job(record.job)
        terms = job.terms
        require(self.head_time() < job.find_end(), "JobHasEnded")
        require(record.parent == job.newest_record, "WrongParent")
        lists = record.work, record.roster, record.cursors, record.dropped, record.faulty
        require(max(map(len, lists)) <= terms.stages * terms.replicas, "RecordTooLarge")
        digest = self.domain.record_digest(record)
        self._require_signed(digest, terms.verifiers, signatures, threshold=terms.threshold)
        steps_by_stage = job.steps_by_stage.copy()
        for work in record.work:
            require(work.worker in job.leases, "UnknownLease")
            steps_by_stage[work.slot % terms.stages] += work.steps
            require(max(steps_by_stage.values()) <= terms.steps, "TooManySteps")
        require(all(lease in job.leases for lease in record.dropped), "UnknownLease")
        receipt = self._mine()
        job.append(record, digest)
        return receipt

    def settle(self, settlement: Settlement, signatures: Sequence[bytes]) -> SimpleNamespace:
        job = self._require_job(settlement.job)
        require(1 <= settlement.sample <= len(job.samples), "UnknownSample")
        sample = job.samples.get(settlement.sample)
        require(sample.is_closed or self.head_time() >= job.find_end(), "SampleIsOpen")
        require(sample.outcome == Outcome.PENDING, "AlreadySettled")
        fits = (settlement.worker, settlement.steps) == (sample.worker, sample.steps)
        require(fits and Outcome.PASSED <= settlement.outcome <= Outcome.DAMAGED, "WrongSettlement")
        digest = self.domain.settlement_digest(settlement)
        self._require_signed(digest, job.terms.verifiers, signatures, threshold=job.terms.threshold)
        receipt = self._mine()
        job.settle(sample, settlement.outcome)
        return receipt

    def resolve_sample(self, job_id: str, number: int, *, release: bool) -> SimpleNamespace:
        job = self._require_job(job_id)
        require(self.head_time() >= job.find_end() + self.deployment.slashable_period, "TooEarlyToResolve")
        require(1 <= number <= len(job.samples), "UnknownSample")
        sample = job.samples.get(number)
        require(sample.outcome in UNDECIDED, "AlreadySettled")
        receipt = self._mine()
        job.decide(sample, Outcome.GRANTED if release else Outcome.RETURNED)
        return receipt

    # The court.

    def slash(self, report: Report, signature: bytes, countersignatures: Mapping[str, bytes]) -> SimpleNamespace:
        require(len(countersignatures) == self.deployment.countersignatures, "WrongCountersignerCount")
        require(all(map(self.is_admitted, countersignatures)), "NotAdmitted")
        require(report.reporter not in countersignatures, "ReporterCannotCountersign")
        case, signers = self.domain.report_digest(report), [report.reporter, *countersignatures]
        self._require_signed(case, signers, [signature, *countersignatures.values()], threshold=len(signers))
        lease, job = self.get_lease(report.job, report.accused), self.jobs[report.job]
        require(report.reporter in job.terms.verifiers, "NotVerifierOfJob")
        require(report.key == lease.key, "WrongKey")
        require(not job.reservations[lease.worker].slashed, "AlreadySlashed")
        require(self.head_time() < lease.slashable_until, "NoLongerSlashable")

        receipt = self._mine()
        amount = self.books.seize(lease.worker, job.slash(lease.id))
        self.books.banned_at.setdefault(lease.worker, self.head_time())
        share = amount // (REWARD_DIVISOR * len(signers))
        for signer in signers:
            self.books.credit(signer, share)
        self.books.burn(amount - share * len(signers))
        self.slashes.append(
            Slash(
                case=case,
                report=report,
                amount=amount,
                transaction="0x",
                worker=lease.worker,
                countersigners=tuple(countersignatures),
            )
        )
        return receipt

    def list_slashes(self, job: Job) -> list[Slash]:
        return [slash for slash in self.slashes if slash.report.job == job.id]

    def _mine(self) -> SimpleNamespace:
        self._block += 1
        return SimpleNamespace(block=self._block)

    def _require_job(self, job_id: str) -> PostedJob:
        require(job_id in self.jobs, "UnknownJob")
        return self.jobs[job_id]

    def _require_open_job(self, job_id: str) -> PostedJob:
        job = self._require_job(job_id)
        require(self.head_time() < min(job.closes_at, job.find_end()), "JobIsClosed")
        return job

    def _require_signed(
        self, digest: str, accounts: Sequence[str], signatures: Sequence[bytes], *, threshold: int
    ) -> None:
        require(len(signatures) == len(accounts), "WrongSignatureCount")
        keys = set()
        for account, signature in zip(accounts, signatures, strict=True):
            with suppress(MalformedError):
                key = recover(bytes.fromhex(digest), signature)
                if account in self.admitted and key in (account, self.hot_keys.get(account)):
                    keys.add(key)
        require(len(keys) >= threshold, "TooFewSignatures")
