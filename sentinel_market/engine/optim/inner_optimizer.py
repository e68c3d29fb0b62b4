"""The inner optimizer of a swarm's local steps: AdamW, or Muon for the hidden matrices with AdamW for the rest.

It starts without any state in each update, so a verifier can replay the update from the weights alone. It runs on the
device, and its bits depend on the compute class. `torch.optim` would use operations that the portable class lacks.

Each decoder layer, the embedding and the head is a *parameter group*, whose gradient is clipped on its own.
So `stages.offloading` can step a layer before the gradients of the earlier layers exist.

Sources: Jordan et al., "Muon: An optimizer for hidden layers in neural networks",
https://kellerjordan.github.io/posts/muon/. The scale of its steps is from Liu et al., https://arxiv.org/abs/2502.16982.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, NamedTuple

import torch
from torch import Tensor

from sentinel_market.engine.compute.chunks import TABLE_CHUNK
from sentinel_market.engine.compute.mapped import join_tensors
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.models.layout import EMBEDDING, HEAD, ParameterSpec
from sentinel_market.engine.optim.optimizer import integer_power
from sentinel_market.engine.values.gradient import clipping_factor
from sentinel_market.engine.values.precision import DTYPES

_NEWTON_SCHULZ_STEPS: Final = 5
_NEWTON_SCHULZ_COEFFICIENTS: Final = (3.4445, -4.775, 2.0315)
_MUON_RMS: Final = 0.2
"""The root mean square of Muon's step, in learning rates. AdamW's is similar, so one learning rate serves both."""


class Chunk(NamedTuple):
    """The part of a parameter that the optimizer updates at a time.

    Attributes:
        position: Its index among the chunks of the parameter. Only the embedding and the head have several.
        state: Its weights, followed by its moments.
    """

    spec: ParameterSpec
    position: int
    state: Sequence[Tensor]


class InnerOptimizer:
    """Clips the gradients of the trained parameters, and applies them.

    Args:
        parameters: The tensors that get the gradients.
        weights: The tensors that hold the weights, if the parameters do not. The moments are on the same device.
    """

    def __init__(
        self,
        parameters: dict[ParameterSpec, Tensor],
        config: TrainingConfig,
        weights: dict[ParameterSpec, Tensor] | None = None,
    ) -> None:
        self.weights = weights or parameters
        self._parameters = parameters
        self._config = config
        self._num_steps = 0
        self._lr = 0.0
        self._saved: list[tuple[Tensor, Tensor]] = []  # Each saved tensor, and its values on the disk.
        self._moments: dict[ParameterSpec, list[Tensor]] = {}
        self._groups: dict[int, list[ParameterSpec]] = defaultdict(list)
        for spec, weight in self.weights.items():
            num_moments = 1 if self._uses_muon(spec) else 2
            self._moments[spec] = [torch.zeros_like(weight) for _ in range(num_moments)]
            self._groups[spec.layer].append(spec)

    def start_step(self, lr: float) -> None:
        """Begin a step with this learning rate. `step_all_groups`, or `step_group` for each group, completes it."""
        self._num_steps += 1
        self._lr = lr

    def step_all_groups(self) -> float:
        """Step the groups in the order of the backward pass, and return the norm of the whole gradient.

        Raises:
            NonFiniteError: See `step_group`. The groups before the failing one have been stepped, as in a streamed
                stage. An audit hashes those weights.
        """
        norms = []
        for layer in reversed(self._groups):
            norms.append(self.step_group(layer, self.list_chunks(layer)))
        return math.hypot(*norms)

    def list_chunks(self, layer: int) -> list[Chunk]:
        """Return the chunks of the group with this `ParameterSpec.layer`. They are views of the optimizer's state."""
        chunks = []
        for spec in self._groups.get(layer, ()):
            parts = [_split(spec, tensor.detach()) for tensor in (self.weights[spec], *self._moments[spec])]
            for position, state in enumerate(zip(*parts, strict=True)):
                chunks.append(Chunk(spec, position, state))
        return chunks

    def step_group(self, layer: int, chunks: Iterable[Chunk]) -> float:
        """Apply the gradients of a group to its chunks, and clear them. Return their norm before clipping.

        Args:
            chunks: The result of `list_chunks`, or copies of those chunks on the device of the gradients.

        Raises:
            NonFiniteError: The norm is NaN or Inf. No chunk has changed.
        """
        gradients = {}
        # The head has no group if it is tied to the embedding, and the final norm has no weights.
        for spec in self._groups.get(layer, ()):
            parameter = self._parameters[spec]
            if parameter.grad is not None:  # Otherwise no token has reached this expert.
                gradients[spec] = _split(spec, parameter.grad.contiguous())  # A sum's bits depend on the layout.
                parameter.grad = None
        squares = [(part * part).sum() for parts in gradients.values() for part in parts]
        norm = math.sqrt(math.fsum(map(float, squares)))
        factor = clipping_factor(norm, self._config.clipping_bound(len(self._groups)))
        for spec, position, (weight, *moments) in chunks:
            if spec not in gradients:
                continue
            if spec.decay:
                weight.mul_(1.0 - self._lr * self._config.weight_decay)
            compute_step = self._muon_step if self._uses_muon(spec) else self._adamw_step
            weight.sub_(compute_step(gradients[spec][position] * factor, moments, self._lr))
        return norm

    def save_to_disk(self) -> None:
        """Move the weights and the moments into a file, unless they are there already. Raises DiskError."""
        if self._saved:
            return
        state = [*self.weights.values(), *chain.from_iterable(self._moments.values())]
        parts = torch.split(join_tensors(state), [tensor.numel() for tensor in state])
        for tensor, part in zip(state, parts, strict=True):
            self._saved.append((tensor, part.view(tensor.shape)))
            if not tensor.requires_grad:  # The model goes on using its parameters.
                tensor.data = tensor.new_empty(0)

    def restore(self) -> None:
        """Put back what `save_to_disk` has saved, if anything."""
        for tensor, values in self._saved:
            tensor.data = values.to(tensor.device, copy=True)
        self._saved.clear()

    def _uses_muon(self, spec: ParameterSpec) -> bool:
        return self._config.optimizer == "muon" and spec.is_hidden_matrix

    def _adamw_step(self, grad: Tensor, moments: Sequence[Tensor], lr: float) -> Tensor:
        """Update both moments, and return what to subtract from the weights. This overwrites `grad`."""
        config = self._config
        m, v = moments
        m.mul_(config.beta1).add_(grad * (1.0 - config.beta1))
        v.mul_(config.beta2).add_(grad.mul_(grad).mul_(1.0 - config.beta2))
        correction1 = 1.0 - integer_power(config.beta1, self._num_steps)
        correction2 = 1.0 - integer_power(config.beta2, self._num_steps)
        denominator = (v * (1.0 / correction2)).sqrt().add_(config.eps)
        return (m / denominator).mul_(lr / correction1)

    def _muon_step(self, grad: Tensor, moments: Sequence[Tensor], lr: float) -> Tensor:
        """Update the Nesterov momentum, and return what to subtract from the weights. This overwrites `grad`."""
        config = self._config
        [momentum] = moments
        momentum.mul_(config.beta1).add_(grad)
        direction = orthogonalize(grad.add_(momentum * config.beta1), config)
        # The elements of an orthogonal matrix have a root mean square of 1 / sqrt(its longer side).
        return direction.mul_(lr * _MUON_RMS * math.sqrt(max(grad.shape)))


def _split(spec: ParameterSpec, tensor: Tensor) -> Sequence[Tensor]:
    """Return the chunks of a tensor that has a parameter's shape. Muon and a streamed layer need whole parameters."""
    is_table = spec.layer in (EMBEDDING, HEAD) and not spec.is_hidden_matrix
    return torch.split(tensor.view(-1), TABLE_CHUNK) if is_table else [tensor]


def orthogonalize(matrix: Tensor, config: TrainingConfig) -> Tensor:
    """Return an fp32 matrix with the same singular vectors, whose singular values are near 1 unless they were tiny.

    This is the Newton-Schulz iteration, with products in `config.precision`. A matrix of zeros stays zero.
    """
    rows, columns = matrix.shape
    if rows > columns:  # The transpose has the smaller Gram matrix.
        return orthogonalize(matrix.T, config).T
    # The iteration needs singular values of at most 1, and none exceeds the Frobenius norm.
    norm = (matrix * matrix).sum().sqrt()
    x = (matrix / (norm + config.eps)).to(DTYPES[config.precision])
    a, b, c = _NEWTON_SCHULZ_COEFFICIENTS
    for _ in range(_NEWTON_SCHULZ_STEPS):
        gram = x @ x.T
        x = a * x + (b * gram + c * (gram @ gram)) @ x
    return x.float()
