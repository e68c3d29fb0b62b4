"""The AdamW of a local run without rounds. Start at `apply_gradient`.

It gives the same bits on every IEEE CPU or GPU, and with any number of threads. So the devices of a run keep the same
weights, and the optimizer can move between a GPU and the host. The order of operations is fixed. Each operation on
the fp32 buffers is rounded once: there is no fused multiply-add and no fused kernel.
Scalars are computed in fp64, and are rounded to fp32 where they meet a tensor.
With t = checkpoint.step + 1 and lr = learning_rate_at(position), a step is:

1. m <- m * beta1                    m <- m + grad * (1 - beta1)
2. v <- v * beta2                    v <- v + (grad * grad) * (1 - beta2)
3. weights <- weights - (weights * mask) * (lr * weight_decay)          mask: 1 on matrices, else 0
4. d <- sqrt(v / (1 - beta2^t)) + eps
5. weights <- weights - (m / d) * (lr / (1 - beta1^t))

Powers are taken by repeated squaring, and the learning rate is rounded to 12 decimals, so that libm cannot differ.
"""

from dataclasses import replace
from typing import Final

import torch
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.conformance.vectors import (
    CONFIG,
    compute_digests,
    digest_results,
    load_vectors,
    make_gradient,
    normals,
)
from sentinel_market.engine.optim.inner_optimizer import integer_power
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.values.arrays import as_array, divide, map_chunks, sqrt
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.engine.values.tensors import NonFiniteError, is_finite

_KNOWN_DIGEST: Final = "828aaf8ac2040130313a3371f90db70a1b5f31fa0fce8cf04a1dc0a2c8de280e"
"""The digest of the test vector in `check_optimizer`."""


def with_moments(checkpoint: Checkpoint) -> Checkpoint:
    """Return the state if it has AdamW's moments, and otherwise its weights with a fresh optimizer."""
    if len(checkpoint.second_moment):
        return checkpoint
    weights = checkpoint.weights.clone()  # Large weights are memory-mapped and read-only.
    return Checkpoint(
        weights=weights, first_moment=torch.zeros_like(weights), second_moment=torch.zeros_like(weights), step=0
    )


def make_decay_mask(model: StageLayout) -> Tensor:
    """Return a bool tensor [N] that is true where weight decay applies."""
    mask = torch.zeros(model.size, dtype=torch.bool)
    for spec in model.specs:
        spec.view(mask).fill_(spec.decay)
    return mask


def apply_gradient(
    checkpoint: Checkpoint, gradient: QuantizedGradient, *, decay_mask: Tensor, config: TrainingConfig, position: int
) -> Checkpoint:
    """Return a new state after one AdamW step. The state, the gradient and the mask are on one device.

    Args:
        checkpoint: A result of `with_moments`, or of this function.
        position: The step's place in the learning rate schedule.

    Raises:
        NonFiniteError: The weights or the moments overflow.
    """
    lr = config.learning_rate_at(position)
    state = checkpoint.clone()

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

    map_chunks(step_chunk, len(state.weights), on_host=state.weights.is_cpu)
    if not (is_finite(state.weights) and is_finite(state.second_moment)):
        raise NonFiniteError("the optimizer step gives NaN or Inf")
    return replace(state, step=state.step + 1)


def adamw_step_(
    weights: Tensor,
    grad: Tensor,
    *,
    m: Tensor,
    v: Tensor,
    step: int,
    lr: float,
    config: TrainingConfig,
    decay_mask: Tensor,
) -> None:
    """Update `weights` and the moments `m` and `v` in place. All tensors are fp32, shape [N], on one device.

    Args:
        step: The number of earlier steps, for the bias correction.
        lr: The learning rate of this step.
        decay_mask: 1 where weight decay applies, and 0 elsewhere. It may be bool.
    """
    correction1 = 1.0 - integer_power(config.beta1, step + 1)
    correction2 = 1.0 - integer_power(config.beta2, step + 1)
    values, gradient, first, second, mask = map(as_array, (weights, grad, m, v, decay_mask))
    # The numbers refer to the formulas in the module's docstring. Operations are in place where they can be,
    # because each new array pushes the others out of a CPU's cache.
    # 1. Update the first moment, m.
    first *= config.beta1
    first += gradient * (1.0 - config.beta1)
    # 2. Update the second moment, v.
    term = gradient * gradient
    term *= 1.0 - config.beta2
    second *= config.beta2
    second += term
    # 3. Decay the weights.
    if config.weight_decay:
        term = values * mask
        term *= lr * config.weight_decay
        values -= term
    # 4. Compute the denominator, d.
    term = sqrt(divide(second, correction2))
    term += config.eps
    # 5. Update the weights.
    term = first / term
    term *= lr / correction1
    values -= term


def check_optimizer(device: str) -> None:
    """Raise RuntimeError unless the device clips, quantizes, merges and steps with the known bits."""
    for name, digest in compute_digests(["device/"], device):
        if digest != load_vectors()["digests"][name]:
            raise RuntimeError(f"the self-test gives wrong bits in {name}")
    gradient = make_gradient().to(device)
    weights = normals("weights", len(gradient)).to(device)
    m, v = torch.zeros_like(gradient), torch.zeros_like(gradient)
    mask = torch.ones_like(gradient)
    for step in range(CONFIG.steps):
        lr = CONFIG.learning_rate_at(step)
        adamw_step_(weights, gradient.roll(step), m=m, v=v, step=step, lr=lr, config=CONFIG, decay_mask=mask)
    if digest_results([weights, m, v]) != _KNOWN_DIGEST:
        raise RuntimeError("the self-test gives wrong bits in AdamW")
