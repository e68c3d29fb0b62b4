"""An AdamW that gives the same bits on every IEEE CPU or GPU, and with any number of threads.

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

A swarm's local steps use `inner_optimizer` instead, whose bits depend on the compute class.
"""

from __future__ import annotations

from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.values.arrays import as_array, divide, sqrt


def integer_power(base: float, exponent: int) -> float:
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
