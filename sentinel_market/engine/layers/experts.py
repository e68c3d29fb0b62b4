"""A deterministic mixture-of-experts forward pass, one expert at a time over stacked matrices.

The grouped kernels of `transformers` depend on the device and on installed packages, and `peft` adds an adapter to a
copy of all experts. Here each expert is two ordinary matrix products, and no sum depends on the order in which
threads finish. So a step repeats bit for bit. In shapes, n counts tokens, and k the experts of each token.
"""

from collections.abc import Callable, Mapping
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from sentinel_market.engine.layers.base_weights.layers import project_expert
from sentinel_market.engine.models.adapters import get_experts

_Adapter = tuple[tuple[Tensor, ...], tuple[Tensor, ...], float]
"""The matrices A [r, in] and B [out, r] of each expert, and the scale of their product."""


def run_experts_in_order(model: nn.Module) -> None:
    """Replace the forward pass of all experts in a model."""
    for experts in get_experts(model):
        experts.forward = MethodType(_run_experts, experts)


@torch.compiler.disable  # type: ignore[untyped-decorator]  # Each routing of the tokens would need its own graph.
def _run_experts(module: Any, hidden_states: Tensor, chosen: Tensor, weights: Tensor) -> Tensor:
    """Return the weighted sum of each token's experts: shape [n, D].

    Args:
        module: The experts, within one wrapper of `peft` for each matrix that has an adapter.
        hidden_states: Shape [n, D].
        chosen: The experts that the router has chosen: int64, shape [n, k].
        weights: The router's weight for each of them: shape [n, k].
    """
    experts, adapters = _unwrap(module)
    # Sort the pairs of a token and an expert by the expert. `order.argsort()` undoes that below.
    order = chosen.flatten().argsort(stable=True)  # [n * k]
    counts = torch.bincount(chosen.flatten(), minlength=experts.num_experts).tolist()
    inputs = hidden_states.index_select(0, order // chosen.shape[1])  # [n * k, D]
    gate_up = _make_projection(experts, "gate_up_proj", adapters)
    down = _make_projection(experts, "down_proj", adapters)
    outputs = []
    for index, rows in enumerate(torch.split(inputs, counts)):
        if len(rows):
            gated = experts._apply_gate(gate_up(index, rows))
            outputs.append(down(index, gated))
    by_token = torch.unflatten(torch.cat(outputs).index_select(0, order.argsort()), 0, chosen.shape)  # [n, k, D]
    return (by_token * weights.unsqueeze(2)).sum(dim=1, dtype=hidden_states.dtype)


def _unwrap(module: Any) -> tuple[Any, dict[str, _Adapter]]:
    """Return the experts within the wrappers of `peft`, and the adapters by the name of their matrix."""
    adapters = {}
    while hasattr(module, "base_layer"):
        down = module.lora_A["default"].weight.unflatten(0, (module.num_experts, -1))  # [E, r, in]
        up = module.lora_B["default"].weight.unflatten(1, (-1, module.num_experts))  # [out, r, E]
        up = up.permute(2, 0, 1).contiguous()
        adapters[module.parameter_name] = (down.unbind(), up.unbind(), module.scaling["default"])
        module = module.base_layer
    return module, adapters


def _make_projection(experts: Any, name: str, adapters: Mapping[str, _Adapter]) -> Callable[[int, Tensor], Tensor]:
    """Return a function that applies one expert's matrix, with its bias and its adapter: [rows, in] -> [rows, out]."""
    stack = getattr(experts, name)
    # Indexing a trained stack would give each expert a gradient of the whole stack's size.
    trained = stack.unbind() if stack.requires_grad else None

    def project(index: int, inputs: Tensor) -> Tensor:
        if trained is None:
            outputs = project_expert(experts, name, index, inputs)
        else:
            outputs = functional.linear(inputs, trained[index].T if experts.is_transposed else trained[index])
        if experts.has_bias:
            outputs = outputs + getattr(experts, f"{name}_bias")[index].to(outputs.dtype)
        if name in adapters:
            down, up, scale = adapters[name]
            outputs = outputs + functional.linear(functional.linear(inputs, down[index]), up[index]) * scale
        return outputs

    return project
