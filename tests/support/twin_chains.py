"""The contracts and the chain in memory side by side. Each move goes to both, and they must agree on its outcome."""

import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.protocol.market import MAX_IDLE_SECONDS, Job, LeaseId, Report, Work
from sentinel_market.protocol.settlement import Outcome, Position, Settlement
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.in_memory import ManualClock, MemoryChain
from testbed.jobs_on_chain import make_acceptance, make_terms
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
        verifier, judge: The verifier of every job, and the network's other verifier.
        outcomes: How often each kind of move has had each error, or none.
    """

    def __init__(self, net: TestNetwork) -> None:
        self.net, self.real = net, net.reader
        self.owner, self.submitter = net.owner, net.party()
        self.verifier, self.judge = net.verifier(), net.verifier()
        self.workers: dict[str, Party] = {}
        self.outcomes: Counter[tuple[str, str | None]] = Counter()
        self._clock = ManualClock()
        self._refreshed: dict[str, Job] = {}  # Each job as a worker in its first slot sees it.
        self.memory = MemoryChain(None, self._clock, **vars(self.real.deployment))
        self.memory.domain = self.real.domain
        self.memory.owner_account = self.owner.account
        for party in (self.submitter, self.verifier, self.judge):
            self.memory.hot_keys[party.account] = party.key.address
        for party in (self.verifier, self.judge):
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
        """Post a job of two slots and 100 steps, unless `changes` say otherwise, and return its id."""
        prices = {"price": PRICE, "verifier_price": VERIFIER_PRICE, "start_fee": 701, "storage_fee": 50_021}
        shape = {"replicas": 2, "steps": 100, "stake": STAKE, "deadline": self.real.head_time() + 30 * 86_400}
        terms = make_terms(self.net, self.verifier, **(prices | shape | changes))
        job_id = self.submitter.cold_chain.market.post_job(terms, len(self.memory.jobs).to_bytes(32))
        self._clock.advance(self.real.head_time() - self._clock.now())
        return self.memory.post_job(terms, submitter=self.submitter.account, job_id=job_id)

    def wait(self, seconds: int) -> None:
        self._clock.advance(seconds)
        self.net.chain.rpc("evm_mine", self.memory.head_time())

    def send(self, kind: str, sender: ChainClient, transact: Callable[[Any], object]) -> str | None:
        self.net.chain.rpc("evm_setNextBlockTimestamp", self.memory.head_time())
        error = find_error(transact, sender)
        in_memory = find_error(transact, self.memory.connect(sender.address))
        assert in_memory == error, f"{kind} gives {in_memory} in memory, and {error} on the contracts"
        self.outcomes[kind, error] += 1
        return error

    def claim(self, job_id: str, slot: int, worker: str) -> str | None:
        sender = self.workers[worker].chain
        return self.send("claim", sender, lambda chain: chain.market.claim_slot(job_id, slot, worker))

    def leave(self, job_id: str, lease: LeaseId, *, sender: ChainClient | None = None) -> str | None:
        sender = sender or self.workers[self.memory.get_lease(job_id, lease).worker].chain
        return self.send("leave", sender, lambda chain: chain.market.leave_slot(job_id, lease))

    def unbond(self, worker: str, amount: int) -> str | None:
        return self.send("unbond", self.workers[worker].chain, lambda chain: chain.vault.unbond(worker, amount))

    def withdraw(self, party: Party) -> str | None:
        return self.send("withdraw", party.chain, lambda chain: chain.vault.withdraw(party.account))

    def remove(self, verifier: Party) -> str | None:
        return self.send("remove", self.owner.cold_chain, lambda chain: chain.registry.remove(verifier.account))

    def close(self, job_id: str, *, sender: ChainClient | None = None) -> str | None:
        return self.send("close", sender or self.submitter.chain, lambda chain: chain.market.close_job(job_id))

    def refund(self, job_id: str) -> str | None:
        return self.send("refund", self.submitter.chain, lambda chain: chain.market.refund_job(job_id))

    def record(
        self, job_id: str, steps: Mapping[LeaseId, int], *, sender: ChainClient | None = None, **changes: Any
    ) -> str | None:
        job = self.memory.get_job(job_id)
        work = tuple(Work(**vars(lease), steps=count, newest_update=_DIGEST) for lease, count in steps.items())
        record = replace(make_acceptance(job), parent=job.newest_record, work=work, **changes)
        return self.send("record", sender or self.verifier.chain, lambda chain: chain.market.close_round(record))

    def settle(self, job_id: str, *settlements: Settlement, sender: ChainClient | None = None) -> str | None:
        sender = sender or self.verifier.chain
        return self.send("settle", sender, lambda chain: chain.market.settle(job_id, settlements))

    def resolve(self, job_id: str, worker: str, *, sender: ChainClient | None = None, **decision: bool) -> str | None:
        sender = sender or self.owner.cold_chain
        return self.send("resolve", sender, lambda chain: chain.market.resolve_pay(job_id, worker, **decision))

    def slash(self, job_id: str, lease: LeaseId, *, judge: Party | None = None) -> str | None:
        reporter, judge = self.verifier, judge or self.judge
        parties = {"key": self.memory.get_lease(job_id, lease).key, "reporter": reporter.account}
        report = Report(job=job_id, accused=lease, violation=_DIGEST, evidence=_DIGEST, **parties)
        case = bytes.fromhex(self.real.domain.report_digest(report))
        signatures = reporter.key.sign(case), {judge.account: judge.key.sign(case)}
        return self.send("slash", reporter.chain, lambda chain: chain.court.slash(report, *signatures))

    def compare_job(self, job_id: str) -> Job:
        """Assert that a job and its positions are the same on both chains, and return it."""
        job, in_memory = self.real.market.get_job(job_id), self.memory.get_job(job_id)
        _assert_same(replace(in_memory, block=job.block, newest_record_block=job.newest_record_block), job)
        self._compare_refresh(job)
        _assert_same(self.memory.list_job_positions(in_memory), self.real.market.list_job_positions(job))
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
            for number in range(posted.payroll.highest_settlement + 2):
                _assert_same(memory.has_settlement(job_id, number), market.has_settlement(job_id, number, block=block))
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
            _assert_same(memory.get_newest_record_time(in_memory), real.market.get_newest_record_time(job))
            slashes = [replace(slash, transaction="0x") for slash in real.court.list_slashes(job)]
            _assert_same(memory.list_slashes(in_memory), slashes)

    def _compare_refresh(self, job: Job) -> None:
        """Assert that reading only a job's changes gives the same on both chains, and misses no change of a holder."""
        earlier = self._refreshed.get(job.id, job)
        real = self.real.market.refresh_job(earlier, [0], since=earlier.time, block=job.block)
        _assert_same(self.memory.refresh_job(earlier, [0], since=earlier.time, block=job.block).slots, real.slots)
        assert real.holders.keys() == job.holders.keys()
        assert real.slots[0] == job.slots[0]
        assert replace(real, slots=job.slots) == job
        self._refreshed[job.id] = real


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
        is_undecided = bool(job.payroll.steps.held + job.payroll.steps.frozen)
        weights = {
            self._claim: 1 if job.is_closed else 1 + 4 * (len(job.slots) - len(job.holders)),
            self._record: (1 if job.has_ended else 10) * job.claimed,
            self._leave: (1 if job.has_ended else 3) * job.claimed,
            self._slash: job.claimed,
            self._settle: 6 * is_undecided + 1 * job.claimed,
            self._resolve: (3 if job.has_ended else 0.3) * is_undecided,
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

    def _choose_sender(self) -> ChainClient | None:
        """Return None, which stands for the right sender, or rarely a key that has another role."""
        twins = self._twins
        others = [twins.judge.chain, twins.submitter.chain, twins.verifier.cold_chain]
        return self._random.choice(others) if self._rarely() else None

    def _choose_position(self, job: Job, *, prefers: Callable[[Position], int]) -> Position:
        positions = [self._twins.memory.get_position(job.id, worker) for worker in self._twins.workers]
        return self._prefer(list(filter(prefers, positions)), positions)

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
        self._twins.leave(job.id, lease, sender=self._choose_sender())
        self._twins.compare_account(self._twins.memory.get_lease(job.id, lease).worker)

    def _record(self, job: Job, *, last: bool = False) -> None:
        leases = self._list_leases(job) or [LeaseId(0, 1)]
        newest = [slot.newest.id for slot in job.slots if slot.newest]
        steps = {self._prefer(newest, leases): self._prefer(range(6), [0, 9, 1000]) for _ in job.slots}
        dropped = tuple(self._random.choice(leases) for _ in job.slots if self._rarely())
        faulty = dropped[: self._random.randint(0, 1)]
        self._twins.record(job.id, steps, sender=self._choose_sender(), dropped=dropped, faulty=faulty, last=last)

    def _slash(self, job: Job) -> None:
        twins = self._twins
        judge = self._prefer([twins.judge], [twins.verifier, twins.submitter])
        twins.slash(job.id, self._random.choice(self._list_leases(job)), judge=judge)

    def _settle(self, job: Job) -> None:
        first = job.payroll.highest_settlement + 1
        settlements = [self._draw_settlement(job, first + index) for index in range(self._prefer([1, 2], [0, 3]))]
        self._twins.settle(job.id, *reversed(settlements), sender=self._choose_sender())
        for settlement in settlements:
            self._twins.compare_account(settlement.worker)

    def _draw_settlement(self, job: Job, unused_number: int) -> Settlement:
        position = self._choose_position(job, prefers=lambda position: position.steps.held)
        held = position.steps.held
        return Settlement(
            number=self._prefer([unused_number], range(unused_number + 2)),
            worker=position.worker,
            steps=self._prefer([held, held // 2, 1], [0, held + 1]),
            outcome=self._random.choice(list(Outcome)),
            first_merged_round=self._random.randint(0, job.rounds),
        )

    def _resolve(self, job: Job) -> None:
        position = self._choose_position(job, prefers=lambda position: position.steps.held + position.steps.frozen)
        frozen, release = self._random.choices([False, True], k=2)
        self._twins.resolve(job.id, position.worker, sender=self._choose_sender(), frozen=frozen, release=release)

    def _refund(self, job: Job) -> None:
        self._twins.refund(job.id)

    def _move_money(self, _: Job) -> None:
        party = self._random.choice(list(self._twins.workers.values()))
        free = self._twins.memory.get_account(party.account).free_stake
        self._twins.unbond(party.account, self._prefer([free + 1, free // 4], [0, free]))
        self._twins.withdraw(party)

    def _wait(self, job: Job) -> None:
        """Wait briefly, or until the last second before a period ends, or until it ends."""
        times = [job.ends_at, job.ends_at + SLASHABLE_SECONDS]
        times += [self._twins.memory.get_lease(job.id, lease).slashable_until for lease in self._list_leases(job)]
        is_staffed = all(other.holders or other.is_closed for other in self._twins.memory.iter_jobs())
        longest = 3 * MAX_IDLE_SECONDS if is_staffed else SLASHABLE_SECONDS  # A day without workers closes a job.
        waits = [time - job.time for time in times if 0 < time - job.time <= longest]
        self._twins.wait(self._random.choice([*waits, HOLD_SECONDS, 100]) - self._random.randint(0, 1))

    def _end(self, job: Job) -> None:
        way = self._random.choice(["last record", "close", "removal"])
        if way == "last record":
            self._record(job, last=True)
        elif way == "close":
            self._twins.close(job.id, sender=self._choose_sender())
        else:
            self._twins.remove(self._random.choice([self._twins.verifier, self._twins.judge]))
