"""Resolves the option `target_modules`, in which `all-linear` stands for several modules, as it does in `peft`."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from torch import nn

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.adapters import EXPERTS, get_experts
from sentinel_market.engine.models.architecture import get_meta_model, normalize_architecture

_ALL_LINEAR: Final = "all-linear"


def with_target_modules(model: ModelSection, names: Sequence[str]) -> ModelSection:
    """Return the normalized model with these targets. Raises ConfigError if it lacks one of them."""
    targets = set(names) - {_ALL_LINEAR}
    # Empty targets already mean all linear layers, so `all-linear` is expanded only if other targets are named too.
    if _ALL_LINEAR in names and targets and model.is_lora:
        default = normalize_architecture(replace(model, target_modules=()))
        targets.update(get_meta_model(default).peft_config["default"].target_modules)
    return normalize_architecture(replace(model, target_modules=tuple(sorted(targets))))


def check_all_linear(model: ModelSection, names: Sequence[str]) -> list[str]:
    """Return warnings if `all-linear` is among the names, and leaves out modules that `peft` may adapt."""
    if _ALL_LINEAR not in names or not model.is_lora:
        return []
    transformer = get_meta_model(model)
    frozen = set()
    for path, module in transformer.named_modules():
        is_adapted = ".lora_" in path or path.endswith(".base_layer")
        if isinstance(module, nn.Linear) and not is_adapted and module is not transformer.get_output_embeddings():
            frozen.add(path.rpartition(".")[2])

    warnings = []
    if frozen:
        listed = ", ".join(sorted(frozen))
        warnings.append(f"Unlike in peft, all-linear leaves out {listed}, which a run cannot adapt in this model.")
    if get_experts(transformer) and EXPERTS not in names:
        warnings.append("all-linear leaves out the routers and the experts. For the experts, use all-linear,experts.")
    return warnings
