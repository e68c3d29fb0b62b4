"""Check that this machine may and can hold a job's model, and build its pipeline stages.

Workers and verifiers call `admit_model` and check their resources before they take a job. Then they call
`build_stages`, as an arbitrator does for a case. The *base* is the public model from which the job starts.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable, Iterable
from typing import Literal

from sentinel_market.chain.network import Network
from sentinel_market.config.job import JobSpec, Precision
from sentinel_market.models.architecture import require_valid_architecture
from sentinel_market.models.base_model import require_base_model
from sentinel_market.models.checks import require_trainable
from sentinel_market.models.device import free_device_memory
from sentinel_market.models.store import make_room_for_model, missing_disk_bytes, store_folder
from sentinel_market.runtime.policy import JobPolicy, require_trusted_model
from sentinel_market.training.memory import (
    GPU_RUNTIME_BYTES,
    PROGRAM_BYTES,
    needs_activation_checkpointing,
    verifier_bytes,
    verifier_device_bytes,
    verifier_host_bytes,
    worker_bytes,
    worker_device_bytes,
    worker_host_bytes,
)
from sentinel_market.training.model import StageModel
from sentinel_market.utils.errors import JobUnavailableError
from sentinel_market.utils.memory import free_memory

# transformers and peft change global state while they build a model.
_BUILD_LOCK = threading.Lock()


def admit_model(spec: JobSpec, policy: JobPolicy, network: Network) -> None:
    """Check that the machine's owner trusts a job's model, and make room for its base within the owner's disk limit.

    Raises:
        ConfigError: The model is not trusted, or too large. The subclass JobUnavailableError means: try again later.
    """
    with _BUILD_LOCK:
        require_valid_architecture(spec.model)
        require_trusted_model(spec.model, policy.trusted_publishers(network))
        make_room_for_model(spec.model, policy.max_disk_bytes)


def require_resources(spec: JobSpec, device: str, *, role: Literal["worker", "verifier"]) -> None:
    """Check that this machine has the main memory, the GPU memory and the disk for a role in a job.

    An arbitrator needs the same as a verifier.

    Raises:
        JobUnavailableError: Too little is free.
        ConfigError: The job's model cannot be built.
    """
    is_cpu = free_device_memory(device) is None
    if role == "worker":
        require_host_resources(spec, worker_bytes if is_cpu else worker_host_bytes)
        require_device_memory(device, worker_device_bytes(spec))
    else:
        require_host_resources(spec, verifier_bytes if is_cpu else verifier_host_bytes)
        require_device_memory(device, verifier_device_bytes(spec))


def require_host_resources(spec: JobSpec, estimate_memory: Callable[[JobSpec], int]) -> None:
    """Check that this running program has the memory for a job, and the disk for its base.

    Raises:
        JobUnavailableError: Too little is free.
        ConfigError: The job's model cannot be built.
    """
    with _BUILD_LOCK:
        require_valid_architecture(spec.model)
        needed = estimate_memory(spec) - PROGRAM_BYTES  # Python and its libraries are loaded already.
        free = free_memory()
    if needed > free:
        raise JobUnavailableError(f"it needs {needed / 1e9:.1f} GB of memory, and {free / 1e9:.1f} GB are free")
    if needed := missing_disk_bytes(spec.model):
        store_folder().mkdir(parents=True, exist_ok=True)
        if needed > (free := shutil.disk_usage(store_folder()).free):
            raise JobUnavailableError(f"its base needs {needed / 1e9:.1f} GB of disk, and {free / 1e9:.1f} GB are free")


def require_device_memory(device: str, needed: int) -> None:
    """Check that a GPU has `needed` bytes free. On a CPU this does nothing. Raises JobUnavailableError."""
    # `needed` includes the memory of CUDA itself, which this process has taken already.
    if (free := free_device_memory(device)) is not None and needed > free + GPU_RUNTIME_BYTES:
        raise JobUnavailableError(f"it needs {needed / 1e9:.1f} GB on {device}, and {free / 1e9:.1f} GB are free")


def build_stages(
    spec: JobSpec, stages: Iterable[int], device: str, *, only_precision: Precision = "fp32"
) -> list[StageModel]:
    """Download the base if it is missing, check it against its digests, and return these stages.

    Args:
        stages: The indices of the stages to build.
        only_precision: A worker passes the job's precision. See `StageModel`.

    Raises:
        ConfigError: The model cannot be downloaded or trained here.
    """
    num_stages = spec.parallelism.stages
    with _BUILD_LOCK:
        require_trainable(spec.model, num_stages)
        require_base_model(spec.model)
        return [
            StageModel(
                spec.model,
                stage,
                num_stages,
                device=device,
                checkpoint_activations=needs_activation_checkpointing(spec, stage),
                only_precision=only_precision,
            )
            for stage in stages
        ]
