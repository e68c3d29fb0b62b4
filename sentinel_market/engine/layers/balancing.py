"""The load-balancing loss of a mixture of experts whose routers are trained.

Each router has a loss of its own on each microbatch, and their mean is weighted by the model's `router_aux_loss_coef`.
`transformers` pools the tokens of all layers first, which a pipeline stage could not replay alone.
The loss only adds to the gradient, so the losses that a step reports stay cross-entropies.
In shapes, n counts tokens, E the experts of a layer, and k those of each token.

Source: Fedus et al., "Switch Transformers", https://arxiv.org/abs/2101.03961, equations 4 to 6.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.corpus.sequences import IGNORED
from sentinel_market.engine.models.architecture import get_meta_model

_Routing = tuple[Tensor, Tensor, Tensor]
"""A router's output: its logits [n, E], the weights of the chosen experts [n, k], and their indices [n, k]."""


def get_routers(module: nn.Module) -> list[nn.Module]:
    """Return the router of each layer that has experts. Gemma 4's routers are never trained, and are left out."""
    return [child for child in module.modules() if type(child).__name__.endswith("TopKRouter")]


def get_balancing_coefficient(model: ModelSection) -> float:
    """Return the weight of the load-balancing loss. It is 0 if no router is trained."""
    return 0.0 if model.is_lora else getattr(get_meta_model(model).config, "router_aux_loss_coef", 0.0)


def compute_balancing_loss(logits: Tensor, chosen: Tensor) -> Tensor:
    """Return one router's loss, from its logits [n, E] and its choices [n, k]. An even load gives k."""
    num_tokens, num_experts = logits.shape
    load = torch.bincount(chosen.flatten(), minlength=num_experts).float() / num_tokens
    mean_probabilities = logits.float().softmax(dim=1).mean(dim=0)
    return (load * mean_probabilities).sum() * num_experts


class LoadBalancer:
    """Adds the load-balancing loss to the backward passes of `transformer`, which may be one stage of `model`."""

    def __init__(self, model: ModelSection, transformer: nn.Module) -> None:
        self._coefficient = get_balancing_coefficient(model)
        self._targets: Tensor | None = None
        self._num_targets: int | None = None
        if self._coefficient:
            self._num_routers = len(get_routers(get_meta_model(model)))
            for router in get_routers(transformer):
                router.register_forward_hook(self._add_loss)

    @contextmanager
    def balancing(self, targets: Tensor, num_targets: int | None) -> Iterator[None]:
        """Balance one microbatch in this block, which must also cover any recomputation of a layer.

        Args:
            targets: `Microbatch.targets`. Only tokens with a target count, which leaves out padding.
            num_targets: The targets of the whole step, or None for an evaluation.
        """
        self._targets, self._num_targets = targets, num_targets
        try:
            yield
        finally:
            self._targets = self._num_targets = None

    @torch.compiler.disable  # type: ignore[untyped-decorator]  # The number of targets depends on the data.
    def _add_loss(self, _router: nn.Module, _inputs: object, routing: _Routing) -> _Routing:
        if self._targets is None or self._num_targets is None:
            return routing
        logits, weights, chosen = routing
        rows = (self._targets.flatten() != IGNORED).nonzero().squeeze(1).to(logits.device)
        loss = compute_balancing_loss(logits.index_select(0, rows), chosen.index_select(0, rows))
        share_of_step = len(rows) / self._num_targets
        weighted_loss = loss * (self._coefficient * share_of_step / self._num_routers)
        return logits, _WithLoss.apply(weights, weighted_loss), chosen


class _WithLoss(torch.autograd.Function):
    """Passes a tensor on. A backward pass that reaches it also differentiates a scalar fp32 loss."""

    @staticmethod
    def forward(_context: Any, tensor: Tensor, _loss: Tensor) -> Tensor:
        return tensor.clone()

    @staticmethod
    def backward(_context: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        return gradient, gradient.new_ones((), dtype=torch.float32)
