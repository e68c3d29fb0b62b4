"""Workers whose seats sign no root are paid by their receipts: real chain, the agent's own code."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import cast

import pytest

from sentinel_market.chain.eip712 import digest, keccak256
from sentinel_market.chain.job_market import JobTerms
from sentinel_market.chain.logs import EventCursor
from sentinel_market.chain.signing import sign
from sentinel_market.domain.job_spec import JobSpec, parse_job
from sentinel_market.domain.ledger import Ledger
from sentinel_market.domain.merkle import pay_tree
from sentinel_market.domain.messages import Settlement, WorkReceipt
from sentinel_market.domain.pay_terms import pay_terms
from sentinel_market.errors import Rejected
from sentinel_market.wire.dto import SettlementDetail
from sentinel_market.wire.http_client import CoordinatorClient
from tests.support.localnet import TOKEN, Actor, LocalNet
from tests.support.models import job_file
from worker.pay import WorkerPay
from worker.receipts import keep

pytestmark = pytest.mark.chain
SPEC = parse_job(
    job_file(
        parallelism__stages=2,
        parallelism__replicas=1,
        market__price_per_microbatch="0.100000000000000001",
        market__planned_seconds=100,
    )
)


@dataclass
class Roots:
    """The coordinator, as far as pay needs it: the leaves of the last root."""

    amounts: dict[str, int] = field(default_factory=dict)
    job_id: int = 0

    def settlement(self, job_id: int, epoch: int, account: str) -> SettlementDetail:
        leaf = pay_tree(job_id, self.amounts, keccak256).leaf(account)
        assert leaf is not None
        told = {"account": account, "cumulative": str(leaf.cumulative), "proof": ["0x" + n.hex() for n in leaf.proof]}
        return SettlementDetail.model_construct(leaves=[_Leaf(**told)])

    def pay_leaves(self, job_id: int, epoch: int) -> dict[str, int]:
        return self.amounts


@dataclass
class _Leaf:
    account: str
    cumulative: str
    proof: list[str]


@dataclass
class Job:
    """Three seats, two workers, and the receipts that each got."""

    net: LocalNet
    job_id: int
    submitter: Actor
    seats: list[Actor]
    workers: list[Actor]
    folder: Path
    roots: Roots = field(default_factory=Roots)
    said: list[str] = field(default_factory=list)

    def receipt(self, slot: int, seat: int, step: int, units: int) -> None:
        message = WorkReceipt(self.job_id, slot, 0, self.seats[seat].account, step, units)
        keep(self.folder / str(slot), sign(self.seats[seat].hot_key, self.net.network.domain("JobMarket"), message))

    def watch(self, slot: int, spec: JobSpec = SPEC) -> WorkerPay:
        worker = self.workers[slot]
        folder, coordinator = self.folder / str(slot), cast(CoordinatorClient, self.roots)
        return WorkerPay(worker.hot, coordinator, self.job_id, spec, worker.account, folder, self.said.append)

    def root(self, amounts: dict[str, int]) -> None:
        self.roots.amounts = amounts
        message = Settlement(
            self.job_id, 1, pay_tree(self.job_id, amounts, keccak256).root, sum(amounts.values()), bytes(32)
        )
        value = digest(self.net.network.domain("JobEscrow"), message)
        self.submitter.hot.escrow.submit_settlement(message, [(s, self.seats[s].hot_key.sign(value)) for s in (0, 1)])


TAIL = 600


@pytest.fixture(scope="module")
def slow_net(net: LocalNet) -> LocalNet:
    """Contracts whose evidence tail outlasts a test on a slow machine."""
    params = {"evidenceTail": TAIL, "unbonding": 17 + TAIL, "kappaBps": 100}
    return LocalNet(net.chain, net.chain.deploy(params=params), net.node)


@pytest.fixture
def job(slow_net: LocalNet, tmp_path: Path, request: pytest.FixtureRequest) -> Job:
    return make_job(slow_net, tmp_path, 1000 + 20 * sum(request.node.name.encode()))


def make_job(net: LocalNet, folder: Path, seed: int) -> Job:
    submitter = net.actor(seed, tokens=SPEC.market.budget)
    seats = [net.actor(seed + 1 + index, stake=600 * TOKEN) for index in range(3)]
    workers = [net.actor(seed + 5 + index, stake=500 * TOKEN) for index in range(2)]
    client = submitter.cold
    terms = JobTerms.of(SPEC, now=client.now(), params_version=1)
    _, job_id = client.market.post_job(terms)
    assert job_id is not None
    net.seat(job_id, *seats)
    for slot, worker in enumerate(workers):
        worker.hot.market.claim_slot(job_id, slot)
    return Job(net, job_id, submitter, seats, workers, folder)


def replayed(net: LocalNet) -> Ledger:
    cursor, ledger = EventCursor(net.client()), Ledger()
    while events := cursor.poll():
        ledger.replay({"name": event.name, "args": event.args} for event in events)
    return ledger


def test_without_a_root_the_receipts_pay_to_the_unit(slow_net: LocalNet, job: Job) -> None:
    for slot in (0, 1):
        for seat in range(3):
            job.receipt(slot, seat, 9, 11 + seat + slot)
    watches = [job.watch(slot) for slot in (0, 1)]
    assert not watches[0].look()
    assert slow_net.client().receipts.pending(job.job_id) == 0  # the job runs: a root may come yet
    job.submitter.cold.market.close_job(job.job_id)
    # A seat was faster, with a later receipt that says less than it gave the worker.
    lie = WorkReceipt(job.job_id, 0, 0, job.seats[1].account, 2**40, 1)
    shown = sign(job.seats[1].hot_key, slow_net.network.domain("JobMarket"), lie)
    job.seats[1].hot.receipts.register(shown, 1, pay_terms(SPEC, keccak256).stages[0])
    for watch in watches:
        assert not watch.look()
    assert len(slow_net.client().receipts.waiting(job.job_id)) == 6
    slow_net.chain.warp(TAIL + 1)
    with pytest.raises(Rejected, match="settle them first") as caught:
        job.submitter.cold.market.settle_job(job.job_id)
    assert caught.value.name == "ReceiptsPending"
    for watch in watches:
        assert watch.look()
    prices = [stage.price for stage in pay_terms(SPEC, keccak256).stages]
    wanted = [36 * prices[0] // 2, 39 * prices[1] // 2]
    assert [worker.cold.token.balance_of(worker.account) for worker in job.workers] == wanted
    job.submitter.cold.market.settle_job(job.job_id)
    job.submitter.cold.escrow.withdraw_refund(job.job_id)
    money = slow_net.client().escrow.money(job.job_id)
    assert money.paid == money.claimed == sum(wanted)
    assert money.budget == money.paid + money.fee + money.refunded
    ledger = replayed(slow_net)
    assert ledger.problems() == []
    assert ledger.job(job.job_id).promised == sum(wanted)
    assert [ledger.claimed(job.job_id, worker.account) for worker in job.workers] == wanted


def test_where_a_root_pays_nothing_is_registered(slow_net: LocalNet, job: Job) -> None:
    for slot in (0, 1):
        job.receipt(slot, 0, 9, 20)
    prices = [stage.price for stage in pay_terms(SPEC, keccak256).stages]
    slow_net.chain.warp(10)
    # Worker 0 gets all that it earned, worker 1 one base unit less.
    job.root({job.workers[0].account: 10 * prices[0], job.workers[1].account: 10 * prices[1] - 1})
    job.submitter.cold.market.close_job(job.job_id)
    for slot in (0, 1):
        assert not job.watch(slot).look()
    waiting = slow_net.client().receipts.waiting(job.job_id)
    assert [one.account for one in waiting] == [job.workers[1].account]
