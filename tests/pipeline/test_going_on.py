"""A job that was stopped goes on from its checkpoint, as if nothing had happened."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from sentinel_market.check.verdict import VerdictKind
from sentinel_market.coordinator.service import merge_steps
from sentinel_market.data.job_start import fetch_start, first_moments
from sentinel_market.domain.job_spec import JobSpec, parse_job
from sentinel_market.errors import ConfigError, JobSpecError, PeerGone, ProtocolError
from sentinel_market.evidence.update import (
    KnownUpdate,
    UpdateBundle,
    read_update_bundle,
    replay_update,
    write_update_bundle,
)
from sentinel_market.result.checkpoint import Checkpoint, continued, newest_checkpoint
from sentinel_market.wire.dto import MetricsView, StepMetrics
from sentinel_market.wire.http_client import Refused
from sentinel_market.wire.tensors import encode
from tests.support.mesh import JOB_ID, MARKET, MemoryBlobs, Mesh, job_toml
from tests.support.models import model_of
from verifier.audits.update_check import judged


@pytest.fixture(scope="module")
def whole(folders: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    """Nine steps without a stop. No audits, because a replay counts its microbatch twice."""
    model = model_of(folders["llama-3.2"])
    spec = parse_job(job_toml(steps=9, epoch_steps=3, stages=2, replicas=1, microbatches=3, policy="none", model=model))
    mesh = Mesh(replace(spec, training=replace(spec.training, warmup_steps=5)), tmp_path_factory.mktemp("whole"))
    asyncio.run(mesh.train())
    with pytest.MonkeyPatch.context() as patch:  # the jobs that go on treat their tensors as large ones
        patch.setattr("sentinel_market.wire.spill.LEAST_BYTES", 1)
        patch.setattr("verifier.audits.audit_material.ANSWER_BYTES", 1)
        patch.setattr("sentinel_market.models.optimizer._CHUNK", 1000)
        yield mesh


def checkpoint_of(mesh: Mesh, steps: int) -> Checkpoint:
    (record,) = {str(one["record"]) for one in mesh.events[0].steps if "checkpoint" in one and one["step"] == steps - 1}
    keys = [seat.hot_key for seat in mesh.roster.seats(JOB_ID)]
    return Checkpoint.of(JOB_ID, mesh.spec, MARKET, keys, mesh.blobs.get(record))


def go_on(old: Mesh, spec: JobSpec, replicas: int, home: Path) -> Mesh:
    """On other workers, and with no blob but those of the checkpoint."""
    mesh = Mesh(replace(spec, parallelism=replace(spec.parallelism, replicas=replicas)).checked(), home)
    for blob in fetch_start(spec, old.blobs).values():
        mesh.blobs.put(bytes(blob))
    for slot in list(mesh.holders):
        mesh.hand_over(slot)
    asyncio.run(mesh.train())
    return mesh


def test_the_losses_are_those_of_an_uninterrupted_run(whole: Mesh, tmp_path: Path) -> None:
    second = go_on(whole, continued(checkpoint_of(whole, 3)), 3, tmp_path / "second")
    assert second.events[0].losses == pytest.approx(whole.events[0].losses[3:], rel=1e-6)
    third = go_on(second, continued(checkpoint_of(second, 3)), 2, tmp_path / "third")
    assert third.events[0].losses == pytest.approx(whole.events[0].losses[6:], rel=1e-6)


def test_updates_are_audited_by_the_whole_schedule(
    whole: Mesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bundles: list[UpdateBundle] = []

    def kept(bundle: UpdateBundle) -> Any:
        bundles.append(bundle)
        return judged(bundle)

    monkeypatch.setattr("verifier.audits.auditor.judged", kept)
    spec = continued(checkpoint_of(whole, 9), 2)
    audited = replace(spec.verification, policy="screen+confirm+audit", audit_ppm=10**6, warmup_audit_ppm=10**6)
    mesh = go_on(whole, replace(spec, verification=audited), 1, tmp_path)
    assert len(bundles) == 4 and not mesh.seats[0].audits.ledger.faults
    first = next(one for one in bundles if one.commitment.message.step == 0)
    digest = write_update_bundle(tmp_path / "bundle", first)
    read, known = read_update_bundle(tmp_path / "bundle"), KnownUpdate.of_job(spec, MARKET, None)
    assert replay_update(read, digest, known).verdict.kind is VerdictKind.ACCEPT
    framed = replace(read, optimizer=replace(read.optimizer, steps_before=0))
    assert judged(framed)[0].kind is VerdictKind.VIOLATION
    assert not replay_update(framed, digest, known).admissible


def test_a_primary_cannot_drop_the_moments(whole: Mesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("verifier.work.reducer.first_moments", lambda *a: map(torch.zeros_like, first_moments(*a)))
    with pytest.raises(ProtocolError, match="began step 0 with other moments"):
        go_on(whole, continued(checkpoint_of(whole, 6)), 1, tmp_path)


def test_a_checkpoint_that_cannot_be_used_is_refused(whole: Mesh) -> None:
    spec, blobs = continued(checkpoint_of(whole, 3)), MemoryBlobs()
    needed = fetch_start(spec, whole.blobs)
    assert (len(needed), len(fetch_start(spec, whole.blobs, moments=False))) == (8, 2)
    for missing in needed:
        blobs.blobs = {digest: bytes(data) for digest, data in needed.items() if digest != missing}
        with pytest.raises(ConfigError, match=f"checkpoint of job 1 cannot be used .*{missing}"):
            fetch_start(spec, blobs)
    m, v = first_moments(spec, 0, needed)
    for moments, sentence in (((m, -v), "NaN or Inf"), ((m, v[1:]), "shape"), ((m,), "two moments")):
        state = blobs.put(bytes.fromhex("".join(blobs.put(encode(one)) for one in moments)))
        with pytest.raises(ConfigError, match=sentence):
            fetch_start(replace(spec, start=replace(spec.start, states=f"{state} {state}")), blobs)
    with pytest.raises(JobSpecError, match="keeps its stages"):
        replace(spec, parallelism=replace(spec.parallelism, stages=1)).checked()
    with pytest.raises(ConfigError, match="has done all its 9 steps"):
        continued(checkpoint_of(whole, 9))


@pytest.mark.parametrize("lie", ["missing", "no record", "old"])
def test_one_verifier_cannot_hide_the_result(whole: Mesh, lie: str) -> None:
    true, old = (checkpoint_of(whole, steps).signed.SerializeToString() for steps in (6, 3))
    false = {"missing": "0" * 64, "no record": whole.blobs.put(b"junk"), "old": whole.blobs.put(old)}[lie]
    told = [(5, whole.blobs.put(true)), (5, false), (8, false)]
    bodies = (StepMetrics(job_id=JOB_ID, step=step, issued=at, record=one) for at, (step, one) in enumerate(told))
    page = MetricsView(
        steps=merge_steps([{"step": one.step, "body": one.model_dump()} for one in bodies]), next_since=0
    )

    def get(digest: str) -> bytes:
        if digest == "0" * 64:
            raise PeerGone("no such blob") from Refused(404, "unknown-blob", "")
        return whole.blobs.get(digest)

    coordinator = Mock(get=get, metrics=lambda *_: page)
    coordinator.spec = lambda _: whole.spec
    chain = Mock(seats=Mock(of_job=whole.roster.seats), network=Mock(domain=lambda _: MARKET))
    assert newest_checkpoint(chain, coordinator, JOB_ID).steps == 6
