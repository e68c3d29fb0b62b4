"""Ending cases and jobs on a real chain, and the ledger that its events give."""

from __future__ import annotations

from pathlib import Path

import pytest

from sentinel_market.chain.duties import end_case, release_due, settle_job
from sentinel_market.chain.signing import HotKey
from sentinel_market.domain.ledger import Ledger
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import Rejected
from tests.chain.test_arbitration import court_net, panel, rule
from tests.chain.test_case_verbs import Home
from tests.chain.test_money_path import terms
from tests.support.localnet import TOKEN, LocalNet, signed_cheque
from tests.support.trial import PRIMARY, Trial

pytestmark = pytest.mark.chain
__all__ = ["court_net", "panel"]
WORD = b"\x71" * 32


def pay_of(trial: Trial, account: str) -> tuple[int, ...]:
    """Pending, claimable and claimed whole tokens, by a ledger that has no problems."""
    client = trial.reader
    events = client.fetch_events(client.network.deployed_block, client.block_number())
    ledger = Ledger().replay({"name": event.name, "args": event.args} for event in events)
    assert ledger.problems() == []
    row = ledger.row(trial.job_id, account, client.now())
    return tuple(amount // TOKEN for amount in (row.pending, row.claimable, row.claimed))


def test_earlier_cases_end_first_and_a_convicts_surplus_is_refunded_without_a_fee(court_net: LocalNet) -> None:
    trial = Trial(court_net, 8400)
    client, convict = trial.reader, trial.accused.account
    trial.post(trial.cheque(3, {convict: 30 * TOKEN, trial.workers[0].account: 40 * TOKEN}))
    cases = [trial.report(WORD, WORD, keep=10 * TOKEN)]
    with pytest.raises(Rejected, match=f"the earlier report 0x{cases[0].hex()}") as refused:
        trial.report(WORD, bytes(32))
    assert refused.value.later
    cases += [trial.complain(WORD, WORD, seat) for seat in trial.seats[:2]]
    court_net.chain.warp(601)
    assert pay_of(trial, convict) == (20, 10, 0)
    with pytest.raises(Rejected, match=f"the earlier case 0x{cases[1].hex()}"):
        client.court.execute(cases[2])
    assert end_case(client, client.court.case(cases[2]))[1]
    assert [(case.state, case.unsettled) for case in client.court.cases(trial.job_id)] == [("executed", ())] * 3

    client.market.close_job(trial.job_id)
    court_net.chain.warp(5)
    assert settle_job(client, trial.job_id)
    money = client.escrow.money(trial.job_id)
    assert (money.paid, money.fee, money.refund) == (50 * TOKEN, TOKEN, 49 * TOKEN)
    assert pay_of(trial, convict) == (0, 0, 10)


def test_undrawn_pay_survives_a_slashed_quorum_and_its_seats_are_released(
    court_net: LocalNet, panel: list[HotKey]
) -> None:
    trial = Trial(court_net, 8420)
    client, worker = trial.reader, trial.workers[0]
    true = trial.post(trial.cheque(3, {worker.account: 10 * TOKEN, trial.workers[1].account: 5 * TOKEN}))
    court_net.chain.warp(601)
    false = trial.post(trial.cheque(4, {trial.submitter.account: 90 * TOKEN}))
    rule(client, panel, trial.complain(WORD, false.record_id, worker, ViolationKind.FALSE_RECORD), "upheld", (0, 1))
    court_net.chain.warp(601)
    assert pay_of(trial, trial.submitter.account) == (90, 0, 0)
    end_case(client, client.court.cases(trial.job_id)[0])
    assert [record.state for record in client.escrow.records(trial.job_id)] == ["active", "void"]

    court_net.chain.warp(5)
    slashed = trial.seats[0].account
    assert release_due(client, slashed) == [f"seat 0 of job {trial.job_id}"]
    assert release_due(client, slashed) == []
    assert client.vault.stake_of(slashed).free == 50 * TOKEN
    client.escrow.claim(true, worker.account)
    assert pay_of(trial, worker.account) == (0, 0, 10)
    assert pay_of(trial, trial.submitter.account) == (0, 0, 0)


def test_releasing_a_seat_settles_its_bonds_first(court_net: LocalNet, tmp_path: Path) -> None:
    trial = Trial(court_net, 8440)
    client, case_id = trial.reader, trial.report(WORD, WORD, kind=ViolationKind.BAD_AGGREGATE)
    assert client.court.case(case_id).accused == trial.seats[PRIMARY].account
    client.market.close_job(trial.job_id)
    court_net.chain.warp(601)
    client.court.execute(case_id)
    client.market.settle_job(trial.job_id)
    with pytest.raises(Rejected, match="settle them first"):
        client.seats.release(trial.job_id, 0)
    Home(tmp_path, court_net, {"vera": trial.seats[0]})("seat", "release", "vera", trial.job_id)
    assert client.vault.stake_of(trial.seats[0].account).locked == 0


def test_a_seat_closes_a_job_that_stands_still(net: LocalNet, tmp_path: Path) -> None:
    client, seat = net.actor(8460, tokens=50 * TOKEN).cold, net.actor(8461, stake=200 * TOKEN)
    posted = terms(net, client.now(), num_seats=1, quorum=1, budget=50 * TOKEN, planned_seconds=10_000)
    _, job_id = client.market.post_job(posted)
    assert job_id is not None
    net.seat(job_id, seat)
    net.actor(8462, stake=60 * TOKEN).hot.market.claim_slot(job_id, 0)
    home, command = Home(tmp_path, net, {"vera": seat}), ("job", "close", "vera", job_id)
    assert "possible from" in home(*command, code=3)
    net.chain.warp(600)
    assert home.json(*command)["closes_at"] == client.market.closes_at(job_id)
    assert "already" in home(*command, code=3)
    assert "a verifier requests it" in home("job", "show", job_id)

    client.escrow.post(signed_cheque(net.network, job_id, 0, {seat.account: 1}, {0: seat}))
    net.wait("standstill")
    settle_job(client, job_id)
    assert client.market.job(job_id).state == "active"
    home(*command)
    net.wait("standstill")
    settle_job(client, job_id)
    assert client.market.job(job_id).state == "closing"
