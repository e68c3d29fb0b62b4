"""The keys, digests and limits of the relay, which passes tensors between the stages of a pipeline.

A stage puts each activation or gradient under a `TensorKey`, and its neighbour gets it. A step's message signs only
the digests, so no tensor enters the feed or the blob store.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Final, NamedTuple, Self

from pydantic import Field

from sentinel_market.engine.config.boundaries import Direction, boundary_bytes
from sentinel_market.engine.config.spec import Digest
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import MAX_STEP_TENSORS
from sentinel_market.utils.blobs import JsonModel, digest_blob

KEEP_TENSOR_SECONDS: Final = 60
"""A tensor expires this long after its step has counted or was stopped."""
MAX_DIGESTS_BYTES: Final = 96 * MAX_STEP_TENSORS
"""The size limit of `RelayDigests` as JSON."""
_HEADER_BYTES: Final = 8 + 2 * 256
"""The largest header of a tensor's safetensors file. See `engine.values.tensors.file_limit`, which needs torch."""


class TensorKey(NamedTuple):
    """The name of one microbatch's activation or gradient in a job.

    Attributes:
        run: `ReplicaPlan.run`.
        cursor: The number of batches that the replica has read before this step.
        stage: The stage that sends the tensor.
    """

    run: str
    cursor: int
    stage: int
    direction: Direction
    microbatch: int

    @property
    def receiver(self) -> int:
        """The stage that receives the tensor."""
        return self.stage + 1 if self.direction == "forward" else self.stage - 1


class RelayDigests(JsonModel):
    """The digests of the tensors that were put for one step, including those that have expired.

    Attributes:
        uptime: The whole seconds since the relay's store started. Tensors and digests from before may be lost.
        digests: The `digest_blob` of each tensor, by `STAGE/DIRECTION/MICROBATCH`.
        is_full: Whether the relay has just refused a tensor of this job, although the sender's own quota had room.
    """

    uptime: Annotated[int, Field(ge=0, lt=2**53)]
    digests: Annotated[dict[str, Digest], Field(max_length=MAX_STEP_TENSORS, fail_fast=True)]
    is_full: bool = False

    @classmethod
    def from_keys(cls, digests: Mapping[TensorKey, str], *, uptime: int, is_full: bool = False) -> Self:
        """Return the model for the keys of one step."""
        by_name = {_name(key.stage, key.direction, key.microbatch): digest for key, digest in digests.items()}
        return cls(uptime=uptime, digests=by_name, is_full=is_full)

    def find(self, stage: int, direction: Direction, microbatch: int) -> str | None:
        """Return the digest of the tensor that `stage` has sent, or None if the tensor was not put."""
        return self.digests.get(_name(stage, direction, microbatch))


def join_digests(digests: Iterable[str]) -> str:
    """Return the hash of the microbatches' digests in order, which a step's message signs."""
    return digest_blob(*map(bytes.fromhex, digests))


def max_tensor_bytes(spec: JobSpec) -> int:
    """Return the size limit of a tensor. It needs no model."""
    rows, length = min(spec.training.microbatch_size, spec.training.batch_size), spec.model.seq_len
    shape = (rows, length, spec.boundary_dim)
    activation_bytes = max(boundary_bytes(in_class.training, shape, "forward") for in_class in spec.by_class)
    return _HEADER_BYTES + activation_bytes


def find_key_problem(spec: JobSpec, key: TensorKey) -> str | None:
    """Return why no step of a job has a tensor with this key, or None. The run and the cursor are not checked."""
    stages = range(spec.parallelism.stages)
    if key.stage not in stages or key.receiver not in stages:
        return f"stage {key.stage} of {len(stages)} sends nothing {key.direction}"
    if key.microbatch not in range(spec.training.num_microbatches):
        return f"a step has no microbatch {key.microbatch}"
    return None


def _name(stage: int, direction: Direction, microbatch: int) -> str:
    return f"{stage}/{direction}/{microbatch}"
