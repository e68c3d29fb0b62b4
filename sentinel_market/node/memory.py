"""Estimates the GPU memory and the main memory that a job's workers and verifiers need.

The formulas are in `train.engine.memory`. This module picks the right ones for a CPU or a GPU, for use in a quote. By
default it gives the least need, which is usually that of a machine that streams the layers. With `resident`, it gives
what a machine must have so that it does not stream.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache

from sentinel_market.protocol.costs.hardware import JobMachines
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import Machine
from sentinel_market.train.engine import memory
from sentinel_market.train.engine.memory import streamed_bytes_per_step

__all__ = [
    "MemoryNeed",
    "local_memory",
    "local_run_memory",
    "streamed_bytes_per_step",
    "verifier_memory",
    "worker_memory",
]

_Estimate = Callable[[JobSpec, int], int]


@dataclass(frozen=True, kw_only=True, order=True)
class MemoryNeed:
    """The bytes that a program needs on its GPU and in main memory. On a CPU the first is 0."""

    gpu_bytes: int
    host_bytes: int


def worker_memory(spec: JobSpec, machines: JobMachines, *, resident: bool = False) -> MemoryNeed:
    """Return what the worker of the largest stage needs."""
    return min(_list_needs(spec, *_get_estimates(machines.worker, is_worker=True), resident=resident))


def verifier_memory(spec: JobSpec, machines: JobMachines, *, resident: bool = False) -> MemoryNeed:
    """Return the GPU memory and the main memory that a verifier needs for this job."""
    return min(_list_needs(spec, *_get_estimates(machines.verifier, is_worker=False), resident=resident))


def local_memory(spec: JobSpec, machines: JobMachines, *, resident: bool = False) -> MemoryNeed:
    """Return what all workers and one verifier need on one machine. On a GPU they cannot share the base model."""
    if not machines.worker.has_gpu and not machines.verifier.has_gpu:
        return min(_list_needs(spec, None, memory.local_bytes, resident=resident))
    # A program streams only if it must, so the first one to start would leave too little room for the others.
    num_workers = spec.parallelism.stages * spec.parallelism.replicas
    worker = worker_memory(spec, machines, resident=True)
    verifier = verifier_memory(spec, machines, resident=True)
    return MemoryNeed(
        gpu_bytes=num_workers * worker.gpu_bytes + verifier.gpu_bytes,
        host_bytes=num_workers * worker.host_bytes + verifier.host_bytes,
    )


def local_run_memory(spec: JobSpec, machines: JobMachines, *, resident: bool = False) -> MemoryNeed:
    """Return what one process takes to train all stages in the fastest way that fits, or else its least need."""
    machine = machines.worker
    # A verifier's estimate is the one that counts several stages.
    on_gpu, on_host = _get_estimates(machine, is_worker=spec.parallelism.stages == 1)
    needs = _list_needs(spec, on_gpu, on_host, resident=resident)
    fitting = (need for need in needs if need.gpu_bytes <= machine.gpu_bytes and need.host_bytes <= machine.host_bytes)
    return next(fitting, min(needs))


def _get_estimates(machine: Machine, *, is_worker: bool) -> tuple[_Estimate | None, _Estimate]:
    """Return a role's formulas for the GPU, if the machine has one, and for the host."""
    if not machine.has_gpu:
        return None, memory.worker_bytes if is_worker else memory.verifier_bytes
    if is_worker:
        return memory.worker_device_bytes, memory.worker_host_bytes
    return memory.verifier_device_bytes, memory.verifier_host_bytes


@lru_cache(maxsize=256)  # A quote asks the same for every listing.
def _list_needs(
    spec: JobSpec, on_gpu: _Estimate | None, on_host: _Estimate, *, resident: bool
) -> tuple[MemoryNeed, ...]:
    """Return the need of each way to hold the job, the fastest first."""
    return tuple(
        MemoryNeed(gpu_bytes=0 if on_gpu is None else on_gpu(spec, group), host_bytes=on_host(spec, group))
        for group in ([memory.RESIDENT] if resident else memory.group_sizes(spec))
    )
