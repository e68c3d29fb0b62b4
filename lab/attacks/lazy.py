"""Shortcuts of lazy workers, which compute something cheaper than the real step and publish its results."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn
from torch.nn import functional

from sentinel_market.engine.models.architecture import get_layers
from sentinel_market.engine.stages.model import StageModel


def _round_mantissa(tensor: Tensor, bits: int) -> Tensor:
    """Round to `bits` mantissa bits, not counting the implicit leading bit."""
    mantissa, exponent = torch.frexp(tensor)
    scale = 2.0 ** (bits + 1)
    return torch.ldexp((mantissa * scale).round() / scale, exponent)


def _round_to_int8(tensor: Tensor) -> Tensor:
    """Round to 8 bits, with one scale for each group of up to 64 elements of a row."""
    groups = tensor.float().view(-1, math.gcd(tensor.shape[-1], 64))
    scales = groups.abs().amax(dim=1, keepdim=True).clamp(min=1e-12) / 127
    return ((groups / scales).round() * scales).view_as(tensor).to(tensor.dtype)


def _linear_surrogate(inputs: Tensor, outputs: Tensor) -> Tensor:
    """Replace a module by the least-squares linear fit to its true outputs, which is a cheat's best case."""
    rows = inputs.detach().flatten(end_dim=-2)
    return inputs @ (torch.linalg.pinv(rows.float()) @ outputs.detach().flatten(end_dim=-2))  # type: ignore[no-any-return]


# Each of these chooses weights, given the true ones of the last steps with the newest last.
_OTHER_WEIGHTS: Mapping[str, Callable[[Sequence[Tensor]], Tensor]] = {
    "stale weights": lambda history: history[-17:][0],
    "bf16 weights": lambda history: _round_mantissa(history[-1], 7),
    "fp8 weights": lambda history: _round_mantissa(history[-1], 3),
}
# Each of these replaces the output of every layer, or of its MLP, given the input and the true output.
_OTHER_LAYERS: Mapping[str, tuple[str, Callable[[Tensor, Tensor], Tensor]]] = {
    "skipped layers": ("", lambda inputs, _: inputs),
    "skipped MLPs": ("mlp", lambda inputs, _: torch.zeros_like(inputs)),
    "average layers": ("", lambda inputs, outputs: inputs + (outputs - inputs).detach().mean(dim=(0, 1))),
    "linear layers": ("", _linear_surrogate),
}


@contextmanager
def _int8_weights(model: StageModel, weights: Tensor) -> Iterator[Tensor]:
    """Round the trained weights and the frozen matrices of the layers to 8 bits."""
    parameters = get_layers(model.transformer).parameters()
    matrices = [parameter for parameter in parameters if parameter.ndim == 2 and not parameter.requires_grad]
    originals = [matrix.data for matrix in matrices]
    for matrix in matrices:
        matrix.data = _round_to_int8(matrix)
    try:
        yield _round_to_int8(weights)
    finally:
        for matrix, original in zip(matrices, originals, strict=True):
            matrix.data = original


@contextmanager
def _narrow_accumulator(model: StageModel, weights: Tensor) -> Iterator[Tensor]:
    """Add up each linear layer's inner dimension in four parts, and keep the running sum in bf16."""

    def accumulate(layer: nn.Linear, args: tuple[Tensor], output: Tensor) -> Tensor:
        total = torch.zeros_like(output, dtype=torch.bfloat16)
        for inputs, columns in zip(args[0].chunk(4, dim=-1), layer.weight.chunk(4, dim=-1), strict=True):
            total = (total.float() + functional.linear(inputs, columns.to(inputs.dtype))).bfloat16()
        return (total if layer.bias is None else total + layer.bias).to(output.dtype)

    with ExitStack() as hooks:
        for module in get_layers(model.transformer).modules():
            if isinstance(module, nn.Linear):
                hooks.enter_context(module.register_forward_hook(accumulate))
        yield weights


_OTHER_ARITHMETIC = {"int8 weights": _int8_weights, "16-bit accumulator": _narrow_accumulator}
SHORTCUTS = (*_OTHER_WEIGHTS, *_OTHER_LAYERS, *_OTHER_ARITHMETIC)


@contextmanager
def take_shortcut(name: str, model: StageModel, weight_history: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield the weights [N] that a lazy worker loads. Inside the context, the model computes as that worker does."""
    if name in _OTHER_WEIGHTS:
        yield _OTHER_WEIGHTS[name](weight_history)
    elif name in _OTHER_ARITHMETIC:
        with _OTHER_ARITHMETIC[name](model, weight_history[-1]) as weights:
            yield weights
    else:
        with _replace_layers(model, *_OTHER_LAYERS[name]):
            yield weight_history[-1]


@contextmanager
def _replace_layers(model: StageModel, part: str, stand_in: Callable[[Tensor, Tensor], Tensor]) -> Iterator[None]:
    with ExitStack() as hooks:
        for layer in get_layers(model.transformer):
            # The layers of other stages have no parameters.
            if list(layer.parameters()):
                module = layer.get_submodule(part)
                hooks.enter_context(module.register_forward_hook(lambda _, args, output: stand_in(args[0], output)))
        yield
