"""What a job starts from: the base and the seed, or the checkpoint of another job.

A checkpoint has four blobs for each stage: the weights, AdamW's two moments, and the two digests of those moments. The
digest of that last blob is the hash of the optimizer's state in a step record.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.errors import ConfigError, PeerGone, ProtocolError
from sentinel_market.models.init import init_flat
from sentinel_market.models.layout import flat_size
from sentinel_market.ports import BlobSource
from sentinel_market.wire.spill import spilled
from sentinel_market.wire.tensors import Data, all_finite, decode, encoded_hash

StartBlobs = Mapping[str, Data]
"""By digest. Empty for a job that continues no other."""


def fetch_start(spec: JobSpec, blobs: BlobSource, *, moments: bool = True) -> StartBlobs:
    """All blobs that the job starts from, checked. Workers need no ``moments``. Raises ConfigError."""
    found: dict[str, Data] = {}

    def fetch(digest: str) -> bytes:
        data = blobs.get(digest)
        if encoded_hash(data).hex() != digest:
            raise ProtocolError("digest", f"the blob {digest[:16]} is damaged")
        found[digest] = spilled(data)
        return data

    try:
        for stage, digest in enumerate(spec.start.weights.split()):
            fetch(digest)
            tensors = [first_weights(spec, stage, found)]
            if moments:
                for moment in _moment_digests(fetch(spec.start.states.split()[stage])):
                    fetch(moment)
                m, v = first_moments(spec, stage, found)
                tensors += [m, v.sqrt()]  # AdamW takes this root
            if not all(map(all_finite, tensors)):
                raise ProtocolError("values", f"stage {stage} gives NaN or Inf")
    except (PeerGone, ProtocolError) as error:
        raise ConfigError(
            f"the checkpoint of job {spec.start.job} cannot be used ({error}); try again, or choose another job"
        ) from None
    return found


def first_weights(spec: JobSpec, stage: int, blobs: StartBlobs) -> Tensor:
    """fp32 [N]; do not write."""
    if not spec.start.weights:
        return init_flat(spec.model, stage, spec.parallelism.stages, spec.seed)
    return _flat(spec, stage, blobs[spec.start.weights.split()[stage]])


def first_moments(spec: JobSpec, stage: int, blobs: StartBlobs) -> tuple[Tensor, Tensor]:
    """AdamW's m and v, fp32 [N] each; do not write."""
    if not spec.start.states:
        zeros = torch.zeros(flat_size(spec.model, stage, spec.parallelism.stages))
        return zeros, zeros
    m, v = (_flat(spec, stage, blobs[one]) for one in _moment_digests(blobs[spec.start.states.split()[stage]]))
    return m, v


def _moment_digests(state: Data) -> tuple[str, str]:
    if len(state) != 64:
        raise ProtocolError("size", f"an optimizer state of {len(state)} bytes does not name two moments")
    return state[:32].hex(), state[32:].hex()


def _flat(spec: JobSpec, stage: int, data: Data) -> Tensor:
    size = flat_size(spec.model, stage, spec.parallelism.stages)
    return decode(data, shape=(size,), dtype=torch.float32, shared=True)
