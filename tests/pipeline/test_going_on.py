"""A job that was stopped goes on from its checkpoint, as if nothing had happened."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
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
from sentinel_market.errors import ConfigError, Fatal, JobSpecError, PeerGone
from sentinel_market.evidence.update import (
    KnownUpdate,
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
from verifier.seat import Seat
from verifier.work.updates import Inputs, Updater


@pytest.fixture(scope="module")
def whole(folders: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    """Nine steps without a stop. No audits, because a replay counts its microbatch twice."""
    model = model_of(folders["llama-3.2"])
    spec = parse_job(job_toml(steps=9, epoch_steps=3, stages=2, replicas=1, microbatches=3, policy="none", model=model))
    mesh = Mesh(replace(spec, training=replace(spec.training, warmup_steps=5)), tmp_path_factory.mktemp("whole"))
    asyncio.run(mesh.train())
    with pytest.MonkeyPatch.context() as patch:  # the jobs that go on treat their tensors as large ones
        patch.setattr("sentinel_market.wire.spill.LEAST_BYTES", 1)
        patch.setattr("sentinel_market.models.optimizer._CHUNK", 1000)
        yield mesh


def checkpoint_of(mesh: Mesh, steps: int) -> Checkpoint:
    (record,) = {str(one["record"]) for one in mesh.events[0].steps if "checkpoint" in one and one["step"] == steps - 1}
    keys = [seat.hot_key for seat in mesh.roster.seats(JOB_ID)]
    return Checkpoint.of(JOB_ID, mesh.spec, MARKET, keys, mesh.blobs.get(record))


def go_on(old: Mesh, spec: JobSpec, replicas: int, home: Path, first_seat: type[Seat] = Seat) -> Mesh:
    """On other workers, and with no blob but those of the checkpoint."""
    mesh = Mesh(replace(spec, parallelism=replace(spec.parallelism, replicas=replicas)).checked(), home)
    mesh.seat_types[0] = first_seat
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


class Forgetful(Seat):
    """It computes its updates without the moments of the checkpoint."""

    class updater_type(Updater):
        def _step(self, step: int, stage: int, inputs: Inputs) -> Any:
            zeros = torch.zeros_like(inputs.m)
            return super()._step(step, stage, replace(inputs, m=zeros, v=zeros))

    async def run(self) -> None:
        with suppress(Fatal):
            await super().run()


def test_a_keeper_that_drops_the_moments_is_judged_by_the_whole_schedule(whole: Mesh, tmp_path: Path) -> None:
    spec = continued(checkpoint_of(whole, 6))
    spec = replace(spec, seats=replace(spec.seats, num=4))
    mesh = go_on(whole, spec, 1, tmp_path, Forgetful)
    assert mesh.events[1].losses == pytest.approx(whole.events[0].losses[6:], rel=1e-6)
    assert {seat for _, seat in mesh.court.of_seats} == {0}
    read = read_update_bundle(next(tmp_path.glob("seat-[123]/evidence/*/manifest.json")).parent)
    digest, known = write_update_bundle(tmp_path / "bundle", read), KnownUpdate.of_job(spec, MARKET, None)
    result = replay_update(read, digest, known)
    assert result.admissible and result.verdict.kind is VerdictKind.VIOLATION
    assert not replay_update(replace(read, optimizer=replace(read.optimizer, steps_before=0)), digest, known).admissible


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
