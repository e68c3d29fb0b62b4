"""Load frozen parameters in the dtype in which a device holds them."""

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from sentinel_market.engine.config.spec import ModelSection, Precision
from sentinel_market.engine.layers.base_weights.layers import MATRIX_LAYERS, SCALES_SUFFIX
from sentinel_market.engine.models.architecture import get_meta_model
from sentinel_market.engine.models.quantized_base import load_codes, load_scales
from sentinel_market.engine.models.quantized_files import get_quantized_parameters, is_experts
from sentinel_market.engine.models.store import load_base_weight
from sentinel_market.engine.values.precision import DTYPES


def scale_names(model: ModelSection, names: Iterable[str]) -> list[str]:
    """Return the names of the scales that these parameters need. The meta model does not have them."""
    quantized = get_quantized_parameters(model)
    return [name + SCALES_SUFFIX for name in names if name in quantized]


def load_frozen(model: ModelSection, name: str, *, device: torch.device, precision: Precision) -> Tensor:
    """Return a frozen parameter of the meta model, or one of `scale_names`, in the type in which `device` holds it.

    The tensor is on the CPU, and a matrix that keeps its type stays memory-mapped from the store. With bf16, a
    GPU holds the linear layers and the experts in that type, unless they have 4 bits. All other weights become fp32.

    Raises:
        ConfigError: The base model is missing.
    """
    quantized = get_quantized_parameters(model)
    if name in quantized:
        return load_codes(model, name)
    if name.removesuffix(SCALES_SUFFIX) in quantized:
        return load_scales(model, name.removesuffix(SCALES_SUFFIX))

    weight = load_base_weight(model, name)
    layer = get_meta_model(model).get_submodule(name.rpartition(".")[0])
    is_matrix = weight.ndim == 2 and isinstance(layer, MATRIX_LAYERS)
    is_expert_stack = weight.ndim == 3 and is_experts(layer)
    if not (is_matrix or is_expert_stack):
        return weight.float()
    keeps_type = device.type == "cpu" or precision == "fp32" or isinstance(layer, nn.Embedding)
    return weight if keeps_type else weight.to(DTYPES[precision])
