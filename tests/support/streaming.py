"""Makes a job's process stream its layers, however much memory is free.

A benchmark's own program does the same with `rank.admit_job = admit_streamed`, before it opens a job.
"""

from functools import partial
from typing import Any

import pytest

from sentinel_market.estimates.memory import MemoryPlan
from sentinel_market.node.machine.policy import ModelPolicy
from sentinel_market.node.process import rank
from sentinel_market.protocol.job import JobSpec


def stream_as_verifier(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let verifiers stream in groups of two microbatches, while workers and judges hold their stages."""
    monkeypatch.setattr(rank, "admit_job", _admit_job)


def stream_as_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let workers stream in groups of two microbatches, while verifiers hold their stages."""
    monkeypatch.setattr(rank, "admit_job", partial(_admit_job, streaming_role="worker"))


def admit_streamed(spec: JobSpec, _policy: ModelPolicy | None, role: rank.Role, _num_ranks: int) -> MemoryPlan:
    """Return the fastest plan that streams, in place of `rank.admit_job`."""
    return rank.list_rank_plans(spec, rank._device, role=role)[1]


def _admit_job(
    spec: JobSpec, policy: ModelPolicy | None, role: rank.Role, num_ranks: int, streaming_role: rank.Role = "verifier"
) -> MemoryPlan:
    """This runs in the child, whose `rank` is not patched."""
    plan = rank.admit_job(spec, policy, role, num_ranks)
    return plan._replace(group=2) if role == streaming_role else plan


def record_loads(model: Any) -> list[int]:
    """Return a list that gets the size in bytes of each layer that a `StreamedStage` loads from now on."""
    sizes: list[int] = []
    load_layer = model._load_layer

    def load_and_record(index: int) -> Any:
        values = load_layer(index)
        sizes.append(sum(value.nbytes for value in values.values()))
        return values

    model._load_layer = load_and_record
    return sizes
