"""Changes to the product in a process that sees the device. Each is made as its module is imported.

The sizes with which the product measures a GPU become small, because a CPU would need minutes for them.
On a device without values, base weights are zeros that need no files and take no memory,
the optimizer has no bits to test, and streaming copies nothing within the host.
A device without fp64 stands for a Mac, so the product tries neither the portable class nor the optimizer on it.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable
from functools import partial, wraps
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from testbed.simulated_cuda import state

if TYPE_CHECKING:
    from torch import Tensor

    from sentinel_market.engine.config.spec import ModelSection


def _set_constants(module: ModuleType, **constants: object) -> None:
    for name, value in constants.items():
        getattr(module, name)  # A renamed constant must not go unnoticed.
        setattr(module, name, value)


def _replace_without_values(module: ModuleType, **replacements: Callable[..., Any]) -> None:
    def choose(original: Callable[..., Any], replacement: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            return (original if state.gpu.has_values else replacement)(*args, **kwargs)

        return call

    for name, replacement in replacements.items():
        setattr(module, name, choose(getattr(module, name), replacement))


def _zero_parameter(model: ModelSection, name: str, *, dtype: str, weights_per_element: int = 1) -> Tensor:
    import torch

    from sentinel_market.engine.models.architecture import get_meta_model

    parameters = get_meta_model(model).named_parameters(remove_duplicate=False)
    shapes = {key.replace(".base_layer", ""): parameter.shape for key, parameter in parameters}
    shape = shapes[name.replace(".base_layer", "")]
    element_type = getattr(torch, dtype)
    pages = mmap.mmap(-1, shape.numel() // weights_per_element * element_type.itemsize, flags=mmap.MAP_PRIVATE)
    return torch.frombuffer(pages, dtype=element_type).view(*shape[:-1], -1)


def _skip_host_copies(module: ModuleType) -> None:
    original = module._copy_together
    _replace_without_values(
        module, _copy_together=lambda copies: original([copy for copy in copies if copy[0].is_cuda or copy[1].is_cuda])
    )


def _shrink_timed_model(module: ModuleType) -> None:
    small = module._Sizes(width=256, mlp_width=768, heads=4, kv_heads=4, layers=2, sequences=2, length=64)
    _set_constants(module, _SIZES_ON_GPU=small)


def _refuse_audits_like_a_mac(module: ModuleType) -> None:
    _set_constants(module._Cuda, is_auditable=property(lambda _self: state.gpu.has_fp64))


def _place_optimizer_like_a_mac(module: ModuleType) -> None:
    original = module.with_device_optimizer

    def place(spec: object, plans: object, device: str) -> object:
        return original(spec, plans, device if state.gpu.has_fp64 else "mps")

    _set_constants(module, with_device_optimizer=place)


PATCHES: Final[dict[str, Callable[[ModuleType], None]]] = {
    "sentinel_market.engine.compute.device": _refuse_audits_like_a_mac,
    "sentinel_market.engine.stages.copier": _skip_host_copies,
    "sentinel_market.estimates.memory": _place_optimizer_like_a_mac,
    "sentinel_market.estimates.speed": _shrink_timed_model,
    "sentinel_market.train.optimizer": partial(_replace_without_values, check_optimizer=lambda _device: None),
    "sentinel_market.engine.models.store": partial(
        _replace_without_values,
        add_base_model=lambda _folder, expected_digest="": expected_digest or "0" * 64,
        load_base_weight=partial(_zero_parameter, dtype="bfloat16"),
    ),
    "sentinel_market.engine.models.quantized_base": partial(
        _replace_without_values,
        load_codes=partial(_zero_parameter, dtype="uint8", weights_per_element=2),
        load_scales=partial(_zero_parameter, dtype="float32", weights_per_element=64),
    ),
    "sentinel_market.engine.models.base_model": partial(
        _replace_without_values,
        require_base_model=lambda *_args, **_kwargs: None,
        missing_disk_bytes=lambda *_args, **_kwargs: 0,
    ),
}
