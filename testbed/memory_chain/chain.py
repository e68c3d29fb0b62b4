"""The views and the transactions of the chain in memory. A transaction that reverts changes nothing."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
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
    Slash,
    Terms,
    coordinator_fee,
)
from sentinel_market.protocol.settlement import Position, Settlement
from sentinel_market.protocol.signing import recover
from sentinel_market.protocol.waits import MAX_RECORD_TIMES
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError, TransactionRejectedError
from testbed.memory_chain.job import PostedJob
from testbed.memory_chain.sender import MemoryClient
from testbed.memory_chain.vault import Books, require

JOB = "1" * 64
SUBMITTER = "0x" + "1" * 40
COORDINATOR = "0x" + "2" * 40
OWNER = "0x" + "3" * 40
CONTACT_SECONDS = 60
MIN_HOLD_SECONDS = 120
GRACE_SECONDS = 3600
SLASHABLE_SECONDS = 40_000
MAX_HELD_SLOTS = 64
MAX_RESERVING_JOBS = 64
REWARD_DIVISOR = 5
SIGNATURE_BYTES = 65
_CONTRACT = "0x" + "1" * 40


class MemoryChain:
    """The state of the chain, and a `ChainClient` that may send for any party. `connect` gives a party its own client.

    It is its own market, registry, vault and court. Views ignore their `block` and show the present. Only records are
    listed as of the `Job` that is passed.

    Args:
        terms: If given, their verifier is admitted, and `SUBMITTER` posts them as the job `JOB`.
        constants: Replace fields of `deployment`, such as `coordinator_fee_bps`.

    Attributes:
        hot_keys: The hot key of each account. It may reserve any amount.
        admitted: The verifiers of the network.
        slashes: Those of all jobs, oldest first.
    """

    def __init__(self, terms: Terms | None, clock: Clock, **constants: Any) -> None:
        self.market = self.registry = self.vault = self.court = self
        self.pools = SimpleNamespace(find_pool=lambda _job: None, find_pool_number=lambda _job: None)
        self.domain = Domain(chain_id=1, court=_CONTRACT)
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
        self.owner_account = OWNER
        self.admitted: list[str] = []
        self.removed_at: dict[str, int] = {}
        self.jobs: dict[str, PostedJob] = {}
        self.slashes: list[Slash] = []
        self._clock = clock
        self._block = 0
        if terms is not None:
            self.admitted.append(terms.verifier)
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

    def connect(self, address: str) -> MemoryClient:
        """Return the client whose transactions are sent by this account or hot key."""
        return MemoryClient(self, address)

    def acts_for(self, account: str, key: str) -> bool:
        return key in (account, self.hot_keys.get(account))

    def append(self, record: RoundRecord) -> None:
        """Take any record without a check. Its cursors become the job's recorded steps, whatever its work is."""
        self._mine()
        job = self.jobs[record.job]
        job.append(record)
        job.recorded_steps = record.total_steps

    def waiting_at_most(self, seconds: float) -> AbstractContextManager[None]:
        """No read in memory is retried."""
        return nullcontext()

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

    def refresh_job(self, earlier: Job, slots: Collection[int], *, since: int, block: int) -> Job:
        job = self.get_job(earlier.id, block=block)
        merged = list(earlier.slots)
        for number, slot in enumerate(job.slots):
            lease = slot.newest
            if lease and (number in slots or (lease.ends_at if slot.vacant else lease.claimed_at) >= since):
                merged[number] = slot
        return replace(job, slots=tuple(merged))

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

    def list_job_positions(self, job: Job) -> list[Position]:
        posted = self.jobs[job.id]
        return [posted.describe_position(account) for account in posted.reservations]

    def has_settlement(self, job_id: str, number: int, *, block: int | None = None) -> bool:
        return job_id in self.jobs and number in self.jobs[job_id].settlements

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

    def get_newest_record_time(self, job: Job) -> int:
        return self.list_record_times(job)[-1]

    def list_record_times(self, job: Job) -> list[int]:
        posted, times = self.jobs[job.id], []
        for number in range(job.rounds, 0, -1)[:MAX_RECORD_TIMES]:
            times.append(posted.record_times[number])
            if any(work.steps for work in posted.records[number - 1].work):
                break
        return times[::-1] or [job.posted_at]

    def compute_budget(self, terms: Terms) -> int:
        pay = (terms.price * terms.stages + terms.verifier_price) * terms.steps + terms.start_fee
        return pay + coordinator_fee(pay, self.deployment.coordinator_fee_bps) + terms.storage_fee

    def find_missing_stake(self, job_id: str, account: str) -> int:
        """Return the stake that an account must add before it can claim a slot. The contracts have no such view."""
        job, state = self.jobs[job_id], self.get_account(account)
        elsewhere = state.reserved_stake - job.describe_position(account).reserved
        return max(0, elsewhere + job.count_slots_after_claim(account) * job.terms.stake - state.stake)

    # The market's transactions.

    def post_job(self, terms: Terms, salt: bytes = b"", *, submitter: str = SUBMITTER, job_id: str = "") -> str:
        require(self.is_admitted(terms.verifier), "NotAdmitted")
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

    def close_round(self, record: RoundRecord) -> SimpleNamespace:
        job = self._require_verified_job(record.job)
        terms = job.terms
        require(self.head_time() < job.find_end(), "JobHasEnded")
        require(record.parent == job.newest_record, "WrongParent")
        lists = record.work, record.roster, record.cursors, record.dropped, record.faulty
        require(max(map(len, lists)) <= terms.stages * terms.replicas, "RecordTooLarge")
        steps_by_stage = job.steps_by_stage.copy()
        for work in record.work:
            require(work.worker in job.leases, "UnknownLease")
            steps_by_stage[work.slot % terms.stages] += work.steps
            require(max(steps_by_stage.values()) <= terms.steps, "TooManySteps")
        require(all(lease in job.leases for lease in record.dropped), "UnknownLease")
        receipt = self._mine()
        job.append(record)
        return receipt

    def settle(self, job_id: str, settlements: Sequence[Settlement]) -> SimpleNamespace:
        job = self._require_verified_job(job_id)
        new_numbers = {settlement.number for settlement in settlements} - job.settlements.keys()
        require(len(new_numbers) == len(settlements), "AlreadySettled")
        receipt = self._mine()
        for settlement in settlements:
            job.settle(settlement)
        return receipt

    def resolve_pay(self, job_id: str, account: str, *, frozen: bool, release: bool) -> SimpleNamespace:
        job = self._require_job(job_id)
        require(self.head_time() >= job.find_end() + self.deployment.slashable_period, "TooEarlyToResolve")
        source = "frozen" if frozen else "held"
        steps = getattr(job.describe_position(account).steps, source)
        require(steps > 0, "NothingToResolve")
        receipt = self._mine()
        job.decide(account, steps, source=source, target="released" if release else "returned")
        return receipt

    # The court.

    def slash(self, report: Report, signature: bytes, countersignatures: Mapping[str, bytes]) -> SimpleNamespace:
        require(len(countersignatures) == self.deployment.countersignatures, "WrongCountersignerCount")
        case, signers = self.domain.report_digest(report), [report.reporter, *countersignatures]
        self._require_signed(case, signers, [signature, *countersignatures.values()])
        lease, job = self.get_lease(report.job, report.accused), self.jobs[report.job]
        require(report.reporter == job.terms.verifier, "NotVerifierOfJob")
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

    def _require_verified_job(self, job_id: str) -> PostedJob:
        job = self._require_job(job_id)
        require(self.is_admitted(job.terms.verifier), "NotAdmitted")
        return job

    def _require_open_job(self, job_id: str) -> PostedJob:
        job = self._require_job(job_id)
        require(self.head_time() < min(job.closes_at, job.find_end()), "JobIsClosed")
        return job

    def _require_signed(self, digest: str, accounts: Sequence[str], signatures: Sequence[bytes]) -> None:
        keys: list[str] = []
        for account, signature in zip(accounts, signatures, strict=True):
            require(len(signature) == SIGNATURE_BYTES, "ECDSAInvalidSignatureLength")
            try:
                key = recover(bytes.fromhex(digest), signature)
            except MalformedError:
                raise TransactionRejectedError("ECDSAInvalidSignature", "the signature is not valid") from None
            require(self.is_admitted(account), "NotAdmitted")
            require(self.acts_for(account, key), "NotAuthorized")
            require(account not in accounts[: len(keys)] and key not in keys, "DuplicateSigner")
            keys.append(key)
