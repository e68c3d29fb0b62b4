"""Layers whose frozen weights are stored in another form than the type in which they compute.

Such a layer decodes a chunk of its matrix at a time, in the forward pass and again in the backward pass. So a base
model of 16 or 4 bits is never copied to fp32, and still gives the results of its fp32 copy.
"""

from __future__ import annotations

import copy
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional
from transformers.pytorch_utils import Conv1D

from sentinel_market.models.quantization import dequantize
from sentinel_market.models.quantized_files import is_transposed

MATRIX_LAYERS: Final = (nn.Linear, Conv1D, nn.Embedding)
SCALES_SUFFIX: Final = "_scales"

# For a larger copy, glibc would map fresh pages each time.
_CPU_DECODED_ELEMENTS: Final = 1 << 22
# Python launches several kernels for each chunk. This size holds any matrix in a layer of an 8B model.
_GPU_DECODED_ELEMENTS: Final = 1 << 26


def max_decoded_elements(device_type: str) -> int:
    """Return the number of weights that a device of this type, such as `cpu` or `cuda`, decodes at once."""
    return _CPU_DECODED_ELEMENTS if device_type == "cpu" else _GPU_DECODED_ELEMENTS


def decode_on_use(model: nn.Module) -> None:
    """Make all `MATRIX_LAYERS` with a frozen matrix compute in the type of autocast, or else in fp32."""
    for layer in model.modules():
        if isinstance(layer, MATRIX_LAYERS) and not layer.weight.requires_grad:
            layer.forward = partial(_embed if isinstance(layer, nn.Embedding) else _project, layer)  # type: ignore[method-assign]


def _embed(layer: Any, ids: Tensor) -> Tensor:
    """Run the layer's own code on an fp32 table of the rows that are needed. Some families scale the rows there."""
    small_layer = copy.copy(layer)
    small_layer._parameters = {"weight": functional.embedding(ids.flatten(), layer.weight).float()}
    small_layer.padding_idx = None
    rows: Tensor = type(layer).forward(small_layer, torch.arange(ids.numel(), device=ids.device).view(ids.shape))
    return rows


def _project(layer: Any, inputs: Tensor) -> Tensor:
    """Apply a frozen linear layer: [..., in] -> [..., out]."""
    return _linear(inputs, *_get_matrix(layer, "weight"), layer.bias)


def project_expert(experts: nn.Module, name: str, index: int, inputs: Tensor) -> Tensor:
    """Apply one expert's part of the frozen stack `name`, without a bias: [rows, in] -> [rows, out]."""
    weights, scales = _get_matrix(experts, name)
    return _linear(inputs, weights[index], None if scales is None else scales[index], None)


def _get_matrix(layer: Any, name: str) -> tuple[Tensor, Tensor | None]:
    """Return a matrix [..., out, in] and None, or its codes and its scales."""
    weight, scales = getattr(layer, name), getattr(layer, name + SCALES_SUFFIX, None)
    return (weight.mT if scales is None and is_transposed(layer) else weight), scales


def _linear(inputs: Tensor, weight: Tensor, scales: Tensor | None, bias: Tensor | None) -> Tensor:
    device_type = inputs.device.type
    has_autocast = torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type)
    dtype = torch.get_autocast_dtype(device_type) if has_autocast else torch.float32
    if weight.dtype == dtype:
        return functional.linear(inputs, weight, bias)
    outputs: Tensor = _DecodingLinear.apply(inputs.to(dtype), weight, scales)  # type: ignore[no-untyped-call]
    return outputs if bias is None else outputs + bias.to(dtype)


class _DecodingLinear(torch.autograd.Function):
    """A linear layer that saves the stored matrix for the backward pass. Autograd would save the decoded one."""

    @staticmethod
    def forward(context: Any, inputs: Tensor, weight: Tensor, scales: Tensor | None) -> Tensor:
        context.save_for_backward(weight, scales)
        chunks = _chunks(weight, inputs.shape[-1])
        if len(chunks) == 1:
            return functional.linear(inputs, _decode(weight, scales, chunks[0], inputs.dtype))
        # Parts that were kept until a concatenation would lie between the decoded chunks, and fragment the heap.
        outputs = inputs.new_empty((*inputs.shape[:-1], len(weight)))
        for rows in chunks:
            outputs[..., rows] = functional.linear(inputs, _decode(weight, scales, rows, inputs.dtype))
        return outputs

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        weight, scales = context.saved_tensors
        width = weight.shape[1] if scales is None else 2 * weight.shape[1]
        chunks = _chunks(weight, width)
        if len(chunks) == 1:
            return gradient @ _decode(weight, scales, chunks[0], gradient.dtype), None, None
        total = gradient.new_zeros((*gradient.shape[:-1], width), dtype=torch.float32)
        for rows in chunks:
            total += gradient[..., rows] @ _decode(weight, scales, rows, gradient.dtype)
        return total.to(gradient.dtype), None, None


def _chunks(weight: Tensor, width: int) -> list[slice]:
    size = max(1, max_decoded_elements(weight.device.type) // width)
    return [slice(first, first + size) for first in range(0, len(weight), size)]


def _decode(weight: Tensor, scales: Tensor | None, rows: slice, dtype: torch.dtype) -> Tensor:
    return weight[rows].to(dtype) if scales is None else dequantize(weight[rows], scales[rows], dtype)
