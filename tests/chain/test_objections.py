"""A false pay root on a real chain: who watches objects by itself, arbitrators rule, nobody is robbed."""

from __future__ import annotations

from pathlib import Path

import pytest

from sentinel_market.chain.committee_arbitrator import MemberVerdict
from sentinel_market.chain.eip712 import digest
from sentinel_market.chain.reverts import RULINGS
from sentinel_market.chain.signing import HotKey
from sentinel_market.domain.messages import ARBITRATION_ROUND, ArbitrationVerdict
from tests.chain.test_arbitration import panel
from tests.chain.test_case_verbs import Home
from tests.chain.test_receipts import Job, make_job, replayed
from tests.support.localnet import TOKEN, LocalNet

pytestmark = pytest.mark.chain
__all__ = ["panel"]
BOND, FEE = 12 * TOKEN, 2 * TOKEN  # the fee, and a tenth of a slot stake of 100


@pytest.fixture(scope="module")
def slow_net(net: LocalNet, panel: list[HotKey]) -> LocalNet:
    """Contracts with windows that a test can live in."""
    windows = {"objectionWindow": 600, "arbitration": 600, "evidenceTail": 10, "unbonding": 1200}
    network = net.chain.deploy(params=windows, panel=[key.address for key in panel])
    return LocalNet(net.chain, network, net.node)


def rule(job: Job, panel: list[HotKey], ruling: str) -> bytes:
    objection = job.submitter.cold.roots.objection(job.job_id, 1)
    assert objection is not None and objection.state == "arbitrating"
    verdicts = []
    for member in (0, 2):
        deadline = job.submitter.cold.now() + 60
        message = ArbitrationVerdict(objection.case_id, ARBITRATION_ROUND, RULINGS.index(ruling), bytes(32), deadline)
        signature = panel[member].sign(digest(job.net.network.domain("ViolationCourt"), message))
        verdicts.append(MemberVerdict(member=member, transcript_hash=bytes(32), deadline=deadline, signature=signature))
    job.submitter.hot.arbitrator.submit_ruling(objection.case_id, RULINGS.index(ruling), verdicts)
    return objection.case_id


def test_a_worker_objects_by_itself_and_the_signers_lose_their_stake(
    slow_net: LocalNet, panel: list[HotKey], tmp_path: Path
) -> None:
    job = make_job(slow_net, tmp_path, 5000)
    slow_net.chain.warp(30)
    stranger = slow_net.actor(5019)
    job.root({job.workers[0].account.lower(): 2 * TOKEN, stranger.account: 40 * TOKEN})
    assert not job.watch(0).look()
    assert len(job.said) == 1 and f"{stranger.account} gets 40 tokens" in job.said[0] and "Objected" in job.said[0]
    job.said.clear()
    assert not job.watch(1).look()
    assert job.said == [], "one objection a root"
    assert job.workers[0].cold.vault.stake_of(job.workers[0].account).locked == 100 * TOKEN + BOND
    rule(job, panel, "upheld")
    money = job.submitter.cold.escrow.money(job.job_id)
    assert (money.paid, money.claimed) == (0, 0)
    home = Home(tmp_path, slow_net, {"worker": job.workers[0]})
    assert "credits of the vault" in home("pay", "claim", "worker", "--job", job.job_id)
    stakes = [job.submitter.cold.vault.stake_of(seat.account) for seat in job.seats]
    assert [(stake.total, stake.banned) for stake in stakes] == [(100 * TOKEN, True)] * 2 + [(600 * TOKEN, False)]
    assert job.submitter.cold.token.balance_of(job.workers[0].account) == 300 * TOKEN, "30 % of two locks of 500"
    ledger = replayed(slow_net)
    assert ledger.problems() == []
    assert ledger.job(job.job_id).promised == 0


def test_an_objection_says_what_it_risks_and_costs_it_when_the_root_is_right(
    slow_net: LocalNet, panel: list[HotKey], tmp_path: Path
) -> None:
    job = make_job(slow_net, tmp_path, 5100)
    slow_net.chain.warp(30)
    job.root({worker.account: 2 * TOKEN for worker in job.workers})
    assert not job.watch(0).look()
    assert job.said == [], "nothing proves it false"
    home = Home(tmp_path, slow_net, {"worker": job.workers[0], "seat": job.seats[2], "signer": job.seats[0]})
    planned = home("pay", "object", "worker", job.job_id, 1, "--dry-run")
    assert "locks 12.00 tokens" in planned and "RootCourt.object" in planned
    assert job.submitter.cold.roots.objection(job.job_id, 1) is None, "nothing was sent"
    assert "did not sign it can" in home("pay", "object", "signer", job.job_id, 1, code=3)
    told = home.json("pay", "object", "seat", job.job_id, 1)
    assert (told["bond"], told["fee"]) == (str(BOND), str(FEE))
    assert "there is an objection" in home("pay", "object", "worker", job.job_id, 1, code=3)
    objection_id = rule(job, panel, "overturned")
    for seat in (0, 1):
        job.submitter.cold.roots.settle_signer(objection_id, seat)
    vault = job.submitter.cold.vault
    assert vault.stake_of(job.seats[2].account).total == 600 * TOKEN - BOND
    assert [vault.stake_of(job.seats[seat].account).credits for seat in (0, 1)] == [(BOND - FEE) // 2] * 2
    assert job.submitter.cold.escrow.active_epoch(job.job_id) == 1, "it pays at once"
