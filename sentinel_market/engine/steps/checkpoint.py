"""The training state of a pipeline stage, and its file.

N is the length of a stage's flat vector of trainable weights (see `models.layout`).
A large state stays on the disk: its vectors are memory-mapped and read-only (see `utils.mapped`).
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from sentinel_market.engine.compute.mapped import to_buffer
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.values.arrays import make_vector
from sentinel_market.engine.values.tensors import (
    is_finite,
    list_file_parts,
    load_tensors,
    make_header,
)
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.mapped import Blob, find_file, join_blob

_VECTORS = ("first_moment", "second_moment", "weights")
_MAX_STEP = 2**40


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """The trained weights of a stage, and the state of its optimizer.

    Attributes:
        weights: fp32, shape [N].
        first_moment: The momentum of the outer optimizer: fp32, shape [N].
        second_moment: It is empty. Only a local run without rounds keeps AdamW's two moments in these fields.
        step: The number of rounds, or the number of gradients that AdamW's moments have seen.
    """

    weights: Tensor
    first_moment: Tensor
    second_moment: Tensor
    step: int

    @classmethod
    def initial(cls, model: StageLayout, seed: int) -> Checkpoint:
        """Return the state before the first round."""
        return cls.from_weights(model.initial_weights(seed))

    @classmethod
    def from_weights(cls, weights: Tensor) -> Checkpoint:
        """Return the state with these weights (fp32, shape [N]), and a momentum of zero."""
        momentum = make_vector(lambda part: torch.zeros_like(weights[part]), len(weights))
        return cls(weights=weights, first_moment=momentum, second_moment=torch.zeros(0), step=0)

    def extract_weights(self) -> Tensor:
        """Return a copy of the weights, unless they are memory-mapped, so that the moments can be freed."""
        return self.weights if find_file(to_buffer(self.weights)) else self.weights.clone()

    def clone(self) -> Checkpoint:
        """Return a copy that shares no memory with this state."""
        return replace(self, **{name: getattr(self, name).clone() for name in _VECTORS})

    def to(self, device: str) -> Checkpoint:
        """Return this state on a device. Its optimizer steps then run there."""
        return replace(self, **{name: getattr(self, name).to(device) for name in _VECTORS})

    def digest(self) -> str:
        """Return the digest of `to_bytes`, without building the file."""
        return digest_blob(*self.to_parts())

    def digest_weights(self) -> str:
        """Return the digest of the weights alone, as `CheckpointManifest.weights` names it."""
        return digest_blob(to_buffer(self.weights))

    def to_bytes(self) -> Blob:
        """Return the state as a safetensors file. Unless it has AdamW's moments, it may be memory-mapped."""
        parts = self.to_parts()
        return b"".join(parts) if len(self.second_moment) else join_blob(parts)

    def to_parts(self) -> list[Blob]:
        """Return the consecutive parts of `to_bytes`. They share their memory with a state on the host."""
        return list_file_parts(vars(self) | {"step": torch.tensor(self.step)})

    @classmethod
    def from_bytes(cls, data: Blob, *, size: int) -> Checkpoint:
        """Read an untrusted file for a stage whose flat vectors have `size` elements.

        If `data` is memory-mapped, the vectors are read-only views of it.

        Raises:
            MalformedError: The file does not hold a state from which training can continue.
        """
        tensors = load_tensors(data, max_tensors=4, max_payload_bytes=checkpoint_file_bytes(size))
        if make_header(tensors)[0] not in (_make_header(size, size), _make_header(size, 0)):
            raise MalformedError("the tensors are not those of a checkpoint")
        state = cls(step=int(tensors.pop("step")), **tensors)
        state.require_valid()
        return state

    def require_valid(self) -> None:
        """Raise MalformedError unless training can continue from these values."""
        vectors = [getattr(self, name) for name in _VECTORS]
        are_finite = all(is_finite(vector) for vector in vectors if len(vector))
        if not are_finite or not 0 <= self.step <= _MAX_STEP or self.second_moment.numpy().min(initial=0) < 0:
            raise MalformedError("the checkpoint contains NaN or Inf, or its step or second moment is out of range")


def checkpoint_file_bytes(size: int) -> int:
    """Return the size of the largest file of a stage whose flat vectors have `size` elements."""
    # The header is followed by the step as int64, and by three fp32 vectors.
    return len(_make_header(size, size)) + 8 + 3 * 4 * size


def _make_header(size: int, second_moment_size: int) -> bytes:
    sizes = dict(zip(_VECTORS, (size, second_moment_size, size), strict=True))
    vectors = {name: torch.empty(length, device="meta") for name, length in sizes.items()}
    return make_header(vectors | {"step": torch.tensor(0)})[0]
