"""The training state of a pipeline stage, and its AdamW step.

The step gives the same bits on every machine, so the weights of any step follow from a checkpoint and the gradients
since. N is the length of a stage's flat vector of trainable weights (see `models.layout`).
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from sentinel_market.train.compute.products import split
from sentinel_market.train.engine.codecs.gradients import QuantizedGradient
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.optimizer import adamw_step_
from sentinel_market.train.engine.stage import StageLayout
from sentinel_market.train.engine.tensors import (
    NonFiniteError,
    digest_tensors,
    file_limit,
    load_tensors,
    require_tensor,
    save_tensors,
)
from sentinel_market.utils.errors import MalformedError

_VECTORS = ("weights", "first_moment", "second_moment")
_NUM_TENSORS = len(_VECTORS) + 1  # The file also holds the step.
_MAX_STEP = 2**40
# This many elements are processed at a time. They stay in the cache, and no temporary is as large as a stage.
_CHUNK = 1 << 16


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """The trained weights of a stage and AdamW's two moments: fp32, shape [N] each.

    `step` counts the gradients that the moments have seen, and decides their bias correction. In a swarm it counts
    the rounds. With local steps, `first_moment` is the velocity of the outer optimizer, and `second_moment` is unused.
    """

    weights: Tensor
    first_moment: Tensor
    second_moment: Tensor
    step: int

    @classmethod
    def initial(cls, model: StageLayout, seed: int) -> Checkpoint:
        """Return the state before the first step."""
        return cls.from_weights(model.initial_weights(seed))

    @classmethod
    def from_weights(cls, weights: Tensor) -> Checkpoint:
        """Return the state of an optimizer that has seen no gradient yet."""
        return cls(
            weights=weights, first_moment=torch.zeros_like(weights), second_moment=torch.zeros_like(weights), step=0
        )

    def digest(self) -> str:
        """Return the digest of the whole state, as 64 hex digits."""
        return digest_tensors(self._tensors())

    def to_bytes(self) -> bytes:
        """Return the state as a safetensors file."""
        return save_tensors(self._tensors())

    @classmethod
    def from_bytes(cls, data: bytes, *, size: int) -> Checkpoint:
        """Read an untrusted file for a stage whose flat vectors have `size` elements.

        Raises:
            MalformedError: The file does not hold a state from which training can continue.
        """
        tensors = load_tensors(data, max_tensors=_NUM_TENSORS, max_payload_bytes=_payload_bytes(size))
        if tensors.keys() != {*_VECTORS, "step"}:
            raise MalformedError("the tensors are not those of a checkpoint")
        vectors = {name: require_tensor(tensors[name], name, (size,), dtype=torch.float32) for name in _VECTORS}
        step = int(require_tensor(tensors["step"], "step", (), dtype=torch.int64))
        if not 0 <= step <= _MAX_STEP or vectors["second_moment"].min() < 0:
            raise MalformedError("the step or the second moment of the checkpoint is out of range")
        return cls(**vectors, step=step)

    def _tensors(self) -> dict[str, Tensor]:
        return {name: getattr(self, name) for name in _VECTORS} | {"step": torch.tensor(self.step)}


def max_checkpoint_bytes(size: int) -> int:
    """Return the size limit of the file of a stage whose flat vectors have `size` elements."""
    return file_limit(_NUM_TENSORS, _payload_bytes(size))


def _payload_bytes(size: int) -> int:
    """Return the bytes of three fp32 vectors and of the int64 step."""
    return 3 * 4 * size + 8


def apply_gradient(
    model: StageLayout, checkpoint: Checkpoint, gradient: QuantizedGradient, *, config: TrainingConfig, position: int
) -> Checkpoint:
    """Return the state after one AdamW step. `position` is the step's place in the learning rate schedule.

    Raises:
        NonFiniteError: The weights or the moments overflow.
    """
    lr = config.learning_rate_at(position)
    weights = torch.empty_like(checkpoint.weights)
    first_moment = torch.empty_like(weights)
    second_moment = torch.empty_like(weights)
    for chunk in split(model.size, _CHUNK):
        weights[chunk] = checkpoint.weights[chunk]
        first_moment[chunk] = checkpoint.first_moment[chunk]
        second_moment[chunk] = checkpoint.second_moment[chunk]
        adamw_step_(
            weights[chunk],
            gradient.dequantize(chunk),
            m=first_moment[chunk],
            v=second_moment[chunk],
            step=checkpoint.step,
            lr=lr,
            config=config,
            decay_mask=model.decay_mask[chunk].float(),
        )
        if not np.isfinite(weights[chunk].numpy()).all() or not np.isfinite(second_moment[chunk].numpy()).all():
            raise NonFiniteError("the optimizer step gives NaN or Inf")
    return Checkpoint(weights=weights, first_moment=first_moment, second_moment=second_moment, step=checkpoint.step + 1)
