"""Linear layers and embeddings that dequantize or upcast their frozen weights on the fly.

Such a layer decodes a chunk of its matrix at a time, in the forward pass and again in the backward pass. So a base
model of 16 or 4 bits is never copied to fp32, and still gives the results of its fp32 copy.

In the portable class, `_ExactLinear` also rounds each chunk for an exact product. In this module, `scales` always
means the scales of a 4-bit format. The scales of the portable class are in `_Rounding`.
"""

import copy
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from types import MethodType
from typing import Any, Final, cast

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils._python_dispatch import _disable_current_modes
from transformers.pytorch_utils import Conv1D

from sentinel_market.engine.compute import kernels, products
from sentinel_market.engine.compute.chunks import max_decoded_elements
from sentinel_market.engine.models.quantization import NF4_BLOCK, dequantize
from sentinel_market.engine.models.quantized_files import is_experts, is_transposed

MATRIX_LAYERS: Final = (nn.Linear, Conv1D, nn.Embedding)
SCALES_SUFFIX: Final = "_scales"

# The mean of a head's rows is estimated from about this many of them.
_CENTER_SAMPLES: Final = 1024
_HEAD_ROWS_ON_MAC: Final = 16_384
_ROUNDINGS: Final = "_roundings"
"""In the portable class, this attribute of a layer maps each of its matrices to a `_Rounding`."""


def decode_on_use(model: nn.Module) -> None:
    """Make all `MATRIX_LAYERS` with a frozen matrix compute in the type of autocast, or else in fp32."""
    for layer in model.modules():
        if isinstance(layer, MATRIX_LAYERS) and not layer.weight.requires_grad:
            # Unlike a `partial`, a method lets `torch.compile` use one graph for all layers.
            layer.forward = MethodType(_embed if isinstance(layer, nn.Embedding) else _project, layer)  # type: ignore[method-assign]


def use_exact_products(model: Any) -> None:
    """Make the frozen matrices of a model, and its head, compute in the portable class. Call `decode_on_use` first."""
    head = model.get_output_embeddings()
    head.forward = partial(_project, head)  # The head needs centering, even if it is trained.
    for layer in model.modules():
        if isinstance(layer, nn.Linear | Conv1D) or is_experts(layer):
            setattr(layer, _ROUNDINGS, defaultdict(partial(_Rounding, is_centered=layer is head)))


def split_head(model: Any) -> None:
    """Make a model's head compute in parts, because its backward pass is a sum over the whole vocabulary.

    Apple's M1 and M2 can get a sum of 32,767 or more terms wrong: https://github.com/pytorch/pytorch/issues/177116.
    """
    head = model.get_output_embeddings()
    head.forward = partial(_project_in_parts, head)


def _project_in_parts(head: Any, inputs: Tensor) -> Tensor:
    project = nn.Linear.forward if head.weight.requires_grad else _project
    outputs = []
    for rows in products.split(len(head.weight), _HEAD_ROWS_ON_MAC):
        part = copy.copy(head)
        part._parameters = head._parameters | {name: value[rows] for name, value in head.named_parameters()}
        outputs.append(project(part, inputs))
    return torch.cat(outputs, dim=-1)


def _embed(layer: Any, ids: Tensor) -> Tensor:
    """Look up and upcast only the needed rows, then run the layer's own forward, which scales them in some families."""
    small_layer = copy.copy(layer)
    small_layer._parameters = {"weight": functional.embedding(ids.flatten(), layer.weight).float()}
    small_layer.padding_idx = None
    rows: Tensor = type(layer).forward(small_layer, torch.arange(ids.numel(), device=ids.device).view(ids.shape))
    return rows


def _project(layer: Any, inputs: Tensor) -> Tensor:
    """Apply a frozen linear layer: [..., in] -> [..., out]."""
    return _linear(inputs, *_get_matrix(layer, "weight"), layer.bias, rounding=_get_rounding(layer, "weight"))


def project_expert(experts: nn.Module, name: str, index: int, inputs: Tensor) -> Tensor:
    """Apply one expert's part of the frozen stack `name`, without a bias: [rows, in] -> [rows, out]."""
    weights, scales = _get_matrix(experts, name)
    scales = None if scales is None else scales[index]
    return _linear(inputs, weights[index], scales, None, rounding=_get_rounding(experts, (name, index)))


def _get_matrix(layer: Any, name: str) -> tuple[Tensor, Tensor | None]:
    """Return the codes and the scales of a 4-bit matrix. Any other matrix is returned as [..., out, in], with None."""
    weight, scales = getattr(layer, name), getattr(layer, name + SCALES_SUFFIX, None)
    if scales is None and is_transposed(layer):
        return weight.mT, None
    return weight, scales


def _get_rounding(layer: Any, key: object) -> _Rounding | None:
    roundings: dict[object, _Rounding] | None = vars(layer).get(_ROUNDINGS)
    return None if roundings is None else roundings[key]


def _linear(
    inputs: Tensor, weight: Tensor, scales: Tensor | None, bias: Tensor | None, *, rounding: _Rounding | None
) -> Tensor:
    if rounding is not None:
        outputs = cast(Tensor, _ExactLinear.apply(inputs, weight, scales, rounding))
        return outputs if bias is None else outputs + bias
    device_type = inputs.device.type
    has_autocast = torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type)
    dtype = torch.get_autocast_dtype(device_type) if has_autocast else torch.float32
    if weight.dtype == dtype:
        return functional.linear(inputs, weight, bias)
    outputs = cast(Tensor, _DecodingLinear.apply(inputs.to(dtype), weight, scales))
    return outputs if bias is None else outputs + bias.to(dtype)


class _DecodingLinear(torch.autograd.Function):
    """A linear layer that saves the stored matrix for the backward pass. Autograd would save the decoded one."""

    @staticmethod
    def forward(context: Any, inputs: Tensor, weight: Tensor, scales: Tensor | None) -> Tensor:
        context.save_for_backward(weight, scales)
        chunks = _chunks(weight, inputs.shape[-1])
        if len(chunks) == 1:
            return functional.linear(inputs, _decode(weight, scales, chunks[0], inputs.dtype))
        # The output is allocated once. Collecting parts for `torch.cat` would fragment the heap.
        outputs = inputs.new_empty((*inputs.shape[:-1], len(weight)))
        for rows in chunks:
            outputs[..., rows] = functional.linear(inputs, _decode(weight, scales, rows, inputs.dtype))
        return outputs

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        weight, scales = context.saved_tensors
        width = _decoded_width(weight, scales)
        chunks = _chunks(weight, width)
        if len(chunks) == 1:
            return gradient @ _decode(weight, scales, chunks[0], gradient.dtype), None, None
        total = gradient.new_zeros((*gradient.shape[:-1], width), dtype=torch.float32)
        for rows in chunks:
            total += gradient[..., rows] @ _decode(weight, scales, rows, gradient.dtype)
        return total.to(gradient.dtype), None, None


@dataclass
class _Rounding:
    """The scales with which the portable class rounds a frozen matrix, for each direction, cached at first use.

    Attributes:
        is_centered: Whether the backward pass subtracts the mean row from the matrix. A head needs that, because
            thousands of tiny probabilities round to zero, and all its rows share a large mean.
    """

    is_centered: bool
    forward: dict[tuple[int, int], Tensor] = field(default_factory=dict)
    backward: dict[tuple[int, int], Tensor] = field(default_factory=dict)
    center: Tensor | None = None


class _ExactLinear(torch.autograd.Function):
    """A linear layer of the portable class, which rounds each block of its matrix as it decodes it."""

    @staticmethod
    def forward(context: Any, inputs: Tensor, weight: Tensor, scales: Tensor | None, rounding: _Rounding) -> Tensor:
        if weight.requires_grad:  # A trained matrix changes with each step, so its scales cannot be cached.
            rounding = _Rounding(rounding.is_centered)
        context.rounding = rounding
        context.save_for_backward(weight, scales, inputs if weight.requires_grad else None)
        width = inputs.shape[-1]
        with _disable_current_modes():
            outputs = products.matmul_stored(
                inputs.reshape(-1, width),
                lambda ins, outs: _decode_block(weight, scales, outs, ins).mT,  # This is a block of the transpose.
                None,
                num_columns=len(weight),
                known_scales=rounding.forward,
                chunk_size=_count_columns(width, inputs.device),
            )
            # Unlike `view`, `_unsafe_view` lets the caller modify the output of a custom function in place.
            result: Tensor = torch.ops.aten._unsafe_view(outputs, (*inputs.shape[:-1], len(weight)))
        return result

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor | None, None, None]:
        weight, scales, inputs = context.saved_tensors
        rounding = context.rounding
        width = _decoded_width(weight, scales)
        with _disable_current_modes():
            rows = gradient.reshape(-1, len(weight))
            if rounding.is_centered and rounding.center is None:
                sampled = slice(0, len(weight), max(1, len(weight) // _CENTER_SAMPLES))
                rounding.center = kernels.mean(_decode_block(weight, scales, sampled, slice(0, width)).float(), [0])
            result = products.matmul_stored(
                rows,
                partial(_decode_block, weight, scales),
                rounding.center,
                num_columns=width,
                known_scales=rounding.backward,
                chunk_size=_count_columns(len(weight), rows.device),
            )
            if rounding.center is not None:
                result.add_(kernels.total(rows, [1], keepdim=True) * rounding.center)
            weight_gradient = None if inputs is None else products.matmul(rows.T, inputs.reshape(-1, width))
            return result.view(*gradient.shape[:-1], width), weight_gradient, None, None


def _count_columns(num_terms: int, device: torch.device) -> int:
    """Return how many columns to decode at once in a product with this many terms: a multiple of `NF4_BLOCK`."""
    columns = max_decoded_elements(device.type) // min(num_terms, products.MAX_TERMS)
    return max(1, columns // NF4_BLOCK) * NF4_BLOCK


def _decode_block(weight: Tensor, scales: Tensor | None, rows: slice, columns: slice) -> Tensor:
    """Return a block of a matrix [out, in], in bf16 or fp32."""
    if scales is None:
        block = weight[rows, columns]
        return block if block.dtype == torch.bfloat16 else block.float()
    # Each byte holds two 4-bit codes. `size` is the number of weights that share a scale.
    size = 2 * weight.shape[1] // scales.shape[1]
    codes = weight[rows, columns.start // 2 : columns.stop // 2]
    return dequantize(codes, scales[rows, columns.start // size : columns.stop // size])


def _decoded_width(weight: Tensor, scales: Tensor | None) -> int:
    """Return the width of the decoded matrix. A quantized matrix has scales, and two values in each byte."""
    return weight.shape[1] if scales is None else 2 * weight.shape[1]


def _chunks(weight: Tensor, width: int) -> list[slice]:
    size = max(1, max_decoded_elements(weight.device.type) // width)
    return list(products.split(len(weight), size))


def _decode(weight: Tensor, scales: Tensor | None, rows: slice, dtype: torch.dtype) -> Tensor:
    return weight[rows].to(dtype) if scales is None else dequantize(weight[rows], scales[rows], dtype)
