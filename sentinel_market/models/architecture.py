"""The models that a job may name, built by `transformers` and `peft` without their weights.

A job holds its model's `config.json` as one line of text, `model.architecture`. That text is not trusted. So only
the families below are built, and only from the settings that their configuration class declares: no other setting can
make the library fetch code.
"""

from __future__ import annotations

import dataclasses
import json
import re
import threading
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from sentinel_market.config.job import MAX_LAYERS, ModelSection
from sentinel_market.errors import ConfigError

FAMILIES: Final = ("llama", "mistral", "qwen2", "qwen3", "gemma3_text", "gpt2")
"""The values of `model_type`. A family is added here once `tests/unit/models/test_stage.py` passes for it."""
_MAX_WIDTH: Final = 65_536
_WIDTHS: Final = ("hidden_size", "n_embd", "head_dim")
_DEPTHS: Final = ("num_hidden_layers", "n_layer")
_MINIATURE: Final = {
    **dict.fromkeys((*_WIDTHS, "intermediate_size", "n_inner", "n_positions", "vocab_size"), 8),
    **dict.fromkeys(("num_attention_heads", "num_key_value_heads", "n_head"), 1),
}
_BUILDING = threading.Lock()
"""While transformers builds a model it changes settings of the whole process."""


def described(model: ModelSection, config_json: Mapping[str, Any]) -> ModelSection:
    """Return `model` with the architecture of this `config.json`, and with the sizes that follow from it.

    Raises ConfigError for a model that cannot be trained here, and names what is missing.
    """
    settings = _declared(_configuration(config_json).to_dict())
    return _with_sizes(dataclasses.replace(model, architecture=json.dumps(settings, sort_keys=True)))


def require_described(model: ModelSection) -> None:
    """Raise ConfigError unless a stranger's model can be built and has the sizes that it states."""
    if not re.fullmatch(r"([0-9a-f]{40})?", model.revision):  # the hub's client would open anything else as a path
        raise ConfigError(f"the revision {model.revision!r:.60} of the job's model is no commit; choose another job")
    if _with_sizes(model) != model:
        raise ConfigError(f"the job states other sizes than its model {model.name} has; choose another job")


def miniature(model: ModelSection) -> ModelSection:
    """Return a model with the same settings and layers, but a few random weights in each. Raises ConfigError."""
    settings = _declared(skeleton(model).config.to_dict())
    settings |= {name: min(settings[name], most) for name, most in _MINIATURE.items() if settings.get(name)}
    settings |= dict.fromkeys(("bos_token_id", "eos_token_id", "pad_token_id"))
    return described(ModelSection(name=model.name, method="full"), settings)


def max_seq_len(model: ModelSection) -> int:
    """Return the most tokens that the model reads at once."""
    return int(skeleton(model).config.max_position_embeddings)


def lora_config(model: ModelSection) -> Any:
    """Return the `peft.LoraConfig` of a job: adapters on all linear layers but the head, no dropout."""
    from peft import LoraConfig

    return LoraConfig(
        r=model.lora_rank,
        lora_alpha=model.lora_alpha,
        target_modules="all-linear",
        fan_in_fan_out=json.loads(model.architecture)["model_type"] == "gpt2",  # it keeps its matrices transposed
        task_type="CAUSAL_LM",
    )


def skeleton(model: ModelSection) -> Any:
    """Return the whole model with its adapters. It is shared, so copy it before you change it. Raises ConfigError.

    Its parameters have shapes and no values. `requires_grad` says which of them train.
    """
    # Building takes a second. So the key of the cache holds only the fields that the building reads.
    shaping = {name: getattr(model, name) for name in ("architecture", "method", "lora_rank", "lora_alpha")}
    return _cached_skeleton(ModelSection(name="", **shaping))


@lru_cache(maxsize=16)
def _cached_skeleton(model: ModelSection) -> Any:
    from transformers import AutoModelForCausalLM

    try:
        settings = json.loads(model.architecture)
        if unknown := settings.keys() - _declared(settings).keys():  # they would reach the config.json of a result
            raise ConfigError(f"the job's model has the unknown setting {min(unknown)!r:.60}; choose another job")
        config = _configuration(settings)
        with _BUILDING:
            with torch.device("meta"):
                whole = AutoModelForCausalLM.from_config(config, attn_implementation="sdpa")  # type: ignore[no-untyped-call]
                if model.method == "lora":
                    from peft import inject_adapter_in_model

                    inject_adapter_in_model(lora_config(model), whole)
            _compute_buffers(whole)
    except ConfigError:
        raise
    except Exception as error:
        raise _not_built(error) from error
    return whole.eval()  # A step with dropout could not be audited.


def layers_of(whole: Any) -> nn.ModuleList:
    """Return the transformer blocks of a model."""
    return next(child for child in whole.base_model.children() if isinstance(child, nn.ModuleList))


def _compute_buffers(whole: Any) -> None:
    """Rotary frequencies and the like follow from the configuration, and are in no file of weights."""
    for module in whole.modules():
        if buffers := dict(module.named_buffers(recurse=False)):
            for name, buffer in buffers.items():
                setattr(module, name, torch.full_like(buffer, torch.nan, device="cpu"))
            with _PowersInDouble():
                whole._init_weights(module)


class _PowersInDouble(TorchFunctionMode):
    """The last bit of a power in fp32 depends on the processor. In a rotary frequency each position multiplies that
    difference. So it could make an honest worker fail its audit."""

    def __torch_function__(self, func: Callable[..., Any], types: object, args: Any = (), kwargs: Any = None) -> Any:
        if func.__name__ == "__rpow__":
            return func(args[0].double(), *args[1:]).float()
        return func(*args, **(kwargs or {}))


def _with_sizes(model: ModelSection) -> ModelSection:
    whole = skeleton(model)
    if model.seq_len > max_seq_len(model):
        raise ConfigError(f"seq_len = {model.seq_len} is too long: {model.name} reads at most {max_seq_len(model)}")
    layer = dict(layers_of(whole)[0].named_parameters())
    return dataclasses.replace(
        model,
        dim=whole.config.hidden_size,
        num_layers=len(layers_of(whole)),
        vocab_size=whole.config.vocab_size,
        layer_weights=sum(weight.numel() for weight in layer.values() if weight.ndim == 2),
        layer_trained=sum(weight.numel() for weight in layer.values() if weight.requires_grad),
    )


def _family(settings: Mapping[str, Any]) -> Any:
    """Return the configuration class."""
    from transformers import CONFIG_MAPPING

    kind = settings.get("model_type")
    if kind not in FAMILIES:
        raise ConfigError(f"models of type {kind!r:.60} cannot be trained here; these can: {', '.join(FAMILIES)}")
    return CONFIG_MAPPING[kind]


def _declared(settings: Mapping[str, Any]) -> dict[str, Any]:
    from transformers import PreTrainedConfig

    own, common = ({field.name for field in dataclasses.fields(cls)} for cls in (_family(settings), PreTrainedConfig))
    kept = (own - common) | {"model_type", "head_dim"}
    return {name: value for name, value in settings.items() if name in kept}


def _configuration(settings: Mapping[str, Any]) -> Any:
    family = _family(settings)
    # Before anything is built: these sizes take time and memory even without weights.
    for names, most in ((_WIDTHS, _MAX_WIDTH), (_DEPTHS, MAX_LAYERS)):
        for name in names:
            if (size := settings.get(name)) is not None and not (type(size) is int and 1 <= size <= most):
                raise ConfigError(f"the model has {name} = {size!r:.40}; it must be from 1 to {most}")
    try:
        config = family.from_dict(dict(settings))
    except Exception as error:
        raise _not_built(error) from error
    rotary = json.dumps(getattr(config, "rope_parameters", None))
    queries = config.num_attention_heads
    keys, width = getattr(config, "num_key_value_heads", queries), getattr(config, "head_dim", None)
    if min(keys, queries) < 1 or queries % keys:
        raise ConfigError(f"the model has {keys} key heads for {queries} query heads; one must divide the other")
    rope = getattr(config, "rope_parameters", None) or {}
    # transformers lets this setting outside of the rotary parameters overrule the one inside.
    original_length = "original_max_position_embeddings"
    overruled = original_length in rotary and settings.get(original_length) not in (None, rope.get(original_length))
    local_rope_type = (rope.get("sliding_attention") or {}).get("rope_type", "default")
    for is_present, feature in (
        (rotary != "null" and (width or config.hidden_size // queries) % 2, "rotary positions on heads of odd width"),
        (settings.get("quantization_config"), "quantized weights"),
        (settings.get("use_bidirectional_attention"), "attention in both directions"),
        (not settings.get("is_causal", True), "attention in both directions (is_causal)"),
        (config.model_type == "mistral" and "layer_types" in settings, "the layer_types of a Ministral"),
        (overruled, f"two different values of {original_length}"),
        (local_rope_type != "default", "scaled rotary positions in its sliding layers"),  # transformers 4 lacks them
        (settings.get("add_cross_attention"), "cross attention"),
        (settings.get("per_layer_config"), "layers of different sizes"),
        ("longrope" in rotary, "rotary positions of type longrope"),  # they depend on the other sequences of a batch
        ("partial_rotary_factor" in rotary, "rotary positions on a part of each head"),
    ):
        if is_present:
            raise ConfigError(f"the model has {feature}, which cannot be trained here; choose another model")
    return config


def _not_built(error: Exception) -> ConfigError:
    """transformers raises errors of many classes for settings that do not fit together."""
    reason = " ".join(str(error).split())[:200]
    return ConfigError(f"transformers cannot build the model from its config.json ({reason}); choose another model")
