"""Appeals, complaints and rulings on a real chain, through the Python classes."""

from __future__ import annotations

import pytest

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.committee_arbitrator import MemberVerdict
from sentinel_market.chain.eip712 import digest
from sentinel_market.chain.job_ports import ChainRoster
from sentinel_market.chain.reverts import RULINGS
from sentinel_market.chain.signing import HotKey
from sentinel_market.domain.messages import ARBITRATION_ROUND, ArbitrationVerdict
from sentinel_market.errors import Rejected
from tests.chain.test_money_path import BAD_COMPUTE, terms
from tests.support.localnet import TOKEN, Actor, LocalNet, signed_votes

pytestmark = pytest.mark.chain
ASK, BOND, FEE = 20 * TOKEN, 10 * TOKEN, 2 * TOKEN  # of a slot lock of 40; each of two reporters; one dispute


@pytest.fixture(scope="module")
def panel() -> list[HotKey]:
    keys = [HotKey(bytes([7] * 31 + [index])) for index in range(1, 4)]
    return sorted(keys, key=lambda key: int(key.address, 16))


@pytest.fixture(scope="module")
def court_net(net: LocalNet, panel: list[HotKey]) -> LocalNet:
    """The same chain, with contracts whose committee can sign here, and windows that a test can live in."""
    network = net.chain.deploy(
        params={"objectionWindow": 600, "appeal": 600, "arbitration": 600, "unbonding": 2000},
        panel=[key.address for key in reversed(panel)],
    )
    return LocalNet(net.chain, network, net.node)


def rule(client: ChainClient, panel: list[HotKey], case_id: bytes, ruling: str, members: tuple[int, ...]) -> None:
    number = RULINGS.index(ruling)
    verdicts = []
    for member in members:
        deadline = client.now() + 60
        message = ArbitrationVerdict(case_id, ARBITRATION_ROUND, number, b"\x44" * 32, deadline)
        signature = panel[member].sign(digest(client.network.domain("ViolationCourt"), message))
        verdicts.append(
            MemberVerdict(member=member, transcript_hash=b"\x44" * 32, deadline=deadline, signature=signature)
        )
    client.arbitrator.submit_ruling(case_id, number, verdicts)


class Job:
    """A job with two seats and two workers."""

    def __init__(self, net: LocalNet, seed: int) -> None:
        self.net = net
        submitter = net.actor(seed, tokens=200 * TOKEN)
        self.workers = [net.actor(seed + 1 + index, stake=60 * TOKEN) for index in range(2)]
        self.seats = [net.actor(seed + 11 + index, stake=150 * TOKEN) for index in range(2)]
        self.submitter, self.reader = submitter, submitter.cold
        posted = terms(net, submitter.cold.now(), num_seats=2, quorum=2, budget=100 * TOKEN)
        _, job_id = submitter.cold.market.post_job(posted, "http://specs.test/1")
        assert job_id is not None
        self.job_id = job_id
        net.seat(job_id, *self.seats)
        self.held = [ChainRoster(actor.hot).claim_slot(job_id) for actor in self.workers]

    def report(self, worker: int, seats: tuple[int, ...], commitment: bytes) -> bytes:
        court, slot = ChainRoster(self.seats[0].hot), self.held[worker]
        case_id = court.case_id(self.job_id, slot.slot, slot.nonce, BAD_COMPUTE, commitment)
        reports = signed_votes(case_id, 0, commitment, {seat: self.seats[seat] for seat in seats})
        court.report(self.job_id, slot.slot, slot.nonce, BAD_COMPUTE, commitment, 0, reports)
        return case_id

    def credits(self, actor: Actor) -> int:
        return self.reader.vault.stake_of(actor.account).credits


@pytest.fixture(scope="module")
def job(court_net: LocalNet) -> Job:
    return Job(court_net, 300)


def test_the_deployment_names_its_committee(court_net: LocalNet, panel: list[HotKey], job: Job) -> None:
    members, threshold = job.reader.arbitrator.members()
    assert (members, threshold) == (tuple(key.address for key in panel), 2)
    params = job.reader.params.get()
    assert params.arbitrator == court_net.network.contracts["CommitteeArbitrator"]
    assert (params.arbitration_fee, params.appeal_share_bps) == (FEE, 1000)


def test_an_overturned_case_compensates_the_accused(panel: list[HotKey], job: Job) -> None:
    worker, court = job.workers[0], job.reader.court
    case_id = job.report(0, (0, 1), b"\x51" * 32)
    assert court.quote_appeal(job.job_id, BAD_COMPUTE) == (FEE + ASK // 10, FEE)
    worker.cold.court.appeal(case_id)
    case = court.case(case_id)
    assert (case.state, case.outcome, case.ruling) == ("arbitrating", "none", "none")
    assert case.deadline == case.arbitrate_until > job.reader.now()
    assert job.reader.arbitrator.is_party(case_id, worker.account)
    with pytest.raises(Rejected, match="are not enough, 2 are needed"):
        rule(job.reader, panel, case_id, "overturned", (1,))
    rule(job.reader, panel, case_id, "overturned", (2, 0))
    dispute = job.reader.arbitrator.dispute(case_id)
    assert (dispute.set_version, dispute.signed, dispute.ruling) == (1, (0, 2), "overturned")
    assert court.case(case_id).state == "overturned"
    job.submitter.hot.court.execute(case_id)
    case = court.case(case_id)
    assert (case.state, case.outcome, case.ruling, case.slashed) == ("executed", "overturned", "overturned", 0)
    for seat in (0, 1):
        job.submitter.hot.court.settle_bond(case_id, seat)
    job.submitter.hot.arbitrator.settle_fee(case_id, 0)
    with pytest.raises(Rejected, match="nothing"):
        job.submitter.hot.arbitrator.settle_fee(case_id, 0)
    assert job.credits(worker) == BOND  # half of two bonds
    assert job.reader.vault.stake_of(panel[0].address).credits == FEE // 2
    assert job.reader.vault.stake_of(worker.account).total == 60 * TOKEN
    assert job.reader.vault.stake_of(job.seats[0].account).total == 150 * TOKEN - BOND


def test_a_complaint_that_nobody_answers_costs_nothing(court_net: LocalNet, job: Job) -> None:
    court, party = job.reader.court, job.seats[1]
    accusation = (job.job_id, job.held[1].slot, 0, BAD_COMPUTE, b"\x52" * 32)
    before = job.reader.vault.stake_of(party.account)
    with pytest.raises(Rejected, match=r"1 vote\(s\) count and 2 are needed.*case complain"):
        job.report(1, (1,), accusation[-1])
    with pytest.raises(Rejected, match="cannot file this complaint"):
        job.workers[1].hot.court.complain(*accusation, bytes(32))
    assert court.quote_complaint(job.job_id, BAD_COMPUTE) == (ASK + FEE, FEE)
    case_id = ChainRoster(party.hot).complain(*accusation, bytes(32))
    assert ChainRoster(party.cold).complain(*accusation, bytes(32)) == case_id != court.case_id(*accusation)
    assert court.case(case_id).is_complaint
    with pytest.raises(Rejected, match="is arbitrating"):
        court.execute(case_id)
    court_net.chain.warp(601)
    court.execute(case_id)
    assert court.case(case_id).outcome == "inconclusive"
    assert job.reader.vault.stake_of(party.account) == before
    assert job.reader.vault.stake_of(job.workers[1].account).total == 60 * TOKEN
