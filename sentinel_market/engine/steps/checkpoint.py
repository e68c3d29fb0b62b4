"""The training state of a pipeline stage, and its AdamW step.

The step gives the same bits on every machine, so the weights of any step follow from a checkpoint and the gradients
since. N is the length of a stage's flat vector of trainable weights (see `models.layout`).

With local steps, a large state stays on the disk: its vectors are memory-mapped and read-only (see `utils.mapped`).
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from sentinel_market.engine.compute.mapped import to_buffer
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.optim.optimizer import adamw_step_
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.values.arrays import make_vector, map_chunks
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.engine.values.tensors import (
    NonFiniteError,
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
    """The trained weights of a stage and AdamW's two moments: fp32, shape [N] each.

    `step` counts the gradients that the moments have seen, and decides their bias correction. In a swarm it counts
    the rounds. With local steps, `first_moment` is the momentum of the outer optimizer, and `second_moment` is empty.
    """

    weights: Tensor
    first_moment: Tensor
    second_moment: Tensor
    step: int

    @classmethod
    def initial(cls, model: StageLayout, seed: int, *, local_steps: int = 1) -> Checkpoint:
        """Return the state before the first step. Without local steps, it is in memory and can be overwritten."""
        weights = model.initial_weights(seed)
        return cls.from_weights(weights if local_steps > 1 else weights.clone(), local_steps=local_steps)

    @classmethod
    def from_weights(cls, weights: Tensor, *, local_steps: int = 1) -> Checkpoint:
        """Return the state of an optimizer that has seen no gradient yet."""
        if local_steps > 1:
            momentum = make_vector(lambda part: torch.zeros_like(weights[part]), len(weights))
            return cls(weights=weights, first_moment=momentum, second_moment=torch.zeros(0), step=0)
        return cls(
            weights=weights, first_moment=torch.zeros_like(weights), second_moment=torch.zeros_like(weights), step=0
        )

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
        """Return the state as a safetensors file. Only with local steps can the result be memory-mapped."""
        parts = self.to_parts()
        has_local_steps = len(self.second_moment) == 0
        return join_blob(parts) if has_local_steps else b"".join(parts)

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


def apply_gradient(
    model: StageLayout,
    checkpoint: Checkpoint,
    gradient: QuantizedGradient,
    *,
    config: TrainingConfig,
    position: int,
    in_place: bool = False,
) -> Checkpoint:
    """Return the state after one AdamW step. The state, the gradient and `model.decay_mask` are on one device.

    Args:
        position: The step's place in the learning rate schedule.
        in_place: Whether the result overwrites the tensors of `checkpoint`, which must not be used again.

    Raises:
        NonFiniteError: The weights or the moments overflow.
    """
    lr = config.learning_rate_at(position)
    state = checkpoint if in_place else checkpoint.clone()
    if not len(state.second_moment):  # A job file may name a checkpoint of local steps as its start.
        state = replace(state, second_moment=torch.zeros_like(state.weights))
    decay_mask = model.decay_mask  # Fill this cached property now, or each thread would build the mask.

    def step_chunk(chunk: slice) -> None:
        adamw_step_(
            state.weights[chunk],
            gradient.dequantize(chunk),
            m=state.first_moment[chunk],
            v=state.second_moment[chunk],
            step=checkpoint.step,
            lr=lr,
            config=config,
            decay_mask=decay_mask[chunk],
        )

    map_chunks(step_chunk, model.size, on_host=state.weights.is_cpu)
    if not (is_finite(state.weights) and is_finite(state.second_moment)):
        raise NonFiniteError("the optimizer step gives NaN or Inf")
    return replace(state, step=state.step + 1)
