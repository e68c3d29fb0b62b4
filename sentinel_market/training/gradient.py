"""The one way to compute a step's gradient. Workers, verifiers and arbitrators all use it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from sentinel_market.training.batches import Batch, Microbatch
from sentinel_market.training.config import Precision, TrainingConfig
from sentinel_market.training.model import StageModel
from sentinel_market.training.objectives import OBJECTIVES
from sentinel_market.training.quantization import BLOCK_SIZE
from sentinel_market.training.tensors import NonFiniteError, is_finite

_AUTOCAST_TYPES: Mapping[Precision, torch.dtype | None] = {"fp32": None}


@dataclass(frozen=True)
class MicrobatchOutput:
    """What a stage computes from one microbatch. All tensors are fp32 and on the CPU.

    Attributes:
        losses: Shape [n], in nats, one for each target. Only the last stage has them.
        activation: Shape [B, T, D], for the next stage.
        input_gradient: Shape [B, T, D], for the previous stage.
    """

    losses: Tensor | None = None
    activation: Tensor | None = None
    input_gradient: Tensor | None = None


def present_tensors(item: Microbatch | MicrobatchOutput) -> dict[str, Tensor]:
    """Return the fields that hold a tensor, by name."""
    return {name: tensor for name, tensor in vars(item).items() if tensor is not None}


def compute_gradient(
    model: StageModel, weights: Tensor, batch: Batch, *, config: TrainingConfig
) -> tuple[tuple[MicrobatchOutput, ...], Tensor]:
    """Return the outputs of each microbatch, and the clipped gradient [N] of the mean loss at these weights [N].

    A pipeline worker, whose microbatches arrive one by one, makes the three calls of this function itself.

    Raises:
        NonFiniteError: An output or the gradient contains NaN or Inf.
    """
    model.load_weights(weights)
    outputs = tuple(
        run_microbatch(model, microbatch, config, num_targets=batch.num_targets) for microbatch in batch.microbatches
    )
    return outputs, clip_gradient(model.accumulated_gradient(), config.clipping_bound(model.num_stages))


def run_microbatch(
    model: StageModel, microbatch: Microbatch, config: TrainingConfig, *, num_targets: int | None
) -> MicrobatchOutput:
    """Run one microbatch forward and, if it can, backward. The model accumulates the gradient of its weights.

    Args:
        num_targets: The targets of the whole step. With None only the forward pass runs, as for a held-out loss.

    Raises:
        NonFiniteError: An output contains NaN or Inf.
    """
    runs_backward = num_targets is not None and (model.is_last or microbatch.output_gradient is not None)
    inputs = Microbatch(
        **{name: value.detach().to(model.device) for name, value in present_tensors(microbatch).items()}
    )
    if inputs.activation is not None:
        inputs.activation.requires_grad_(runs_backward)

    dtype = _AUTOCAST_TYPES[config.precision]
    with torch.set_grad_enabled(runs_backward), torch.autocast(model.device.type, dtype, enabled=dtype is not None):
        if model.is_last:
            result = OBJECTIVES[config.objective](model, inputs)
        else:
            result = model(inputs.tokens, inputs.activation)
    if runs_backward and num_targets is not None:
        result_gradient = torch.full_like(result, 1 / num_targets) if model.is_last else inputs.output_gradient
        torch.autograd.backward(result, result_gradient)

    tensors = {"losses" if model.is_last else "activation": result}
    if inputs.activation is not None and inputs.activation.grad is not None:
        tensors["input_gradient"] = inputs.activation.grad
    if not all(is_finite(tensor) for tensor in tensors.values()):
        raise NonFiniteError(f"an output of stage {model.stage} contains NaN or Inf")
    return MicrobatchOutput(**{name: tensor.detach().cpu() for name, tensor in tensors.items()})


def gradient_norm(gradient: Tensor) -> float:
    """Return the Euclidean norm of a gradient [N]. Blocks are added in fp64, so that a long sum keeps its digits."""
    return float(gradient.view(-1, BLOCK_SIZE).norm(dim=1).double().norm())


def clip_gradient(gradient: Tensor, bound: float) -> Tensor:
    """Scale a gradient [N] down to the norm `bound`, by the formula of `torch.nn.utils.clip_grad_norm_`.

    Raises:
        NonFiniteError: The norm is NaN or overflows.
    """
    norm = gradient_norm(gradient)
    if not math.isfinite(norm):
        raise NonFiniteError("the norm of the gradient is NaN or Inf")
    factor = bound / (norm + 1e-6)
    return gradient if factor >= 1 else gradient * factor
