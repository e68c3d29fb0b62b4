"""Catching up holds only one state in memory."""

import tracemalloc
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
import torch

from sentinel_market.engine.compute.mapped import to_buffer
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.node.job.catch_up import BlobMissingError, CachedState, CheckpointSource
from sentinel_market.node.job.outbox import store_blob
from sentinel_market.utils.errors import DiskError
from sentinel_market.utils.mapped import find_file
from testbed.in_memory import JOB, MemoryCoordinator
from testbed.scripted_job import ScriptedJob, StartJob

pytestmark = pytest.mark.slow


def fall_one_round_behind(job: ScriptedJob) -> CachedState:
    job.train_round()
    cached = CachedState(job.rebuild()[0], steps=job.records[-1].total_steps)
    job.train_round()
    return cached


def rebuild(job: ScriptedJob, **arguments: Any) -> Checkpoint:
    source = CheckpointSource(MemoryCoordinator(job.storage, ""), JOB, job.spec)
    return source.rebuild(job.build_stages()[0], reversed(job.records), **arguments)


@pytest.mark.usefixtures("on_disk")
def test_a_state_stays_on_the_disk_and_outlives_a_full_one(start_job: StartJob) -> None:
    job = start_job(replicas=2, local_steps=2)
    cached = fall_one_round_behind(job)
    full_disk = patch("sentinel_market.utils.mapped._open_unnamed_file", partial(Path("/dev/full").open, "wb"))
    with full_disk, pytest.raises(DiskError):
        rebuild(job, cached=cached)
    assert cached.state is not None
    state = rebuild(job, cached=cached)

    assert state.digest() == job.rebuild()[0].digest()
    assert all(find_file(to_buffer(vector)) for vector in (state.weights, state.first_moment))


def test_the_cache_survives_while_the_coordinator_lacks_the_manifest(start_job: StartJob) -> None:
    job = start_job(replicas=2)
    cached = fall_one_round_behind(job)
    job.storage.lose()
    with pytest.raises(BlobMissingError):
        rebuild(job, cached=cached)
    assert cached.state is not None


def test_a_checkpoint_is_loaded_and_hashed_without_a_copy(start_job: StartJob, tmp_path: Path) -> None:
    size = 1 << 20
    stage = store_blob(tmp_path, Checkpoint.from_weights(torch.ones(size)).to_bytes())
    record = Mock(cursors=[1], checkpoint=store_blob(tmp_path, CheckpointManifest(stages=(stage,)).to_bytes()))
    job = start_job()
    source = CheckpointSource(Mock(), JOB, job.spec, tmp_path)
    tracemalloc.start()
    try:
        assert source.rebuild(Mock(stage=0, size=size, specs=(), section=job.spec.model), [record]).digest() == stage
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.2 * (tmp_path / stage).stat().st_size
