"""Watchers and arbitrators on posted step records: real chain, real coordinator."""

from __future__ import annotations

from pathlib import Path

import pytest

from sentinel_market.cashing import store_cheque
from sentinel_market.court.arbitrator import Arbitrator
from sentinel_market.court.record_watch import RecordWatch
from sentinel_market.domain.pay import most_stage_pay
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import PeerGone
from sentinel_market.wire.http_client import CoordinatorClient
from tests.chain.test_arbitrate import coordinator, members, panel_net
from tests.chain.test_arbitrate_seats import trial
from tests.support.localnet import Actor
from tests.support.trial import PRIMARY, QUORUM, SPEC, Trial

pytestmark = pytest.mark.chain
__all__ = ["coordinator", "members", "panel_net", "trial"]
STEP = most_stage_pay(SPEC, 0, 0)
ALL = (0, 1, 2, 3)


def watch(trial: Trial, who: Actor, cheque: Path | None = None) -> str:
    """One look; what it said."""
    said: list[str] = []
    client = who.cold if who is trial.submitter else who.hot
    RecordWatch(client, trial.job_id, SPEC, who.account, said.append, cheque).look()
    return "\n".join(said)


def ruling(trial: Trial, members: list[Actor], coordinator: CoordinatorClient) -> str:
    """Of two members, on the only case."""
    (case,) = trial.reader.court.cases(trial.job_id)
    return [Arbitrator(one.hot, one.hot_key, coordinator).judge(case).ruled for one in members[:2]][-1]


def test_the_seat_that_did_not_sign_complains_and_the_signers_are_slashed(
    trial: Trial, members: list[Actor], coordinator: CoordinatorClient
) -> None:
    friend, honest = trial.workers[0].account, trial.seats[PRIMARY]
    trial.post(trial.cheque(0, {friend: STEP}, ALL))
    assert watch(trial, trial.workers[1]) == ""
    for step in (1, 2):
        trial.post(trial.cheque(step, {friend: 3 * STEP + 1}))
    assert watch(trial, trial.seats[0]) == "", "it signed"
    assert "was refused" in watch(trial, trial.submitter), "it has no stake for the bond, and is told so"
    assert "complained about it" in watch(trial, honest)
    assert "complained" not in watch(trial, trial.workers[1]), "one case holds both records"
    assert ruling(trial, members, coordinator) == "upheld"
    assert "is over: upheld" in watch(trial, honest)
    assert tuple(seat for seat in ALL if trial.reader.vault.is_banned(trial.seats[seat].account)) == QUORUM
    assert trial.reader.vault.stake_of(honest.account).credits > 0
    assert trial.reader.escrow.records(trial.job_id)[-1].state == "void"


def test_a_worker_posts_its_cheque_to_prove_that_its_pay_was_taken(
    trial: Trial, members: list[Actor], coordinator: CoordinatorClient, tmp_path: Path
) -> None:
    victim, path = trial.workers[0], tmp_path / "cheque.json"
    trial.post(trial.cheque(2, {victim.account: 1}))
    store_cheque(path, trial.cheque(1, {victim.account: STEP}, (0, 1, 2)))
    assert watch(trial, victim, path) == "", "seat 3 did not sign this cheque, so a complaint would lose"
    store_cheque(path, trial.cheque(1, {victim.account: STEP}, ALL))
    assert "also signed a record of step 1" in watch(trial, victim, path)
    assert ruling(trial, members, coordinator) == "upheld"


def test_a_complaint_about_a_true_record_is_lost_and_hides_no_false_one(
    trial: Trial, members: list[Actor], coordinator: CoordinatorClient
) -> None:
    friend = trial.workers[0]
    trial.post(trial.cheque(1, {trial.submitter.account: 1}))
    true = trial.post(trial.cheque(0, {friend.account: STEP}, ALL))
    decoy = trial.complain(bytes(32), true.record_id, friend, ViolationKind.FALSE_RECORD)
    assert "complained about it" in watch(trial, trial.workers[1])
    member, case = Arbitrator(members[0].hot, members[0].hot_key, coordinator), trial.reader.court.case(decoy)
    with pytest.raises(PeerGone, match="nothing proves the record false yet"):
        member.judge(case)
    trial.net.chain.warp(160)
    assert member.judge(case).found.ruling == "overturned"
