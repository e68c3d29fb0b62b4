"""Serialize the outputs of a step for other machines, as one safetensors blob per message.

An update holds the step's quantized gradient. A tensor message holds what a stage passes to its neighbour for one
microbatch: an activation, or the gradient of its input.

The readers here bound the size and check the gradient. The caller must check the shapes of all other tensors.
"""

from __future__ import annotations

from dataclasses import fields, replace

import torch
from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction, Shape, boundary_bytes
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.codecs.boundaries import get_codec
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE, QuantizedGradient
from sentinel_market.engine.values.gradient import MicrobatchOutput, present_tensors
from sentinel_market.engine.values.tensors import file_limit, load_tensors, pop_prefixed, save_tensors, with_prefix
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.mapped import Blob

# The most tensors in a tensor message: an activation or an input gradient, and the losses.
_MAX_OUTPUT_TENSORS = 2
_STEP_LOSSES = "losses.steps"
_CLEARS_MOMENTUM = "clears_momentum"


def encode_update(update: Update) -> Blob:
    """Return the blob of an update: its gradient, with the losses of a last stage."""
    assert update.gradient is not None
    tensors = update.gradient.to_tensors()
    for index, output in enumerate(update.outputs):
        if output.losses is not None:
            tensors[f"losses.{index}"] = output.losses
    if update.step_losses is not None:
        tensors[_STEP_LOSSES] = update.step_losses
    return save_tensors(tensors)


def max_update_bytes(model: StageLayout, config: TrainingConfig) -> int:
    """Return the size limit of an update's blob."""
    return file_limit(_max_update_tensors(config), _update_payload_bytes(model, config))


def decode_update(data: Blob, model: StageLayout, batch: Batch, *, config: TrainingConfig) -> Update:
    """Read an untrusted update. Its outputs hold only the losses, because activations travel in blobs of their own.

    Raises:
        MalformedError: The data is not an update of this stage.
    """
    tensors = _load_update(data, model, config)
    indices = range(len(batch.microbatches))
    outputs = tuple(MicrobatchOutput(losses=tensors.pop(f"losses.{index}", None)) for index in indices)
    step_losses = tensors.pop(_STEP_LOSSES, None)
    gradient = QuantizedGradient.from_tensors(tensors, size=model.size, bits=config.bits)
    return Update(outputs, gradient, num_steps=batch.num_steps, step_losses=step_losses)


def decode_gradient(data: Blob, model: StageLayout, config: TrainingConfig) -> QuantizedGradient:
    """Read only the gradient of an untrusted update. Raises MalformedError."""
    tensors = _load_update(data, model, config)
    gradient = {name: tensor for name, tensor in tensors.items() if not name.startswith("losses.")}
    return QuantizedGradient.from_tensors(gradient, size=model.size, bits=config.bits)


def encode_merged(merged: QuantizedGradient, *, clears_momentum: bool = False) -> Blob:
    """Return the blob of a swarm's merged update. With `Merge.clears_momentum`, it has one more tensor as a marker.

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
    """Return the settings with which `max_update_bytes` bounds a swarm's merged update."""
    return replace(config, bits=config.merged_bits)


def save_output(output: MicrobatchOutput) -> Blob:
    """Return the blob of a tensor message, from an encoded output."""
    return save_tensors(present_tensors(output))


def max_output_bytes(model: StageLayout, config: TrainingConfig) -> int:
    """Return the size limit of a tensor message's blob."""
    return file_limit(_MAX_OUTPUT_TENSORS, _output_payload_bytes(model, config))


def load_output(data: Blob, model: StageLayout, config: TrainingConfig) -> MicrobatchOutput:
    """Read the blob of an untrusted tensor message. The caller must check its codes.

    Raises:
        MalformedError: The data does not hold the outputs of a microbatch.
    """
    # A step has thousands of these blobs, so they are copied. Otherwise each large one would keep a file open.
    tensors = load_tensors(
        bytes(data), max_tensors=_MAX_OUTPUT_TENSORS, max_payload_bytes=_output_payload_bytes(model, config)
    )
    if not tensors.keys() <= {field.name for field in fields(MicrobatchOutput)}:
        raise MalformedError("the tensors are not the outputs of a microbatch")
    return MicrobatchOutput(**tensors)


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
    return load_tensors(
        data, max_tensors=_max_update_tensors(config), max_payload_bytes=_update_payload_bytes(model, config)
    )


def _max_update_tensors(config: TrainingConfig) -> int:
    """Count the gradient's codes and scales, and the losses of at most `batch_size` microbatches."""
    return 2 + config.batch_size


def _update_payload_bytes(model: StageLayout, config: TrainingConfig) -> int:
    """Return the most bytes of an update's tensors: the codes, an fp32 scale per block, and the losses."""
    gradient_bytes = model.size * config.bits // 8 + 4 * model.size // BLOCK_SIZE
    num_losses = max(config.batch_size * model.section.seq_len, config.local_steps)  # A local step has one loss.
    return gradient_bytes + 4 * num_losses


def _output_payload_bytes(model: StageLayout, config: TrainingConfig) -> int:
    """Return the most bytes of an activation and of the losses. A gradient is never larger than the activation."""
    rows = min(config.microbatch_size, config.batch_size)
    length = model.section.seq_len
    return boundary_bytes(config, (rows, length, model.section.dim), "forward") + 4 * rows * length
