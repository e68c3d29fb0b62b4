"""Roster, Court and Escrow: one suite for the fakes of the mesh and for the chain."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Protocol

import pytest

from sentinel_market.chain.eip712 import Domain, digest, keccak256, pair_digest
from sentinel_market.chain.job_ports import ChainRoster
from sentinel_market.chain.signing import HotKey, sign
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.merkle import pay_tree
from sentinel_market.domain.messages import RoundMessage, SeatSigned, StepRecord, ViolationReport
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import Rejected, SentinelError
from sentinel_market.ports import Court, Escrow, Roster, SignedReport, SlotState
from tests.chain.test_money_path import terms
from tests.support.localnet import TOKEN, WINDOWS, LocalNet
from tests.support.mesh import JOB_ID, FixedRoster, MemoryCourt, MemoryEscrow
from tests.worker.rig import small_spec

BAD_COMPUTE = ViolationKind.BAD_COMPUTE
RECORD = b"\x07" * 32
STATES = {"none", "appealable", "upheld", "executed", "overturned", "inconclusive"}


class World(Protocol):
    """A job of 2 stages x 2 replicas with all slots claimed and 3 seats taken."""

    roster: Roster
    court: Court
    escrow: Escrow
    job_id: int
    seat_keys: list[HotKey]

    def wait(self, seconds: int) -> None: ...


class Memory:
    def __init__(self) -> None:
        self.roster = FixedRoster(small_spec())
        self.court, self.escrow, self.job_id = MemoryCourt(), MemoryEscrow(), JOB_ID
        self.seat_keys = list(self.roster.seat_keys.values())

    def wait(self, seconds: int) -> None:
        """Its windows are over at once."""


class Chain:
    _seed = itertools.count(700)

    def __init__(self, net: LocalNet) -> None:
        self._net = net
        seed = self._seed
        submitter = net.actor(next(seed), tokens=200 * TOKEN)
        workers = [net.actor(next(seed), stake=60 * TOKEN) for _ in range(4)]
        verifiers = [net.actor(next(seed), stake=100 * TOKEN) for _ in range(3)]
        _, job_id = submitter.cold.market.post_job(terms(net, submitter.cold.now()))
        assert job_id is not None
        self.job_id = job_id
        net.seat(job_id, *verifiers)
        for worker in workers:
            ChainRoster(worker.hot).claim_slot(job_id)
        self.roster = self.court = self.escrow = ChainRoster(verifiers[0].hot)
        self.seat_keys = [v.hot_key for v in verifiers]

    def wait(self, seconds: int) -> None:
        self._net.chain.warp(seconds)


@pytest.fixture(scope="module")
def chain_world(request: pytest.FixtureRequest) -> Callable[[], World]:
    made: list[World] = []

    def make() -> World:
        if not made:
            made.append(Chain(request.getfixturevalue("net")))
        return made[0]

    return make


@pytest.fixture(params=["memory", pytest.param("chain", marks=pytest.mark.chain)])
def world(request: pytest.FixtureRequest, chain_world: Callable[[], World]) -> World:
    return Memory() if request.param == "memory" else chain_world()


def domain(world: World, name: str) -> Domain:
    deployment = world.roster.deployment()
    return Domain(name, "1", deployment.chain_id, deployment.contracts[name])


# ---- roster


def test_a_deployment_names_the_chain_and_every_contract_that_signs(world: World) -> None:
    deployment = world.roster.deployment()
    assert deployment.chain_id > 0
    addresses = [deployment.contracts[name] for name in ("JobMarket", "ViolationCourt", "JobEscrow")]
    assert len(set(addresses)) == 3
    assert all(len(a) == 42 and int(a, 16) for a in addresses)


def test_a_job_is_what_was_posted(world: World) -> None:
    job = world.roster.job(world.job_id)
    assert (job.job_id, job.stages, job.replicas, job.num_seats, job.quorum) == (world.job_id, 2, 2, 3, 3)
    assert job.state == "active"
    assert len(job.spec_digest) == 32
    assert job.budget > 0


def test_seats_come_in_seat_order_with_the_keys_that_sign(world: World) -> None:
    seats = world.roster.seats(world.job_id)
    assert [seat.index for seat in seats] == [0, 1, 2]
    assert [seat.hot_key for seat in seats] == [key.address for key in world.seat_keys]
    assert len({seat.account for seat in seats}) == 3
    assert not {seat.account for seat in seats} & {seat.hot_key for seat in seats}


def test_slots_come_in_slot_order_one_holder_each(world: World) -> None:
    slots = world.roster.slots(world.job_id)
    assert [slot.slot for slot in slots] == [0, 1, 2, 3]
    assert {slot.state for slot in slots} == {SlotState.CLAIMED}
    assert len({slot.hot_key for slot in slots}) == len({slot.account for slot in slots}) == 4
    assert all(int(slot.hot_key, 16) for slot in slots)


def test_reading_twice_reads_the_same(world: World) -> None:
    assert world.roster.slots(world.job_id) == world.roster.slots(world.job_id)
    assert world.roster.seats(world.job_id) == world.roster.seats(world.job_id)


# ---- escrow


def cheque(world: World, step: int, amount: int) -> Cheque:
    amounts = {world.roster.slots(world.job_id)[0].account: amount}
    record = StepRecord(world.job_id, step, 0, pay_tree(world.job_id, amounts, keccak256).root, amount, False, RECORD)
    value = digest(domain(world, "JobMarket"), record)
    return Cheque(record, amounts, {seat: key.sign(value) for seat, key in enumerate(world.seat_keys)})


def test_records_are_posted_in_any_order_once_each_and_within_the_pace_cap(world: World) -> None:
    world.wait(60)
    before = world.escrow.money(world.job_id)
    assert (before.steps_posted, before.closes_at, before.closed) == (0, 0, False)
    for step in (2, 1):
        assert world.escrow.post(cheque(world, step, step * TOKEN)).startswith("0x")
        assert world.escrow.money(world.job_id).steps_posted == 3
    for step, amount, name in ((1, TOKEN, "RecordKnown"), (3, before.allowance + 1, "RateExceeded")):
        with pytest.raises(Rejected) as caught:
            world.escrow.post(cheque(world, step, amount))
        assert caught.value.name == name


# ---- court


def report(world: World, slot: int, commitment: bytes) -> bytes:
    nonce = world.roster.slots(world.job_id)[slot].nonce
    case_id = world.court.case_id(world.job_id, slot, nonce, BAD_COMPUTE, commitment)
    reports = []
    for seat in range(3):
        deadline = world.court.now() + 60
        account = world.roster.seats(world.job_id)[seat].account
        message = ViolationReport(case_id, account, TOKEN, b"\x32" * 32, deadline)
        signature = world.seat_keys[seat].sign(digest(domain(world, "ViolationCourt"), message))
        reports.append(SignedReport(seat=seat, evidence_hash=b"\x32" * 32, deadline=deadline, signature=signature))
    transaction = world.court.report(world.job_id, slot, nonce, BAD_COMPUTE, commitment, TOKEN, reports)
    assert transaction.startswith("0x")
    return case_id


def test_a_case_has_an_id_of_its_own(world: World) -> None:
    base = (world.job_id, 3, 1, BAD_COMPUTE, b"\x31" * 32)
    others = [
        (world.job_id + 1, *base[1:]),
        (world.job_id, 2, *base[2:]),
        (*base[:2], 2, *base[3:]),
        (*base[:3], ViolationKind.EQUIVOCATION, base[4]),
        (*base[:4], b"\x30" * 32),
    ]
    ids = [world.court.case_id(*base), *(world.court.case_id(*other) for other in others)]
    assert len(set(ids)) == 6
    assert all(len(case_id) == 32 for case_id in ids)
    assert world.court.case_id(*base) == ids[0]


def test_time_does_not_run_backwards(world: World) -> None:
    before = world.court.now()
    world.wait(2)
    assert world.court.now() >= before


def test_a_reported_case_ends_executed_after_its_window_and_pays_its_reporters(world: World) -> None:
    case_id = report(world, 3, b"\x31" * 32)
    case = world.court.case(case_id)
    assert (case.case_id, case.slot, case.voted) == (case_id, 3, (0, 1, 2))
    assert case.state in STATES - {"none"}
    for _ in range(10):
        if world.court.case(case_id).state == "executed":
            break
        world.wait(WINDOWS["appeal"])
        try:
            assert world.court.execute(case_id).startswith("0x")
        except SentinelError:
            continue
    assert world.court.case(case_id).state == "executed"
    for seat in range(3):
        assert world.court.settle_bond(case_id, seat).startswith("0x")


@pytest.mark.parametrize(
    ("seat", "said"),  # the tests share a job, and a seat is slashed only once
    [
        (2, lambda job_id, one: StepRecord(job_id, 5, 0, bytes([one]) * 32, one, one == 2, RECORD)),
        (1, lambda job_id, one: RoundMessage(job_id, 5, 4, 3, 7, bytes([one]) * 32)),
    ],
    ids=["records", "round messages"],
)
def test_a_seat_that_signed_twice_under_one_number_is_convicted_at_once(
    world: World, seat: int, said: Callable[[int, int], SeatSigned]
) -> None:
    market = domain(world, "JobMarket")
    first, second = (sign(world.seat_keys[seat], market, said(world.job_id, one)) for one in (1, 2))
    kind, commitment = ViolationKind.VERIFIER_EQUIVOCATION, pair_digest(first.digest, second.digest)
    case_id = world.court.case_id(world.job_id, seat, 0, kind, commitment)
    reporter, deadline = world.roster.seats(world.job_id)[0].account, world.court.now() + 60
    message = ViolationReport(case_id, reporter, 0, commitment, deadline)
    signature = world.seat_keys[0].sign(digest(domain(world, "ViolationCourt"), message))
    report = SignedReport(seat=0, evidence_hash=commitment, deadline=deadline, signature=signature)
    assert world.court.report_seat_equivocation(world.job_id, seat, first, second, report).startswith("0x")
    assert world.court.case(case_id).state == "upheld"
    with pytest.raises(SentinelError):
        world.court.report_seat_equivocation(world.job_id, seat, second, first, report)
    world.court.execute(case_id)
    case = world.court.case(case_id)
    assert (case.state, case.outcome, case.slot) == ("executed", "upheld", seat)
