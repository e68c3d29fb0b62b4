"""Adapters on a frozen, tied base, and data with masks, padding and several documents a sequence."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from sentinel_market.evidence import read_bundle, replay_bundle
from tests.pipeline.test_catch import quarantined
from tests.support.mesh import Mesh, job_toml
from tests.support.models import chats, model_of, write_model

ONSET = 3


def trained(home: Path, stages: int, attacks: dict[int, tuple[str, int]], **options: int) -> Mesh:
    model, corpus = model_of(write_model(home / "model")), chats()
    settings = {"steps": ONSET + 3, "audit_ppm": 1, "warmup_audit_ppm": 1, **options}  # so only the screen suspects
    toml = job_toml(stages=stages, model=model, corpus=corpus, **settings)  # type: ignore[arg-type]
    mesh = Mesh(toml, home, attacks, corpus)
    asyncio.run(mesh.train())
    return mesh


@pytest.mark.parametrize(
    ("stages", "slot", "attack", "reason"),
    [
        (1, 1, "grad_scale:factor=100", "norm"),
        pytest.param(1, 2, "ones:direction=both", "masked", marks=pytest.mark.soak),
        pytest.param(2, 0, "identity", "identity", marks=pytest.mark.soak),
        (2, 4, "sign_flip:direction=backward", "opposed"),
    ],
)
def test_the_screen_leads_to_a_signed_report_whose_evidence_screens_alike(
    tmp_path: Path, stages: int, slot: int, attack: str, reason: str
) -> None:
    mesh = trained(tmp_path, stages, {slot: (attack, ONSET)})
    assert set(quarantined(mesh)) == {slot}
    ((reported, signers),) = mesh.court.reports
    assert reported == slot and signers >= mesh.spec.seats.quorum
    bundles = [one.parent for one in tmp_path.glob("seat-*/evidence/*/manifest.json")]
    for bundle in bundles:
        result = replay_bundle(bundle)
        assert result.as_stated and all(check.ok for check in result.checks), result.lines()
    assert any(one.baseline and reason in one.screening.reason for one in map(read_bundle, bundles))


@pytest.mark.parametrize("stages", [1, 2])
def test_honest_workers_stay_when_everything_is_audited(tmp_path: Path, stages: int) -> None:
    mesh = trained(tmp_path, stages, {}, steps=3, audit_ppm=1_000_000, warmup_audit_ppm=1_000_000)
    assert quarantined(mesh) == {} and mesh.worker_errors == {}
    assert {one["verdict"] for events in mesh.events for one in events.verdicts if "history" in one} == {"ACCEPT"}
    assert not any(seat.audits.record.faults for seat in mesh.seats)
