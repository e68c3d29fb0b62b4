"""Classify stored blobs by their headers, and follow the digests in manifests and indexes.

A party can mislabel a blob, so `retention.py` and `delivery.py` look at a blob before they delete or deliver it.
"""

import contextlib
import json
from collections.abc import Iterable
from typing import Final

from sentinel_market.coordinator.services.coordinator import Coordinator
from sentinel_market.coordinator.services.jobs import parse_stored_job_file
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.config.spec import SHARD_MAGIC
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.messages import MAX_INDEX_BYTES, EvidenceIndex
from sentinel_market.utils.blobs import DIGEST_BYTES, split_digests
from sentinel_market.utils.errors import MalformedError

_UPDATE_TENSORS: Final = frozenset({"codes", "scales", "losses.steps"})
_CHECKPOINT_TENSORS: Final = frozenset({"weights", "first_moment", "second_moment", "step"})
_MERGED_TENSORS: Final = frozenset({"merged.codes", "merged.scales", "merged.clears_momentum"})


def may_be_shard(prefix: bytes) -> bool:
    """Return whether a blob begins like a shard. All results of training are safetensors files instead."""
    return prefix.startswith(SHARD_MAGIC)


def is_update(prefix: bytes) -> bool:
    """Return whether a blob's header describes a worker's update."""
    names = _read_tensor_names(prefix)
    return bool(names) and names <= _UPDATE_TENSORS


def is_part_of_checkpoint(prefix: bytes) -> bool:
    """Return whether a blob is a checkpoint manifest, or has the header of a stage's state or merged update."""
    with contextlib.suppress(MalformedError):
        CheckpointManifest.from_bytes(prefix)
        return True
    names = _read_tensor_names(prefix)
    return names == _CHECKPOINT_TENSORS or (bool(names) and names <= _MERGED_TENSORS)


def _read_tensor_names(prefix: bytes) -> set[str]:
    """Return the names in the header of a safetensors file, or none for any other blob."""
    # The file begins with the size of its JSON header, in 8 bytes.
    header_size = int.from_bytes(prefix[:8], "little")
    try:
        tensors_by_name = json.loads(prefix[8 : 8 + header_size])
    except ValueError, RecursionError:
        return set()
    return set(tensors_by_name) - {"__metadata__"} if isinstance(tensors_by_name, dict) else set()


def list_inputs(coordinator: Coordinator, job: Job) -> set[str]:
    """Return the digests of a job's data, of its shards, and of its starting checkpoint."""
    spec = parse_stored_job_file(coordinator.database.jobs.get_file(job.id), job.terms)
    if spec is None:
        return set()
    return list_initial_inputs(coordinator, job, spec) | list_shards(coordinator, job, spec)


def list_initial_inputs(coordinator: Coordinator, job: Job, spec: JobSpec) -> set[str]:
    """Return the digests of a job's data and starting checkpoint, which must be uploaded before it is accepted."""
    inputs = {spec.data.digest}
    if spec.start.checkpoint:
        inputs.add(spec.start.checkpoint)
        data = coordinator.blobs.store.read_prefix(job.id, spec.start.checkpoint, MAX_INDEX_BYTES)
        with contextlib.suppress(MalformedError):
            # The manifest's `updates` are left out: nobody checks that the submitter has them.
            inputs.update(CheckpointManifest.from_bytes(data).stages)
    return inputs


def list_merged_updates(coordinator: Coordinator, job_id: str, checkpoint: str) -> tuple[str, ...]:
    """Return the digests of the merged updates that a manifest names. An absent manifest names none."""
    data = coordinator.blobs.store.read_prefix(job_id, checkpoint, MAX_INDEX_BYTES)
    try:
        return CheckpointManifest.from_bytes(data).updates
    except MalformedError:
        return ()


def list_shards(coordinator: Coordinator, job: Job, spec: JobSpec) -> set[str]:
    """Return the digests that a job's data lists as its shards. They are uploaded while the job runs."""
    if not spec.data.shards or not job.is_accepted:  # An unaccepted job has not paid for the memory of this list.
        return set()
    prefix = coordinator.blobs.store.read_prefix(job.id, spec.data.digest, DIGEST_BYTES * spec.data.shards)
    return set(split_digests(prefix))


def expand_indexes(coordinator: Coordinator, job_id: str, indexes: Iterable[str]) -> set[str]:
    """Return the digests of checkpoint manifests or evidence indexes, and of all blobs that they name."""
    digests = set()
    for index in indexes:
        digests.add(index)
        data = coordinator.blobs.store.read_prefix(job_id, index, MAX_INDEX_BYTES)
        with contextlib.suppress(MalformedError):
            manifest = CheckpointManifest.from_bytes(data)
            digests.update(manifest.stages, manifest.updates)
        with contextlib.suppress(MalformedError):
            evidence = EvidenceIndex.from_bytes(data)
            digests.update((evidence.qualifying_step.tensors, evidence.false_step.tensors))
    return digests
