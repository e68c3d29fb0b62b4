"""A conviction comes to court whichever seat is silent, changes what it passes on, or withholds its vote."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import count
from pathlib import Path

import pytest

from lab.liars.framing_seat import false_offence
from sentinel_market.agreement.entries import convictions_in
from sentinel_market.evidence import fetch
from sentinel_market.wire import relay_pb2 as pb
from tests.verifier.rig import OneSeat
from tests.verifier.table import LAST, Material, Table
from verifier.agreement.round_state import RoundState
from verifier.cases import case_progress, prosecution
from verifier.cases.cosigner import BAD_COMPUTE

SEATS = range(4)


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prosecution, "TURN_SECONDS", 0.2)
    monkeypatch.setattr(prosecution, "QUORUM_SECONDS", 0.0)
    for module in (prosecution, case_progress):
        monkeypatch.setattr(module, "POLL_SECONDS", 0.01)


@pytest.fixture
def certificate(table: Table, frames: Material) -> pb.Quarantine:
    """Seat 0 accused, and all signed."""
    found = asyncio.run(table.seats[0].accusations.convict(frames.offence))
    assert found is not None and len(found.signatures) == 4
    return found


def to_court(table: Table, certificate: pb.Quarantine, seats: Iterable[int]) -> list[tuple[str, str]]:
    """These seats have it in their record of step 0. Returns how the cases stand."""

    async def story() -> None:
        dockets = [table.seats[index].accusations for index in seats]
        for accusations in dockets:
            accusations.prosecute([certificate])
        for accusations in dockets:
            await accusations.cases_ended()

    asyncio.run(story())
    return [(case.state, case.outcome) for case in table.mesh.court.cases.values()]


@pytest.mark.parametrize("silent", SEATS)
def test_any_signer_brings_the_case_where_another_is_silent(
    table: Table, certificate: pb.Quarantine, silent: int
) -> None:
    others = [index for index in SEATS if index != silent]
    assert to_court(table, certificate, others) == [("executed", "upheld")]
    assert table.mesh.court.reports == [(LAST, 4)], "one report, with all votes"
    to_court(table, certificate, [silent])
    assert table.mesh.court.reports == [(LAST, 4)], "who comes late finds the case"


def test_a_name_that_nobody_signed_keeps_no_convict_out_of_court(table: Table, certificate: pb.Quarantine) -> None:
    """Certificates had a field 10 once: who is to bring the case."""
    stranger = b"0x" + b"44" * 20
    changed = certificate.SerializeToString() + bytes([10 << 3 | 2, len(stranger)]) + stranger
    assert to_court(table, pb.Quarantine.FromString(changed), SEATS) == [("executed", "upheld")]


def test_expired_votes_are_given_anew(table: Table, certificate: pb.Quarantine) -> None:
    table.mesh.court.now = count(certificate.deadline).__next__  # type: ignore[method-assign]
    table.away = {3}
    assert to_court(table, certificate, [1]) == [("executed", "upheld")]
    assert table.mesh.court.reports == [(LAST, 3)]


def test_seats_that_were_started_again_give_their_expired_votes_anew(
    tmp_path: Path, certificate: pb.Quarantine
) -> None:
    restarted = Table(tmp_path / "restarted")
    restarted.mesh.court.now = count(certificate.deadline).__next__  # type: ignore[method-assign]
    assert to_court(restarted, certificate, SEATS) == [("executed", "upheld")]


def test_a_signer_complains_where_too_few_votes_are_left(table: Table, certificate: pb.Quarantine) -> None:
    table.mesh.court.now = count(certificate.deadline).__next__  # type: ignore[method-assign]
    table.away = {0, 3}
    assert to_court(table, certificate, [1]) == [("executed", "upheld")]
    assert (table.mesh.court.reports, table.mesh.court.complaints) == ([], [(BAD_COMPUTE, LAST)])


@pytest.mark.parametrize("wrong", [True, False])
def test_an_accuser_without_a_quorum_complains_if_its_own_replay_convicts(
    table: Table, frames: Material, wrong: bool
) -> None:
    table.away, seat = {2, 3}, table.seats[0]

    async def story() -> None:
        seat.accusations.on_offence(frames.offence if wrong else false_offence(frames.right[1], seat.context.tolerance))
        await seat.accusations.settled()
        await seat.accusations.cases_ended()

    asyncio.run(story())
    assert table.mesh.court.complaints == [(BAD_COMPUTE, LAST)] * wrong


def test_a_cosigner_serves_the_evidence_of_a_vote_that_it_never_hears_of_again(table: Table, frames: Material) -> None:
    """Else the accuser files the votes later, serves nothing, and its friend wins their bonds."""
    accuse, seat = table.accusation(frames.offence), table.seats[1]

    async def story() -> None:
        await seat.cosigner.cosign(table.accounts[0], accuse)
        await seat.prosecution._uploads.ended()

    asyncio.run(story())
    fetch(accuse.evidence_hash, table.mesh.blobs, table.home / "served")


def test_a_certificate_goes_into_each_round_until_the_log_has_it(table: Table, certificate: pb.Quarantine) -> None:
    accusations, later = table.seats[1].accusations, RoundState(2)
    accusations.take(certificate)
    accusations.begin(before := RoundState(1))
    assert before.quarantined_slots == {LAST}
    to_court(table, certificate, [1])
    accusations.begin(later)
    assert not later.quarantines and not later.quarantined_slots


@pytest.mark.parametrize(
    ("outcome", "heard"), [("upheld", "executed"), ("overturned", "overturned"), ("inconclusive", "inconclusive")]
)
def test_only_an_upheld_case_is_told_as_executed(
    table: Table, certificate: pb.Quarantine, outcome: str, heard: str
) -> None:
    """Who hears "executed" counts a ban."""
    table.mesh.court.outcome = outcome
    assert to_court(table, certificate, [1]) == [("executed", outcome)]
    assert [one["kind"] for one in table.mesh.events[1].verdicts] == ["reported", heard, "bond settled"]


def test_a_seat_that_passes_a_certificate_on_with_fewer_signatures_takes_none_away(certificate: pb.Quarantine) -> None:
    cut, other = pb.Quarantine(), pb.Quarantine()
    cut.CopyFrom(certificate)
    del cut.signatures[0]
    other.CopyFrom(certificate)
    other.commitment_hash = b"\xff" * 32
    for told in ([cut, certificate, other], [other, certificate, cut]):
        (chosen,) = convictions_in((pb.Done(quarantines=[one]) for one in told), ())
        assert chosen.commitment_hash == certificate.commitment_hash
        assert {one.verifier for one in chosen.signatures} == {one.verifier for one in certificate.signatures}
    assert len(cut.signatures) == 3, "what was heard stays as it is"


def test_a_seat_whose_run_was_ended_by_another_one_stays_for_the_cases_of_its_convicts(tmp_path: Path) -> None:
    """The first seat in turn may be the one that is gone."""
    ended: list[bool] = []

    async def case() -> None:
        await asyncio.sleep(0.3)
        ended.append(True)

    async def story() -> None:
        async with OneSeat(tmp_path) as one:
            one.seat.accusations.pursue(case())
            await one.seat.stop("stopped", "seat 2 is gone", end_cases=True)

    asyncio.run(story())
    assert ended


def test_an_old_certificate_does_not_hide_a_new_one_against_the_same_worker() -> None:
    """The worker was acquitted of the old one, and a liar tells it again."""
    old, new = (pb.Quarantine(commitment_hash=bytes([one]) * 32) for one in (1, 2))
    for one in (old, new):
        one.signatures.add()
    assert convictions_in([pb.Done(quarantines=[old]), pb.Done(quarantines=[new])], {old.commitment_hash}) == [new]
