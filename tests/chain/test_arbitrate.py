"""Arbitrators and the accused at work: real chain, real coordinator, real recomputes, the verbs as people type them."""

from __future__ import annotations

import dataclasses
import json
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from sentinel_market.chain.violation_court import Case
from sentinel_market.court.appeals import Appeals
from sentinel_market.court.arbitrator import Arbitrator
from sentinel_market.court.panel import Committee
from sentinel_market.domain.amounts import show_amount
from sentinel_market.evidence import publish
from sentinel_market.models.base import HubUnreachable
from sentinel_market.wire.http_client import CoordinatorClient
from tests.chain.test_case_verbs import Home
from tests.differential.pay import NO_CAP
from tests.support.localnet import TOKEN, Actor, LocalNet
from tests.support.trial import ACCUSED, Trial, coordinator_of

pytestmark = pytest.mark.chain
MEMBERS = range(900, 903)
ASK, FEE = 20 * TOKEN, 2 * TOKEN
HALF_FEE = 3 * (FEE // 3 // 2)
"""Of one of two members, when three bonds pay the fee."""


@pytest.fixture(scope="module")
def panel_net(net: LocalNet) -> LocalNet:
    """Contracts whose committee can sign here, and windows that a test can live in."""
    network = net.chain.deploy(
        params={
            "objectionWindow": 600,
            "evidenceTail": 600,
            "kappaBps": 100,
            "appeal": 600,
            "arbitration": 600,
            "unbonding": 2000,
        },
        panel=[net.actor(seed).hot_key.address for seed in MEMBERS],
    )
    return LocalNet(net.chain, network, net.node)


@pytest.fixture(scope="module")
def coordinator(panel_net: LocalNet, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CoordinatorClient]:
    with coordinator_of(panel_net, tmp_path_factory.mktemp("coordinator")) as client:
        yield client


@pytest.fixture(scope="module")
def members(panel_net: LocalNet) -> list[Actor]:
    """In the order of the contract."""
    return sorted((panel_net.actor(seed) for seed in MEMBERS), key=lambda one: int(one.hot_key.address, 16))


@pytest.fixture(scope="module")
def trial(panel_net: LocalNet) -> Trial:
    return Trial(panel_net, 500)


@pytest.fixture
def home(
    tmp_path: Path, panel_net: LocalNet, coordinator: CoordinatorClient, trial: Trial, members: list[Actor]
) -> Home:
    network = dataclasses.replace(panel_net.network, coordinator=coordinator.url)
    people = {f"member-{index}": actor for index, actor in enumerate(members)}
    people |= {"accused": trial.accused, "seat": trial.seats[2]}
    return Home(tmp_path / "home", LocalNet(panel_net.chain, network, panel_net.node), people)


def case_of(trial: Trial, case_id: bytes) -> Case:
    return trial.reader.court.case(case_id)


def test_a_framed_worker_appeals_by_itself_and_wins(
    home: Home, trial: Trial, coordinator: CoordinatorClient, members: list[Actor], tmp_path: Path
) -> None:
    evidence, commitment = trial.evidence(tmp_path / "kept" / "one", step=1, wrong=False)
    publish(tmp_path / "kept" / "one", tmp_path / "kept" / "weights", coordinator)
    said: list[str] = []
    won: list[bool] = []
    appeals = Appeals(trial.accused.hot, coordinator, said.append)
    stopping = threading.Event()
    waiting = threading.Thread(
        target=lambda: won.append(appeals.is_acquitted(trial.job_id, trial.slots[ACCUSED], stopping)), daemon=True
    )
    waiting.start()
    case_id = trial.report(evidence, commitment)
    short = f"0x{case_id.hex()[:10]}"
    while case_of(trial, case_id).state != "arbitrating":
        assert waiting.is_alive(), said
        stopping.wait(0.1)
    assert "4.00 tokens (2.00 tokens of it the arbitrators' fee)" in said[0]

    member, told = Arbitrator(members[0].hot, members[0].hot_key, coordinator), list[str]()
    with mock.patch("sentinel_market.court.examine.require_base", side_effect=HubUnreachable("no hub")) as download:
        member.look(told.append)
        member.look(told.append)
    assert download.call_count == 2 and len(told) == 1, "a download that failed is told once, and tried again"

    first = home.json("arbitrate", "member-1", short)
    assert (first["ruling"], first["ruled"]) == ("overturned", None)
    assert any("signature of commitment" in line for line in first["checks"])
    assert "2 members must sign the same ruling; member 1: overturned" in home("case", "rule", "seat", short, code=2)
    assert "the case is ruled overturned" in home("arbitrate", "member-2", short)
    waiting.join(60)
    assert won == [True]
    case = case_of(trial, case_id)
    assert (case.state, case.outcome, case.ruling) == ("executed", "overturned", "overturned")
    assert trial.reader.vault.stake_of(trial.accused.account).credits == 3 * (case.bond // 2)
    assert trial.reader.market.slots(trial.job_id)[ACCUSED].nonce == trial.slots[ACCUSED].nonce
    assert appeals.is_acquitted(trial.job_id, trial.slots[ACCUSED], stopping), "seats that have not heard of it yet"
    assert "fee credited" in home("case", "settle", "seat", short)
    before = trial.reader.token.balance_of(members[1].account)
    assert f"received {show_amount(HALF_FEE)}" in home("pay", "claim", "member-1")
    assert trial.reader.token.balance_of(members[1].account) - before == HALF_FEE


def test_whom_the_evidence_convicts_does_not_appeal_and_the_panel_says_the_same(
    home: Home, trial: Trial, coordinator: CoordinatorClient, members: list[Actor], tmp_path: Path
) -> None:
    evidence, commitment = trial.evidence(tmp_path / "kept" / "one", step=2, wrong=True)
    case_id = trial.report(evidence, commitment)
    short = f"0x{case_id.hex()[:10]}"
    assert "only one that was appealed" in home("arbitrate", "member-0", short, code=2)
    home("case", "appeal", "accused", short)

    # Nobody serves the evidence yet: a member can be handed it, and believes nothing but its hash.
    assert "the reporters have" in home("arbitrate", "member-0", short, code=1)
    out = tmp_path / "zero.json"
    told = home.json("arbitrate", "member-0", short, "--evidence", tmp_path / "kept" / "one", "--out", out)
    assert told["ruling"] == "upheld"
    assert json.loads(out.read_text()) == told["verdict"]
    assert "is no arbitrator of this case" in home("arbitrate", "seat", short, code=2)

    publish(tmp_path / "kept" / "one", tmp_path / "kept" / "weights", coordinator)
    said: list[str] = []
    assert Appeals(trial.accused.hot, coordinator, said.append)._answer(case_of(trial, case_id)) == ""
    assert "convicts, too" in said[0]

    # The second verdict goes from hand to hand.
    committee = Committee.of(members[1].hot, case_id)
    transcript, deadline = b"what member 1 saw", case_of(trial, case_id).arbitrate_until
    signed = committee.sign(members[1].hot_key, "upheld", transcript, deadline)
    other = tmp_path / "one.json"
    other.write_text(signed.model_dump_json())
    stolen = tmp_path / "stolen.json"
    stolen.write_text(signed.model_copy(update={"member": 2}).model_dump_json())
    assert "is no verdict on this case" in home("case", "rule", "seat", short, out, stolen, code=2)
    assert "ruled upheld" in home("case", "rule", "seat", short, out, other)
    home("case", "execute", "seat", short)
    home("case", "settle", "seat", short)
    case = case_of(trial, case_id)
    assert (case.outcome, case.slashed) == ("upheld", ASK)
    assert trial.reader.vault.is_banned(trial.accused.account)


def test_a_member_on_watch_ends_what_is_never_served(
    panel_net: LocalNet, coordinator: CoordinatorClient, members: list[Actor], tmp_path: Path
) -> None:
    trial = Trial(panel_net, 600)
    evidence, commitment = trial.evidence(tmp_path / "kept" / "one", step=3, wrong=True)
    case_id = trial.report(evidence, commitment)
    trial.accused.hot.court.appeal(case_id)
    said: list[str] = []
    fees = [trial.reader.vault.stake_of(one.hot_key.address).credits for one in members[:2]]
    watches = [Arbitrator(one.hot, one.hot_key, coordinator) for one in members[:2]]
    for one in watches:
        one.look(said.append)
    assert case_of(trial, case_id).state == "arbitrating"
    assert any("more for that" in line for line in said)
    panel_net.chain.warp(160)
    while sum(f"{case_id.hex()[:12]} is over" in line for line in said) < 2:
        for one in watches:
            one.look(said.append)
        time.sleep(0.2)
    case = case_of(trial, case_id)
    assert (case.state, case.outcome, case.ruling) == ("executed", "overturned", "unserved")
    assert not trial.reader.vault.is_banned(trial.accused.account)
    after = [trial.reader.vault.stake_of(one.hot_key.address).credits for one in members[:2]]
    assert [one - had for one, had in zip(after, fees, strict=True)] == [HALF_FEE] * 2
    assert not case.unsettled


def test_a_worker_appeals_a_report_that_no_seat_told_it_of(
    panel_net: LocalNet, coordinator: CoordinatorClient, tmp_path: Path
) -> None:
    """The report caps no pay, so the escrow shows nothing of it."""
    trial = Trial(panel_net, 5500)
    evidence, commitment = trial.evidence(tmp_path / "one", step=1, wrong=False)
    publish(tmp_path / "one", tmp_path / "weights", coordinator)
    case_id = trial.report(evidence, commitment, keep=NO_CAP)
    Appeals(trial.accused.hot, coordinator, print).look_at_slot(trial.job_id, trial.slots[ACCUSED])
    assert case_of(trial, case_id).state == "arbitrating"
