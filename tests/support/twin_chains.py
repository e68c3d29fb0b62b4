"""The contracts and the chain in memory side by side. Each move goes to both, and they must agree on its outcome."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.protocol.market import Job, LeaseId, Report, Settlement, Work
from sentinel_market.protocol.settlement import MAX_SAMPLE_SECONDS, Outcome, Sample
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.in_memory import ManualClock, MemoryChain
from testbed.jobs_on_chain import make_acceptance, make_terms, sign_digest
from testbed.localnet import LocalNet, Party, TestNetwork

# The amounts are odd, so that every division has a remainder.
PRICE, VERIFIER_PRICE, STAKE, DEPOSIT = 10_007, 1_009, 20_011, 4_999
HOLD_SECONDS, GRACE_SECONDS, SLASHABLE_SECONDS = 10, 1200, 2400
_DIGEST = "22" * 32


def find_error(function: Any, *args: Any) -> str | None:
    """Call a function, and return the name of the contract's error, or None."""
    try:
        function(*args)
    except TransactionRejectedError as error:
        return error.name
    return None


class TwinChains:
    """Two chains with the same accounts, on which time passes only in `wait`. A move returns its error's name or None.

    Attributes:
        verifiers: Those of every job, of which two must sign.
        outcomes: How often each kind of move has had each error, or none.
    """

    def __init__(self, net: TestNetwork) -> None:
        self.net, self.real = net, net.reader
        self.owner, self.submitter = net.owner, net.party()
        self.verifiers = [net.verifier() for _ in range(3)]
        self.workers: dict[str, Party] = {}
        self.outcomes: Counter[tuple[str, str | None]] = Counter()
        self._clock = ManualClock()
        self.memory = MemoryChain(None, self._clock, **vars(self.real.deployment))
        self.memory.domain = self.real.domain
        for party in (self.submitter, *self.verifiers):
            self.memory.hot_keys[party.account] = party.key.address
        for party in self.verifiers:
            self.memory.admit(party.account)

    def add_workers(self, count: int, stake: int = STAKE) -> list[str]:
        """Return new accounts with stake. Call it before the first move, because it takes some seconds."""
        for _ in range(count):
            party = self.net.party(stake)
            self.workers[party.account] = party
            self.memory.hot_keys[party.account] = party.key.address
            self.memory.add_stake(stake, account=party.account)
        return list(self.workers)[-count:]

    def post(self, **changes: Any) -> str:
        """Post a swarm of two slots and 100 steps, unless `changes` say otherwise, and return its id."""
        prices = {"price": PRICE, "verifier_price": VERIFIER_PRICE, "start_fee": 701, "storage_fee": 50_021}
        shape = {"replicas": 2, "steps": 100, "stake": STAKE, "deadline": self.real.head_time() + 30 * 86_400}
        terms = make_terms(self.net, self.verifiers, **(prices | shape | changes))
        job_id = self.submitter.cold_chain.market.post_job(terms, len(self.memory.jobs).to_bytes(32))
        self._clock.advance(self.real.head_time() - self._clock.now())
        return self.memory.post_job(terms, submitter=self.submitter.account, job_id=job_id)

    def wait(self, seconds: int) -> None:
        self._clock.advance(seconds)
        self.net.chain.rpc("evm_mine", self.memory.head_time())

    def send(self, kind: str, sender: ChainClient, transact: Callable[[Any], object]) -> str | None:
        self.net.chain.rpc("evm_setNextBlockTimestamp", self.memory.head_time())
        error = find_error(transact, sender)
        in_memory = find_error(transact, self.memory)
        assert in_memory == error, f"{kind} gives {in_memory} in memory, and {error} on the contracts"
        self.outcomes[kind, error] += 1
        return error

    def claim(self, job_id: str, slot: int, worker: str) -> str | None:
        sender = self.workers[worker].chain
        return self.send("claim", sender, lambda chain: chain.market.claim_slot(job_id, slot, worker))

    def leave(self, job_id: str, lease: LeaseId) -> str | None:
        sender = self.workers[self.memory.get_lease(job_id, lease).worker].chain
        return self.send("leave", sender, lambda chain: chain.market.leave_slot(job_id, lease))

    def unbond(self, worker: str, amount: int) -> str | None:
        return self.send("unbond", self.workers[worker].chain, lambda chain: chain.vault.unbond(worker, amount))

    def withdraw(self, party: Party) -> str | None:
        return self.send("withdraw", party.chain, lambda chain: chain.vault.withdraw(party.account))

    def remove(self, verifier: Party) -> str | None:
        return self.send("remove", self.owner.cold_chain, lambda chain: chain.registry.remove(verifier.account))

    def close(self, job_id: str) -> str | None:
        return self.send("close", self.submitter.chain, lambda chain: chain.market.close_job(job_id))

    def refund(self, job_id: str) -> str | None:
        return self.send("refund", self.submitter.chain, lambda chain: chain.market.refund_job(job_id))

    def record(self, job_id: str, steps: Mapping[LeaseId, int], *, signers: int = 3, **changes: Any) -> str | None:
        job = self.memory.get_job(job_id)
        work = tuple(Work(**vars(lease), steps=count, newest_update=_DIGEST) for lease, count in steps.items())
        record = replace(make_acceptance(job), parent=job.newest_record, work=work, **changes)
        signatures = sign_digest(self.real.domain.record_digest(record), job.terms.verifiers, self.verifiers[:signers])
        return self.send("record", self.submitter.chain, lambda chain: chain.market.close_round(record, signatures))

    def settle(self, job_id: str, sample: Sample, outcome: Outcome, *, signers: int = 3) -> str | None:
        verdict = Settlement(
            job=job_id, sample=sample.number, worker=sample.worker, steps=sample.steps, outcome=outcome
        )
        members = self.memory.jobs[job_id].terms.verifiers
        signatures = sign_digest(self.real.domain.settlement_digest(verdict), members, self.verifiers[:signers])
        return self.send("settle", self.submitter.chain, lambda chain: chain.market.settle(verdict, signatures))

    def resolve(self, job_id: str, number: int, *, release: bool) -> str | None:
        sender = self.owner.cold_chain
        return self.send("resolve", sender, lambda chain: chain.market.resolve_sample(job_id, number, release=release))

    def slash(self, job_id: str, lease: LeaseId) -> str | None:
        reporter, judge = self.verifiers[:2]
        parties = {"key": self.memory.get_lease(job_id, lease).key, "reporter": reporter.account}
        report = Report(job=job_id, accused=lease, violation=_DIGEST, evidence=_DIGEST, **parties)
        case = bytes.fromhex(self.real.domain.report_digest(report))
        signatures = reporter.key.sign(case), {judge.account: judge.key.sign(case)}
        return self.send("slash", reporter.chain, lambda chain: chain.court.slash(report, *signatures))

    def list_samples(self, job_id: str) -> list[Sample]:
        return self.memory.list_samples(self.memory.get_job(job_id))

    def compare_job(self, job_id: str) -> Job:
        """Assert that a job and its samples are the same on both chains, and return it."""
        job, in_memory = self.real.market.get_job(job_id), self.memory.get_job(job_id)
        _assert_same(replace(in_memory, block=job.block, newest_record_block=job.newest_record_block), job)
        _assert_same(self.memory.list_samples(in_memory), self.real.market.list_samples(job))
        return job

    def compare_account(self, account: str) -> None:
        real = self.real.vault.get_account(account)
        _assert_same(replace(self.memory.get_account(account), hot_key_limit=real.hot_key_limit), real)

    def compare_all(self) -> None:
        """Assert that all views and all money are the same on both chains."""
        memory, market, block = self.memory, self.real.market, self.real.block_number()
        _assert_same(set(memory.list_jobs()), set(market.list_jobs(block=block)))
        for job_id, posted in memory.jobs.items():
            self.compare_job(job_id)
            for lease in posted.leases:
                _assert_same(memory.get_lease(job_id, lease), market.get_lease(job_id, lease, block=block))
            for worker in self.workers:
                _assert_same(memory.get_position(job_id, worker), market.get_position(job_id, worker, block=block))
        for worker in self.workers:
            _assert_same(set(memory.list_positions(worker)), set(market.list_positions(worker, block=block)))
            _assert_same(set(memory.list_held_leases(worker)), set(market.list_held_leases(worker, block=block)))
        for account in (*memory.hot_keys, memory.deployment.coordinator):
            self.compare_account(account)
        vault = self.real.vault
        _assert_same(memory.books.escrow, self.real.reader.call(vault.functions.escrow()))
        _assert_same(memory.books.burnt, self.real.reader.call(vault.functions.burnt()))
        _assert_same(-memory.books.wallets.total(), self.real.token.balance_of(vault.address))

    def compare_histories(self) -> None:
        """Assert that both chains list the same records and slashes."""
        memory, real = self.memory, self.real
        for job_id in memory.jobs:
            job, in_memory = real.market.get_job(job_id), memory.get_job(job_id)
            _assert_same(memory.list_records(in_memory), real.market.list_records(job))
            _assert_same(memory.list_record_times(in_memory), real.market.list_record_times(job))
            slashes = [replace(slash, transaction="0x") for slash in real.court.list_slashes(job)]
            _assert_same(memory.list_slashes(in_memory), slashes)


def _assert_same(in_memory: object, real: object) -> None:
    assert in_memory == real, f"the chain in memory has\n{in_memory}\nand the contracts have\n{real}"


@contextmanager
def open_twins(localnet: LocalNet) -> Iterator[TwinChains]:
    """Deploy the contracts, and stop the node's own blocks, whose times the chain in memory could not follow."""
    periods = {"min_hold_period": HOLD_SECONDS, "grace_period": GRACE_SECONDS, "slashable_period": SLASHABLE_SECONDS}
    localnet.chain.rpc("evm_setIntervalMining", 0)
    try:
        yield TwinChains(localnet.deploy(min_stake=STAKE, min_deposit=DEPOSIT, **periods))
    finally:
        localnet.chain.rpc("evm_setIntervalMining", 1000)


class RandomPlayer:
    """Plays all parties at once. Most moves are legal, and the others are near misses."""

    def __init__(self, twins: TwinChains, seed: int) -> None:
        self._twins = twins
        self._random = random.Random(seed)

    def play(self, job_id: str, *, may_end: bool) -> None:
        """Make one move in a job. Only if it `may_end`, a move can end the job on purpose."""
        job = self._twins.memory.get_job(job_id)
        has_samples = bool(job.payroll.steps.held + job.payroll.steps.frozen)
        weights = {
            self._claim: 1 if job.is_closed else 1 + 4 * (len(job.slots) - len(job.holders)),
            self._record: (1 if job.has_ended else 10) * job.claimed,
            self._leave: (1 if job.has_ended else 3) * job.claimed,
            self._slash: job.claimed,
            self._settle: 6 * has_samples,
            self._resolve: (3 if job.has_ended else 0.3) * has_samples,
            self._refund: 3 if job.has_ended else 0.3,
            self._move_money: 2,
            self._wait: 4,
            self._end: 6 * (may_end and not job.has_ended),
        }
        (move,) = self._random.choices(list(weights), list(weights.values()))
        move(job)

    def _rarely(self) -> bool:
        return self._random.random() < 0.1

    def _prefer(self, likely: Sequence[Any], possible: Sequence[Any]) -> Any:
        return self._random.choice(possible if self._rarely() or not likely else likely)

    def _list_leases(self, job: Job) -> list[LeaseId]:
        return list(self._twins.memory.jobs[job.id].leases)

    def _claim(self, job: Job) -> None:
        vacant = [number for number, slot in enumerate(job.slots) if slot.vacant]
        workers = list(self._twins.workers)
        unbanned = [worker for worker in workers if worker not in self._twins.memory.books.banned_at]
        worker = self._prefer(unbanned, workers)
        self._twins.claim(job.id, self._prefer(vacant, range(len(job.slots) + 1)), worker)
        self._twins.compare_account(worker)

    def _leave(self, job: Job) -> None:
        lease = self._prefer(list(job.holders), self._list_leases(job))
        self._twins.leave(job.id, lease)
        self._twins.compare_account(self._twins.memory.get_lease(job.id, lease).worker)

    def _record(self, job: Job, *, last: bool = False) -> None:
        leases = self._list_leases(job) or [LeaseId(0, 1)]
        newest = [slot.newest.id for slot in job.slots if slot.newest]
        steps = {self._prefer(newest, leases): self._prefer(range(6), [0, 9, 1000]) for _ in job.slots}
        dropped = tuple(self._random.choice(leases) for _ in job.slots if self._rarely())
        faulty = dropped[: self._random.randint(0, 1)]
        self._twins.record(job.id, steps, signers=self._prefer([3], [1, 2]), dropped=dropped, faulty=faulty, last=last)

    def _slash(self, job: Job) -> None:
        self._twins.slash(job.id, self._random.choice(self._list_leases(job)))

    def _settle(self, job: Job) -> None:
        samples = self._twins.list_samples(job.id)
        due = [sample for sample in samples if sample.is_closed and sample.outcome == Outcome.PENDING]
        sample = self._prefer(due, samples)
        if self._rarely():
            change = self._random.choice([{"number": 0}, {"steps": sample.steps + 1}, {"worker": job.submitter}])
            sample = replace(sample, **change)
        outcome = self._prefer([Outcome.PASSED, Outcome.FAILED, Outcome.SPOILED, Outcome.DAMAGED], list(Outcome))
        self._twins.settle(job.id, sample, outcome, signers=self._prefer([3], [1, 2]))
        self._twins.compare_account(sample.worker)

    def _resolve(self, job: Job) -> None:
        number = self._random.randint(0, job.payroll.num_samples + 1)
        self._twins.resolve(job.id, number, release=self._random.random() < 0.5)

    def _refund(self, job: Job) -> None:
        self._twins.refund(job.id)

    def _move_money(self, _: Job) -> None:
        party = self._random.choice(list(self._twins.workers.values()))
        free = self._twins.memory.get_account(party.account).free_stake
        self._twins.unbond(party.account, self._prefer([free + 1, free // 4], [0, free]))
        self._twins.withdraw(party)

    def _wait(self, job: Job) -> None:
        """Wait briefly, or until the last second before a period ends, or until it ends."""
        times = [job.payroll.next_closing_at, job.ends_at, job.ends_at + SLASHABLE_SECONDS]
        times += [self._twins.memory.get_lease(job.id, lease).slashable_until for lease in self._list_leases(job)]
        is_staffed = all(other.holders or other.is_closed for other in self._twins.memory.iter_jobs())
        longest = MAX_SAMPLE_SECONDS if is_staffed else SLASHABLE_SECONDS  # A day without workers closes a job.
        waits = [time - job.time for time in times if 0 < time - job.time <= longest]
        self._twins.wait(self._random.choice([*waits, HOLD_SECONDS, 100]) - self._random.randint(0, 1))

    def _end(self, job: Job) -> None:
        way = self._random.choice(["last record", "close", "removal"])
        if way == "last record":
            self._record(job, last=True)
        elif way == "close":
            self._twins.close(job.id)
        else:
            self._twins.remove(self._random.choice(self._twins.verifiers))
