"""Serialize updates, and the tensors between pipeline stages, as one safetensors blob each.

The readers take untrusted bytes. They bound the size, and check the codes.
"""

from dataclasses import replace

import torch
from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction, Shape, boundary_bytes
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.codecs.boundaries import get_codec
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE, QuantizedGradient
from sentinel_market.engine.values.tensors import file_limit, load_tensors, pop_prefixed, save_tensors, with_prefix
from sentinel_market.utils.mapped import Blob

# These are the codes, the scales, and either the losses or the marker of `encode_merged`.
_MAX_UPDATE_TENSORS = 3
_STEP_LOSSES = "losses.steps"
_CLEARS_MOMENTUM = "clears_momentum"


def encode_update(update: Update) -> Blob:
    """Return the blob of an update: its pseudo-gradient, with the losses of a last stage."""
    tensors = update.gradient.to_tensors()
    if update.step_losses is not None:
        tensors[_STEP_LOSSES] = update.step_losses
    return save_tensors(tensors)


def max_update_bytes(model: StageLayout, config: TrainingConfig) -> int:
    """Return the size limit of an update's blob."""
    return file_limit(_MAX_UPDATE_TENSORS, _update_payload_bytes(model, config))


def decode_update(data: Blob, model: StageLayout, steps: LocalSteps, *, config: TrainingConfig) -> Update:
    """Read an untrusted update of these steps. The caller must check the shape of its losses.

    Raises:
        MalformedError: The data is not an update of this stage.
    """
    tensors = _load_update(data, model, config)
    step_losses = tensors.pop(_STEP_LOSSES, None)
    gradient = QuantizedGradient.from_tensors(tensors, size=model.size, bits=config.bits)
    return Update(gradient, num_steps=steps.num_steps, step_losses=step_losses)


def decode_gradient(data: Blob, model: StageLayout, config: TrainingConfig) -> QuantizedGradient:
    """Read only the pseudo-gradient of an untrusted update. Raises MalformedError."""
    tensors = _load_update(data, model, config)
    tensors.pop(_STEP_LOSSES, None)
    return QuantizedGradient.from_tensors(tensors, size=model.size, bits=config.bits)


def encode_merged(merged: QuantizedGradient, *, clears_momentum: bool = False) -> Blob:
    """Return the blob of a merged update. With `Merge.clears_momentum`, it has one more tensor as a marker.

    The tensor names have a prefix, so that the blob differs from a worker's update even if only one worker delivered.
    """
    tensors = merged.to_tensors()
    if clears_momentum:
        tensors[_CLEARS_MOMENTUM] = torch.ones(1)
    return save_tensors(with_prefix("merged", tensors))


def decode_merged(data: Blob, model: StageLayout, config: TrainingConfig) -> tuple[QuantizedGradient, bool]:
    """Read an untrusted merged update, and whether it clears the outer momentum. Raises MalformedError."""
    tensors = pop_prefixed("merged", _load_update(data, model, merged_config(config)))
    clears_momentum = tensors.pop(_CLEARS_MOMENTUM, None) is not None
    return QuantizedGradient.from_tensors(tensors, size=model.size, bits=config.merged_bits), clears_momentum


def merged_config(config: TrainingConfig) -> TrainingConfig:
    """Return the settings with which `max_update_bytes` bounds a merged update."""
    return replace(config, bits=config.merged_bits)


def save_boundary(direction: Direction, codes: Tensor) -> bytes:
    """Return the bytes in which the codes of a microbatch's activation or gradient go through the relay."""
    return bytes(save_tensors({direction: codes}))


def load_boundary(data: Blob, direction: Direction, shape: Shape, config: TrainingConfig) -> Tensor:
    """Read the untrusted result of `save_boundary`, and return the codes of a tensor of this shape.

    Raises:
        MalformedError: The data holds anything else, or the tensor is not finite.
    """
    tensors = load_tensors(bytes(data), max_tensors=1, max_payload_bytes=boundary_bytes(config, shape, direction))
    return get_codec(config, direction).require_valid(tensors.get(direction), "the tensor", shape)


def _load_update(data: Blob, model: StageLayout, config: TrainingConfig) -> dict[str, Tensor]:
    return load_tensors(data, max_tensors=_MAX_UPDATE_TENSORS, max_payload_bytes=_update_payload_bytes(model, config))


def _update_payload_bytes(model: StageLayout, config: TrainingConfig) -> int:
    """Return the most bytes of an update's tensors: the codes, an fp32 scale per block, and a loss per step."""
    gradient_bytes = model.size * config.bits // 8 + 4 * model.size // BLOCK_SIZE
    return gradient_bytes + 4 * config.local_steps
