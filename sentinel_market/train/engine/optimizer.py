"""An AdamW that gives the same bits on every IEEE machine and with any number of threads.

A replay on another machine must reach the same weights, so the order of operations is fixed. Each operation on
the fp32 buffers is rounded once: there is no fused multiply-add and no fused kernel.
Scalars are computed in fp64, and are rounded to fp32 where they meet a tensor.
With t = checkpoint.step + 1 and lr = learning_rate_at(position), a step is:

1. m <- m * beta1                    m <- m + grad * (1 - beta1)
2. v <- v * beta2                    v <- v + (grad * grad) * (1 - beta2)
3. weights <- weights - (weights * mask) * (lr * weight_decay)          mask: 1 on matrices, else 0
4. d <- sqrt(v / (1 - beta2^t)) + eps
5. weights <- weights - (m / d) * (lr / (1 - beta1^t))

Powers are taken by repeated squaring, and the learning rate is rounded to 12 decimals, so that libm cannot differ.

`InnerAdamW` takes the same steps on the device, for a swarm's local steps. Its bits depend on the compute class.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.gradient import clipping_factor


def _power(base: float, exponent: int) -> float:
    """Return an integer power by repeated squaring. The last bit of `**` depends on the system."""
    result = 1.0
    while exponent:
        if exponent & 1:
            result *= base
        base *= base
        exponent >>= 1
    return result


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
    """Update `weights` and the moments `m` and `v` in place. All tensors are fp32, shape [N].

    Args:
        step: The number of earlier steps, for the bias correction.
        lr: The learning rate of this step.
        decay_mask: 1 where weight decay applies, and 0 elsewhere.
    """
    correction1 = 1.0 - _power(config.beta1, step + 1)
    correction2 = 1.0 - _power(config.beta2, step + 1)
    # numpy takes half the time of torch here. And on some processors the last bit of torch's square root is wrong.
    values, gradient, first, second, mask = (tensor.detach().numpy() for tensor in (weights, grad, m, v, decay_mask))
    fp32 = np.float32
    with np.errstate(all="ignore"):
        # The numbers refer to the formulas in the module's docstring. `term` is the only temporary array.
        # 1. Update the first moment, m.
        term = gradient * fp32(1.0 - config.beta1)
        first *= fp32(config.beta1)
        first += term
        # 2. Update the second moment, v.
        np.multiply(gradient, gradient, out=term)
        term *= fp32(1.0 - config.beta2)
        second *= fp32(config.beta2)
        second += term
        # 3. Decay the weights.
        if config.weight_decay:
            np.multiply(values, mask, out=term)
            term *= fp32(lr * config.weight_decay)
            values -= term
        # 4. Compute the denominator, d.
        np.divide(second, fp32(correction2), out=term)
        np.sqrt(term, out=term)
        term += fp32(config.eps)
        # 5. Update the weights.
        np.divide(first, term, out=term)
        term *= fp32(lr / correction1)
        values -= term


class InnerAdamW:
    """A fresh AdamW with gradient clipping, whose moments are on the device of the parameters.

    `torch.optim.AdamW` would use operations that the portable class lacks, and the system's `pow`.

    Args:
        decays: Whether weight decay applies, for each parameter.
    """

    def __init__(self, parameters: Sequence[Tensor], decays: Sequence[bool]) -> None:
        self._parameters = parameters
        self._decays = decays
        self._moments = [(torch.zeros_like(parameter), torch.zeros_like(parameter)) for parameter in parameters]
        self._num_steps = 0

    @torch.no_grad()
    def step(self, lr: float, config: TrainingConfig) -> float:
        """Apply the gradients and clear them. Return their norm before clipping, or raise NonFiniteError."""
        gradients = (parameter.grad for parameter in self._parameters)
        squares = [(grad * grad).sum() for grad in gradients if grad is not None]
        norm = math.sqrt(math.fsum(map(float, squares)))
        factor = clipping_factor(norm, config.max_grad_norm)
        self._num_steps += 1
        correction1 = 1.0 - _power(config.beta1, self._num_steps)
        correction2 = 1.0 - _power(config.beta2, self._num_steps)
        for parameter, decays, (m, v) in zip(self._parameters, self._decays, self._moments, strict=True):
            grad = parameter.grad
            if grad is None:  # No token has reached this expert.
                continue
            parameter.grad = None
            grad = grad * factor
            m.mul_(config.beta1).add_(grad * (1.0 - config.beta1))
            v.mul_(config.beta2).add_(grad.mul_(grad).mul_(1.0 - config.beta2))
            if decays:
                parameter.mul_(1.0 - lr * config.weight_decay)
            denominator = (v * (1.0 / correction2)).sqrt().add_(config.eps)
            parameter.sub_((m / denominator).mul_(lr / correction1))
        return norm
