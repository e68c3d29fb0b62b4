"""An AdamW that gives the same bits on every IEEE machine and with any number of threads.

Verifiers repeat each optimizer step of a worker, and must get the same weights. So the order of operations is part of
the protocol. Each operation on the fp32 buffers is rounded once: there is no fused multiply-add and no fused kernel.
Scalars are computed in fp64, and are rounded to fp32 where they meet a tensor.
With t = checkpoint.step + 1 and lr = learning_rate_at(position), a step is:

1. m <- m * beta1                    m <- m + grad * (1 - beta1)
2. v <- v * beta2                    v <- v + (grad * grad) * (1 - beta2)
3. weights <- weights - (weights * mask) * (lr * weight_decay)          mask: 1 on matrices, else 0
4. d <- sqrt(v / (1 - beta2^t)) + eps
5. weights <- weights - (m / d) * (lr / (1 - beta1^t))

Powers are taken by repeated squaring, and the learning rate is rounded to 12 decimals, so that libm cannot differ.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class AdamWConfig:
    """The settings of the optimizer and its schedule; `step` counts from 0."""

    learning_rate: float
    min_learning_rate: float
    warmup_steps: int
    total_steps: int
    steps_before: int = 0
    """The steps of the jobs that this one continues. They count in `warmup_steps` and `total_steps`."""
    beta1: float = 0.9
    beta2: float = 0.95
    eps: float = 1e-8
    weight_decay: float = 0.1

    def validate(self) -> list[str]:
        """Return every problem of the settings. The list is empty if they can be used."""
        problems = []
        if not 0 < self.learning_rate < math.inf:
            problems.append(f"learning_rate is {self.learning_rate}; it must be positive")
        if not 0 <= self.min_learning_rate <= self.learning_rate:
            problems.append(f"min_learning_rate is {self.min_learning_rate}; it must lie in 0..learning_rate")
        if self.total_steps < 1:
            problems.append(f"total_steps is {self.total_steps}; it must be at least 1")
        if not 0 <= self.warmup_steps <= self.total_steps:
            problems.append(f"warmup_steps is {self.warmup_steps}; it must lie in 0..total_steps")
        if not 0 <= self.steps_before <= max(self.total_steps, 0):
            problems.append(f"steps_before is {self.steps_before}; it must lie in 0..total_steps")
        for name, beta in (("beta1", self.beta1), ("beta2", self.beta2)):
            if not 0 <= beta < 1:
                problems.append(f"{name} is {beta}; it must lie in 0 <= {name} < 1")
        if not 0 < self.eps < math.inf:
            problems.append(f"eps is {self.eps}; it must be positive")
        if not 0 <= self.weight_decay < math.inf:
            problems.append(f"weight_decay is {self.weight_decay}; it must not be negative")
        return problems

    def learning_rate_at(self, step: int) -> float:
        """Return the rate of a step: a linear warm-up, then a cosine down to `min_learning_rate` at the last step."""
        step += self.steps_before
        if step < self.warmup_steps:
            return round(self.learning_rate * (step + 1) / self.warmup_steps, 12)
        last = self.total_steps - 1
        span = last - self.warmup_steps
        progress = min(1.0, (step - self.warmup_steps) / span) if span > 0 else 1.0
        share = 0.5 * (1.0 + _cosine(math.pi * progress))
        return round(self.min_learning_rate + (self.learning_rate - self.min_learning_rate) * share, 12)


def _cosine(x: float) -> float:
    """Return the cosine of x from 0 to pi by its Taylor series. The last bit of `math.cos` depends on the system."""
    result = 1.0
    for n in range(32, 0, -2):
        result = 1.0 - result * x * x / (n * (n - 1))
    return result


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
    config: AdamWConfig,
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
        # The numbers are those of the formulas in the module's docstring. `term` is the only temporary array.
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
