"""Select the quantized matrices of a base model, and locate their tensors in published files. No values are read.

Files are pre-quantized if `transformers` saved them with NF4 of `bitsandbytes`, or if they are gpt-oss with MXFP4.
Each machine can quantize other files to NF4, which `quantized_base` does.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final

from torch import nn
from transformers.pytorch_utils import Conv1D

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.architecture import get_meta_model
from sentinel_market.engine.models.catalog import TensorHeader
from sentinel_market.engine.models.quantization import MXFP4_BLOCK, NESTED_BLOCK, NF4_BLOCK
from sentinel_market.engine.models.tensor_names import published_shapes
from sentinel_market.utils.errors import ConfigError

NF4_STATE_SUFFIX: Final = ".quant_state.bitsandbytes__nf4"
_MAX_STATE_BYTES: Final = 1024
_WAY_OUT: Final = "name the model in 16 bits, and add --quantization nf4"


def with_published_quantization(model: ModelSection, settings: object) -> ModelSection:
    """Return the model with the format that the `quantization_config` of its `config.json` names.

    Raises:
        ConfigError: The format is neither NF4 nor MXFP4.
    """
    match settings:
        case {"quant_method": "bitsandbytes", "load_in_4bit": True, "bnb_4bit_quant_type": "nf4"}:
            return replace(model, quantization="nf4", quantized_files=True)
        case {"quant_method": "mxfp4"}:
            return replace(model, quantization="mxfp4", quantized_files=True)
    raise ConfigError(f"{model.name} has quantized weights that are neither NF4 nor MXFP4; {_WAY_OUT}")


@lru_cache(maxsize=16)
def get_quantized_parameters(model: ModelSection) -> dict[str, nn.Module]:
    """Return the names of the quantized parameters, each with its module in the meta model.

    MXFP4 covers the experts. NF4 also covers the linear layers that `transformers` hands to `bitsandbytes`, which are
    all but the head.

    Raises:
        ConfigError: The model cannot have the format.
    """
    if model.quantization == "none":
        return {}
    transformer = get_meta_model(model)
    if model.quantization == "mxfp4" and not (model.quantized_files and transformer.config.model_type == "gpt_oss"):
        raise ConfigError(f"only the published files of gpt-oss can have MXFP4, and not {model.name}; {_WAY_OUT}")
    block = NF4_BLOCK if model.quantization == "nf4" else MXFP4_BLOCK
    quantized = {}
    for name, parameter in transformer.named_parameters():
        module = transformer.get_submodule(name.rpartition(".")[0])
        if ".lora_" in name or module is transformer.get_output_embeddings():
            continue
        is_linear = parameter.ndim == 2 and type(module) in (nn.Linear, Conv1D)
        is_expert_stack = parameter.ndim == 3 and is_experts(module)
        if is_expert_stack or (is_linear and model.quantization == "nf4"):
            width = matrix_shape(module, tuple(parameter.shape))[-1]
            if width % block:
                raise ConfigError(
                    f"{model.name} has a matrix with {width} inputs, and {model.quantization} needs a multiple of "
                    f"{block}; train it without quantization"
                )
            quantized[name] = module
    return quantized


def is_experts(module: nn.Module) -> bool:
    """Return whether a module holds the stacked matrices of a layer's experts."""
    return hasattr(module, "_apply_gate")


def is_transposed(module: Any) -> bool:
    """Return whether a module's matrices are [..., in, out]. Their 4-bit form is always [..., out, in]."""
    return isinstance(module, Conv1D) or (is_experts(module) and module.is_transposed)


def matrix_shape(module: nn.Module, shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the shape of a module's matrix as [..., out, in]."""
    return (*shape[:-2], shape[-1], shape[-2]) if is_transposed(module) else shape


def has_quantized_files(model: ModelSection, name: str) -> bool:
    """Return whether a parameter of the meta model is pre-quantized in the published files."""
    return name in get_quantized_parameters(model) and model.quantized_files


def find_quantized_tensors(model: ModelSection, name: str, tensors: Mapping[str, TensorHeader]) -> list[TensorHeader]:
    """Return the headers of the tensors that hold a pre-quantized parameter.

    Raises:
        ConfigError: A tensor is missing or has the wrong dtype or shape, as when a matrix was left in 16 bits.
    """
    module = get_quantized_parameters(model)[name]
    expected: dict[str, tuple[str, tuple[int, ...]]] = {}
    for stored, shape in published_shapes(model, name).items():
        if model.quantization == "mxfp4":
            expected |= _describe_mxfp4(stored, matrix_shape(module, shape))
        else:
            expected |= _describe_nf4(stored, math.prod(shape), tensors)
    for stored, (dtype, shape) in expected.items():
        header = tensors.get(stored)
        if header is None or header.dtype != dtype or header.shape != shape:
            raise ConfigError(
                f"{model.name} has no {stored} of type {dtype} and shape {list(shape)}, "
                f"so not all of its matrices are in plain {model.quantization}; {_WAY_OUT}"
            )
    return [tensors[stored] for stored in expected]


def _describe_mxfp4(name: str, shape: tuple[int, ...]) -> dict[str, tuple[str, tuple[int, ...]]]:
    blocks = (*shape[:-1], shape[-1] // MXFP4_BLOCK)
    return {f"{name}_blocks": ("U8", (*blocks, MXFP4_BLOCK // 2)), f"{name}_scales": ("U8", blocks)}


def _describe_nf4(name: str, size: int, tensors: Mapping[str, TensorHeader]) -> dict[str, tuple[str, tuple[int, ...]]]:
    """Return the types and shapes in which `bitsandbytes` saves a matrix of `size` weights."""
    num_blocks = size // NF4_BLOCK
    state = tensors.get(name + NF4_STATE_SUFFIX)  # This is JSON, so any length up to the limit is expected.
    state_bytes = min(state.nbytes, _MAX_STATE_BYTES) if state else 0
    parts = {
        name: ("U8", (size // 2, 1)),
        f"{name}.absmax": ("F32", (num_blocks,)),
        f"{name}.quant_map": ("F32", (16,)),
        name + NF4_STATE_SUFFIX: ("U8", (state_bytes,)),
    }
    if f"{name}.nested_absmax" in tensors:
        parts[f"{name}.absmax"] = ("U8", (num_blocks,))
        parts[f"{name}.nested_absmax"] = ("F32", (math.ceil(num_blocks / NESTED_BLOCK),))
        parts[f"{name}.nested_quant_map"] = ("F32", (256,))
    return parts
