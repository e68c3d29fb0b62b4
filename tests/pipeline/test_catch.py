"""Hostile workers in the mesh: caught, convicted by recompute and quorum, and the run goes on."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from sentinel_market.check import audit
from sentinel_market.check.confirm import Event
from sentinel_market.domain.pay import work_pay
from sentinel_market.evidence import read_bundle, replay_bundle
from sentinel_market.wire.records import body_of
from tests.support.mesh import JOB_ID, Mesh, job_toml


def quarantined(mesh: Mesh) -> dict[int, int]:
    """slot -> step of its quarantine, as every seat has it."""
    views = [{slot: q.step for (slot, _), q in seat.accusations.quarantined.items()} for seat in mesh.seats]
    assert all(view == views[0] for view in views), f"the seats disagree: {views}"
    return views[0]


@pytest.mark.parametrize(
    ("attacks"),
    [
        {4: ("sign_flip", 0), 8: ("noise:direction=backward", 12), 0: ("identity", 16)},
        pytest.param(
            {1: ("sign_flip", 15), 9: ("noise:direction=backward", 0), 7: ("identity", 8)}, marks=pytest.mark.soak
        ),
    ],
)
def test_the_three_attacks_are_caught_within_three_steps(tmp_path: Path, attacks: dict[int, tuple[str, int]]) -> None:
    mesh = Mesh(job_toml(steps=20, dim=64, seq_len=64), tmp_path, attacks)
    asyncio.run(mesh.train())
    found = quarantined(mesh)
    assert set(found) == set(attacks)
    for slot, (_, onset) in attacks.items():
        assert onset <= found[slot] <= onset + 3
    assert len(mesh.events[0].losses) == 20, "the run went on to its end"
    assert sorted(slot for slot, _ in mesh.court.reports) == sorted(attacks), "one report a worker"
    assert all(count >= mesh.spec.seats.quorum for _, count in mesh.court.reports)
    amounts = mesh.escrow.posted[-1].amounts
    said = {v["slot"]: str(v["reason"]) for one in mesh.events for v in one.verdicts if v["kind"] == "quarantined"}
    words = {"sign_flip": "sign flipped", "identity": "input unchanged", "noise:direction=backward": "a gradient"}
    for slot, (attack, _) in attacks.items():
        assert words[attack] in said[slot] and said[slot].endswith("verifiers recomputed the result.")
        # Two drivers can convict it at once. It hears of the first frame, and the record may name the other.
        assert re.sub(r"\d+%", "", said[slot]) in re.sub(r"\d+%", "", mesh.worker_errors[slot])
        assert "quarantined" in mesh.worker_errors[slot], "the worker is told why it is turned away"
        account = mesh.roster.slots(JOB_ID)[slot].account
        earned = [work_pay(mesh.spec, body_of(record).work)[account] for record in mesh.records()]
        assert amounts.get(account, 0) == sum(earned[: found[slot] + 1]), "it earns no more"
        assert sum(earned[: attacks[slot][1]]) <= mesh.court.keeps[slot] <= sum(earned[: found[slot]])


def test_an_audit_convicts_what_the_screen_cannot_see_and_the_bundle_replays(tmp_path: Path) -> None:
    """Noise of a thousandth of the activation crosses no fence; an audit of every frame finds it."""
    mesh = Mesh(
        job_toml(steps=4, audit_ppm=1_000_000, warmup_audit_ppm=1_000_000), tmp_path, {5: ("noise:strength=0.004", 1)}
    )
    asyncio.run(mesh.train())
    assert set(quarantined(mesh)) == {5}
    bundles = [p.parent for p in tmp_path.glob("seat-*/evidence/*/manifest.json")]
    assert bundles, "no evidence was written"
    told = [v for events in mesh.events for v in events.verdicts if v["kind"] == "confirmed"]
    began = set[Event]()
    for bundle in bundles:
        result = replay_bundle(bundle)
        assert result.verdict.kind.value.upper() == "VIOLATION" and result.as_stated
        assert all(check.ok for check in result.checks), result.lines()
        read = read_bundle(bundle)
        history = [one.event for one in read.history]
        names = {check.name for check in result.checks}
        began.add(history[0])
        replayed = history[-1] is Event.REPLAY_REFUTED
        if replayed:  # the cheat was asked to replay somebody else's frame
            assert not {"screening", "replay 0"} & names
        else:
            assert Event.RECOMPUTE_DISAGREES in history
            # A forward that is done again, since its graph was elsewhere, is held against the first one, not screened.
            repeated = "repeated forward" in read.history[0].note
            assert ("screening" in names) != repeated, "with the baseline before the frame"
            assert (Event.REPLAY_UPHELD in history) == ("replay 0" in names)
        verdicts = {v["verdict"] for v in told if v["history"] == [one.to_json() for one in read.history]}
        assert verdicts == {"ACCEPT" if replayed else "VIOLATION"}, "of the frame that was looked at"
    # An honest frame can be a suspect by chance, and the cheat be asked to replay it; or a repeated forward is.
    assert began <= {Event.AUDIT, Event.SUSPECT}
    assert "ACCEPT" in {v["verdict"] for v in told}, "what an audit cleared is told as well"


@pytest.mark.parametrize(
    ("slot", "attack"),
    [pytest.param(1, "noise:strength=0.004", marks=pytest.mark.soak), (10, "noise:strength=0.004,direction=backward")],
)
def test_a_spot_check_convicts_at_both_ends_and_the_bundle_replays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slot: int, attack: str
) -> None:
    """The same noise in what all others build on, and nothing is audited whole."""
    monkeypatch.setattr(audit, "is_audited", lambda *_: False)
    toml = job_toml(steps=4, audit_ppm=1_000_000, warmup_audit_ppm=1_000_000)
    mesh = Mesh(toml, tmp_path, {slot: (attack, 1)})
    asyncio.run(mesh.train())
    assert set(quarantined(mesh)) == {slot}
    ways = set[tuple[Event, ...]]()
    for manifest in tmp_path.glob("seat-*/evidence/*/manifest.json"):
        result = replay_bundle(manifest.parent)
        assert result.verdict.kind.value.upper() == "VIOLATION" and result.as_stated
        assert all(check.ok for check in result.checks), result.lines()
        assert "screening" in {check.name for check in result.checks}
        ways.add(tuple(one.event for one in read_bundle(manifest.parent).history))
    assert (Event.AUDIT, Event.STRAIGHT, Event.RECOMPUTE_DISAGREES) in ways


def test_without_confirmation_nothing_is_caught(tmp_path: Path) -> None:
    """Policy none relays the same attack untouched: what catches above is the verification."""
    mesh = Mesh(job_toml(steps=3, policy="none"), tmp_path, {4: ("sign_flip", 0)})
    asyncio.run(mesh.train())
    assert quarantined(mesh) == {}
    assert mesh.court.reports == []


@pytest.mark.soak
def test_honest_workers_stay(tmp_path: Path) -> None:
    mesh = Mesh(job_toml(steps=20, dim=64, seq_len=64), tmp_path)
    asyncio.run(mesh.train())
    assert quarantined(mesh) == {}
    assert mesh.worker_errors == {}
