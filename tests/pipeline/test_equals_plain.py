"""The pipeline computes what a plain single-process loop computes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest
import torch

from sentinel_market.data.batches import Batches
from sentinel_market.models.jobs import optimizer_config
from sentinel_market.wire.tensors import decode
from tests.support.mesh import Mesh, job_toml
from tests.support.plain import Multiset, PlainResult, plain_loop


def plain_of(mesh: Mesh, multisets: Sequence[Multiset]) -> PlainResult:
    """The same job in one process, over these microbatches a step."""
    spec = mesh.spec
    return plain_loop(
        spec.model,
        Batches(spec, mesh.corpus).batch,
        spec.training.steps,
        spec.seed,
        optimizer_config(spec),
        multisets,
        num_stages=spec.parallelism.stages,
    )


def final_weights(mesh: Mesh) -> list[torch.Tensor]:
    stores = [seat.weights.tensors for seat in mesh.seats]
    digests = mesh.seats[0].consensus.state.weights
    return [decode(next(filter(None, (store.get(digest) for store in stores)))) for digest in digests]


def relative(a: torch.Tensor, b: torch.Tensor) -> float:
    return float((a - b).norm() / b.norm())


@pytest.mark.soak
def test_one_replica_without_verification_equals_a_plain_loop(tmp_path: Path) -> None:
    """50 steps, losses to 1e-4 relative."""
    mesh = Mesh(job_toml(steps=50, replicas=1, policy="none"), tmp_path)
    asyncio.run(mesh.train())
    spec = mesh.spec
    multisets = [list(range(spec.training.microbatches))] * spec.training.steps
    plain = plain_of(mesh, multisets)
    assert mesh.events[0].losses == pytest.approx(plain.losses, rel=1e-4)
    assert plain.losses[-1] < 0.75 * plain.losses[0], "nothing was learned, so equality would mean little"
    for got, expected in zip(final_weights(mesh), plain.flats, strict=True):
        assert relative(got, expected) < 1e-4


def test_replicas_with_audits_equal_a_plain_loop_over_the_recorded_multisets(tmp_path: Path) -> None:
    """3 replicas, audits at 10 % throughout, so microbatches count twice: to 1e-3 relative."""
    mesh = Mesh(job_toml(steps=10, warmup_steps=1000), tmp_path)
    asyncio.run(mesh.train())
    spec = mesh.spec
    multisets = [
        [[ids for _, ids in stage] for stage in step["multisets"]]  # type: ignore[attr-defined]
        for step in mesh.events[0].steps
        if "multisets" in step
    ]
    assert len(multisets) == spec.training.steps
    counts = [sorted(m for group in stage for m in group) for step in multisets for stage in step]
    assert all(set(ids) == set(range(spec.training.microbatches)) for ids in counts), "a microbatch was lost"
    assert any(len(ids) > spec.training.microbatches for ids in counts), "no audit counted a microbatch twice"
    plain = plain_of(mesh, multisets)
    assert mesh.events[0].losses == pytest.approx(plain.losses, rel=1e-3)
    for got, expected in zip(final_weights(mesh), plain.flats, strict=True):
        assert relative(got, expected) < 1e-3
    naive = plain_of(mesh, [list(range(spec.training.microbatches))] * spec.training.steps)
    errors = [relative(g, n) for g, n in zip(final_weights(mesh), naive.flats, strict=True)]
    assert max(errors) > 1e-3, "the duplicates changed nothing: the test above could not fail"
