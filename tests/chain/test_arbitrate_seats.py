"""Arbitrators and verifiers that are accused: real chain, real coordinator, the update made again."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from sentinel_market.court.appeals import Appeals
from sentinel_market.court.arbitrator import Arbitrator
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.evidence import publish
from sentinel_market.wire.http_client import CoordinatorClient
from tests.chain.test_arbitrate import coordinator, members, panel_net
from tests.chain.test_case_verbs import Home
from tests.support.localnet import TOKEN, Actor, LocalNet
from tests.support.trial import PRIMARY, Trial

pytestmark = pytest.mark.chain
__all__ = ["coordinator", "members", "panel_net"]
BAD_AGGREGATE = ViolationKind.BAD_AGGREGATE


@pytest.fixture
def trial(panel_net: LocalNet, request: pytest.FixtureRequest) -> Trial:
    return Trial(panel_net, 10_000 + 30 * sum(request.node.name.encode()))


@pytest.fixture
def home(
    tmp_path: Path, panel_net: LocalNet, coordinator: CoordinatorClient, trial: Trial, members: list[Actor]
) -> Home:
    network = dataclasses.replace(panel_net.network, coordinator=coordinator.url)
    people = {f"member-{index}": actor for index, actor in enumerate(members)}
    people |= {f"seat-{index}": actor for index, actor in enumerate(trial.seats)}
    return Home(tmp_path / "home", LocalNet(panel_net.chain, network, panel_net.node), people)


def test_a_primary_that_swapped_its_update_is_upheld(
    home: Home, trial: Trial, coordinator: CoordinatorClient, tmp_path: Path
) -> None:
    evidence, commitment = trial.update(tmp_path / "kept" / "one", step=1, wrong=True)
    case_id = trial.report(evidence, commitment, kind=BAD_AGGREGATE)
    short = f"0x{case_id.hex()[:10]}"
    home("case", "appeal", "seat-1", short)
    publish(tmp_path / "kept" / "one", tmp_path / "kept" / "weights", coordinator)
    first = home.json("arbitrate", "member-0", short)
    assert first["ruling"] == "upheld" and "disagree" in first["reason"]
    assert any("signature of the keeper" in line for line in first["checks"])
    assert "the case is ruled upheld" in home("arbitrate", "member-2", short)
    home("case", "execute", "seat-0", short)
    home("case", "settle", "seat-0", short)
    case = trial.reader.court.case(case_id)
    assert (case.outcome, case.slashed) == ("upheld", 25 * TOKEN)
    seats = trial.reader.seats.of_job(trial.job_id)
    assert [seat.state for seat in seats] == ["seated", "terminated", "seated", "seated"]


def test_an_honest_primary_accused_by_a_lone_liar_is_acquitted(
    home: Home, trial: Trial, coordinator: CoordinatorClient, tmp_path: Path
) -> None:
    """The liar has the update itself for evidence: anything that is not signed by the primary proves less."""
    evidence, commitment = trial.update(tmp_path / "kept" / "one", step=1, wrong=False)
    publish(tmp_path / "kept" / "one", tmp_path / "kept" / "weights", coordinator)
    case_id = trial.complain(evidence, commitment, trial.seats[0], BAD_AGGREGATE)
    short = f"0x{case_id.hex()[:10]}"
    before = [trial.reader.vault.stake_of(seat.account).total for seat in trial.seats]
    assert home.json("arbitrate", "member-1", short)["ruling"] == "overturned"
    assert "the case is ruled overturned" in home("arbitrate", "member-2", short)
    home("case", "execute", "seat-2", short)
    home("case", "settle", "seat-2", short)
    after = [trial.reader.vault.stake_of(seat.account).total for seat in trial.seats]
    assert after[0] < before[0] and after[1:] == before[1:], "who accused pays"
    assert trial.reader.vault.stake_of(trial.seats[PRIMARY].account).credits > 0
    assert trial.reader.seats.of_job(trial.job_id)[PRIMARY].state == "seated"


def test_a_framed_verifier_appeals_by_itself_and_a_guilty_one_does_not(
    home: Home, trial: Trial, coordinator: CoordinatorClient, tmp_path: Path
) -> None:
    accused, said = trial.seats[PRIMARY], list[str]()
    appeals = Appeals(accused.hot, coordinator, said.append)
    assert appeals.look(accused.account) == (0, 0)
    evidence, commitment = trial.update(tmp_path / "kept" / "one", step=1, wrong=False)
    case_id = trial.report(evidence, commitment, kind=BAD_AGGREGATE)
    assert appeals.look(accused.account) == (1, 1)
    assert trial.reader.court.case(case_id).state == "appealable", "the evidence may still be served"
    assert "bad-aggregate as seat 1" in home("verifier", "status", "seat-1")
    publish(tmp_path / "kept" / "one", tmp_path / "kept" / "weights", coordinator)
    assert appeals.look(accused.account) == (1, 1)
    assert "appealing, since" in said[-1] and "4.50 tokens (2.00 tokens of it the arbitrators' fee)" in said[-1]
    short = f"0x{case_id.hex()[:10]}"
    for member in ("member-0", "member-1"):
        home("arbitrate", member, short)
    assert appeals.look(accused.account) == (1, 0), "it ends the case itself"
    case = trial.reader.court.case(case_id)
    assert (case.state, case.outcome, case.ruling) == ("executed", "overturned", "overturned")
    stake = trial.reader.vault.stake_of(accused.account)
    assert (stake.total, stake.banned) == (100 * TOKEN, False) and stake.credits > 0
    assert trial.reader.seats.of_job(trial.job_id)[PRIMARY].state == "seated"

    evidence, commitment = trial.update(tmp_path / "kept" / "two", step=2, wrong=True)
    publish(tmp_path / "kept" / "two", tmp_path / "kept" / "weights", coordinator)
    case_id = trial.report(evidence, commitment, kind=BAD_AGGREGATE)
    assert appeals.look(accused.account) == (2, 0)
    assert "convicts, too" in said[-1]
    told = home.json("verifier", "status", "seat-1")
    assert [(one["job_id"], one["seat"], one["locked"]) for one in told["seats"]] == [
        (trial.job_id, PRIMARY, str(trial.reader.seats.seat_lock(trial.job_id)))
    ]
    assert [one["state"] for one in told["cases"]] == ["executed", "appealable"]


def test_the_evidence_of_a_late_vote_convicts_where_a_quorum_named_a_useless_bundle(
    trial: Trial, coordinator: CoordinatorClient, members: list[Actor], tmp_path: Path
) -> None:
    evidence, commitment = trial.evidence(tmp_path / "kept" / "one", step=1, wrong=True)
    case_id = trial.report(bytes.fromhex(coordinator.put(b"no bundle")), commitment)
    trial.accused.hot.court.appeal(case_id)
    member, said = Arbitrator(members[0].hot, members[0].hot_key, coordinator), list[str]()

    def look() -> str:
        member.look(said.append)
        return [line for line in said if case_id.hex()[:12] in line][-1]

    assert "signed overturned" in look()
    trial.report(evidence, commitment, (1,))
    assert "is not served" in look()
    publish(tmp_path / "kept" / "one", tmp_path / "kept" / "weights", coordinator)
    assert "signed upheld" in look()


def test_the_complaint_of_another_worker_is_upheld(
    home: Home, trial: Trial, coordinator: CoordinatorClient, tmp_path: Path
) -> None:
    evidence, commitment = trial.evidence(tmp_path / "kept" / "one", step=1, wrong=True)
    publish(tmp_path / "kept" / "one", tmp_path / "kept" / "weights", coordinator)
    party = trial.workers[0].cold
    trial.net.chain.give(trial.net.network, gas=[], tokens={trial.workers[0].account: 10 * TOKEN})
    party.vault.deposit(10 * TOKEN)
    party.vault.set_limits(70 * TOKEN, 70 * TOKEN)
    short = f"0x{trial.complain(evidence, commitment, trial.workers[0]).hex()[:10]}"
    home("arbitrate", "member-0", short)
    assert "the case is ruled upheld" in home("arbitrate", "member-1", short)


def test_nobody_answers_for_what_another_signed(
    home: Home, trial: Trial, coordinator: CoordinatorClient, tmp_path: Path
) -> None:
    """A quorum has a true offence in hand, and names somebody else for it."""
    evidence, commitment = trial.evidence(tmp_path / "kept" / "one", step=1, wrong=True)
    publish(tmp_path / "kept" / "one", tmp_path / "kept" / "weights", coordinator)
    case_id = trial.report(evidence, commitment, slot=2)
    short = f"0x{case_id.hex()[:10]}"
    home("case", "appeal", "seat-2", short)
    judged = home.json("arbitrate", "member-0", short)
    assert judged["ruling"] == "overturned" and "who is not accused" in judged["reason"]
