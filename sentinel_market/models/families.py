"""The supported model families, and the checks of a `config.json` before anything is built from it.

A job holds its model's `config.json` as one line of text, `model.architecture`. That text is not trusted. So only the
families below are built, and only from the settings that their configuration class declares. Any other setting could
make the library fetch code, so `architecture.py` refuses those that `declared_settings` leaves out.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any, Final

from sentinel_market.config.job import MAX_LAYERS
from sentinel_market.utils.errors import ConfigError

FAMILIES: Final = (
    "llama",
    "mistral",
    "ministral",
    "qwen2",
    "qwen3",
    "gemma",
    "gemma2",
    "gemma3_text",
    "phi",
    "phi3",
    "olmo",
    "olmo2",
    "olmo3",
    "granite",
    "smollm3",
    "cohere",
    "cohere2",
    "exaone4",
    "glm4",
    "stablelm",
    "starcoder2",
    "gpt_neox",
    "gpt2",
)
"""The values of `model_type`. A family is added here once `tests/unit/models/test_families.py` passes for it."""
WIDTH_SETTINGS: Final = ("hidden_size", "n_embd", "head_dim")
ROTARY_FACTOR_KEY: Final = "partial_rotary_factor"
_ORIGINAL_LENGTH: Final = "original_max_position_embeddings"
_MAX_WIDTH: Final = 65_536
MAX_TOTAL_HEADS: Final = 16_384
"""A model has at most this many heads in all layers together, because some families build a module for each head."""
_MAX_SIZES: Final = {
    **dict.fromkeys((*WIDTH_SETTINGS, "num_labels"), _MAX_WIDTH),
    **dict.fromkeys(("num_hidden_layers", "n_layer"), MAX_LAYERS),
}
"""These sizes take time and memory even without weights."""


def parse_config(settings: Mapping[str, Any]) -> Any:
    """Return the `transformers` configuration of a `config.json`. Nothing large is built.

    Raises:
        ConfigError: The model is too large, or has a feature that cannot be trained here.
    """
    config_class = _get_config_class(settings)
    for name, limit in _MAX_SIZES.items():
        if (size := settings.get(name)) is not None and not (type(size) is int and 1 <= size <= limit):
            raise ConfigError(f"the model has {name} = {size!r:.40}; it must be from 1 to {limit}")
    try:
        config = config_class.from_dict(copy.deepcopy(dict(settings)))  # `from_dict` changes its argument.
        feature = next(_unsupported_features(config, settings), "")
    except Exception as error:
        raise make_build_error(error) from error
    if feature:
        raise ConfigError(f"the model has {feature}, which cannot be trained here; choose another model")
    return config


def declared_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that the configuration class of the family declares."""
    kept = _own_fields(_get_config_class(settings)) | {"model_type", "head_dim"}
    return {name: value for name, value in settings.items() if name in kept}


def get_rope_groups(rope: dict[str, Any] | None) -> list[dict[str, Any]]:
    """Return the rotary settings, and those that they contain for each type of layer."""
    return [rope, *(group for group in rope.values() if isinstance(group, dict))] if rope else []


def make_build_error(error: Exception) -> ConfigError:
    """Wrap an error of transformers in a ConfigError. It raises many classes for settings that do not fit together."""
    reason = " ".join(str(error).split())[:200]
    return ConfigError(f"transformers cannot build the model from its config.json ({reason}); choose another model")


def _get_config_class(settings: Mapping[str, Any]) -> Any:
    """Return the `transformers` configuration class of a supported `model_type`, or raise ConfigError."""
    from transformers import CONFIG_MAPPING

    model_type = settings.get("model_type")
    if model_type not in FAMILIES:
        raise ConfigError(f"models of type {model_type!r:.60} cannot be trained here; these can: {', '.join(FAMILIES)}")
    return CONFIG_MAPPING[model_type]


def _own_fields(config_class: Any) -> set[str]:
    """Return the fields that a configuration class adds to `PreTrainedConfig`."""
    from transformers import PreTrainedConfig

    common = {field.name for field in dataclasses.fields(PreTrainedConfig)}
    return {field.name for field in dataclasses.fields(config_class)} - common


def _unsupported_features(config: Any, settings: Mapping[str, Any]) -> Iterator[str]:
    """Yield what keeps a model from being trained. Each check relies on those before it."""
    if settings.get("quantization_config"):
        yield "quantized weights"
    if settings.get("use_bidirectional_attention") or not settings.get("is_causal", True):
        yield "attention in both directions"
    if settings.get("add_cross_attention"):
        yield "cross attention"
    if settings.get("per_layer_config"):
        yield "layers of different sizes"

    num_heads = config.num_attention_heads
    num_kv_heads = getattr(config, "num_key_value_heads", num_heads)
    if min(num_kv_heads, num_heads) < 1 or num_heads % num_kv_heads:
        yield f"{num_kv_heads} key heads for {num_heads} query heads"
    if num_heads * config.num_hidden_layers > MAX_TOTAL_HEADS:
        yield f"more than {MAX_TOTAL_HEADS} heads in all layers together"
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // num_heads
    # A family that does not declare `head_dim` may read it in some places, and derive it from `hidden_size` in others.
    if "head_dim" not in _own_fields(type(config)) and head_dim * num_heads != config.hidden_size:
        yield f"{num_heads} heads of width {head_dim} for a hidden_size of {config.hidden_size}"
    yield from _unsupported_rope_features(config, settings, head_dim)


def _unsupported_rope_features(config: Any, settings: Mapping[str, Any], head_dim: int) -> Iterator[str]:
    """Yield the settings of the rotary position embedding (RoPE) that keep a model from being trained."""
    rope = getattr(config, "rope_parameters", None) or {}
    for group in get_rope_groups(rope):
        share = group.get(ROTARY_FACTOR_KEY, 1)
        if not 0 < share <= 1:
            yield f"{ROTARY_FACTOR_KEY} = {share!r:.40}"
        if head_dim % 2 or int(head_dim * share) % 2:
            yield "rotary positions of odd width"
        if group.get("rope_type") == "longrope" and config.model_type != "phi3":
            yield f"rotary positions of type longrope in a {config.model_type}"
        # In transformers, a value at the top of config.json overrides the one in `rope_parameters`.
        # It is allowed only if it repeats the value at the top of `rope_parameters`.
        if _ORIGINAL_LENGTH in group and settings.get(_ORIGINAL_LENGTH) not in (None, rope.get(_ORIGINAL_LENGTH)):
            yield f"two different values of {_ORIGINAL_LENGTH}"
    if (rope.get("sliding_attention") or {}).get("rope_type", "default") != "default":
        yield "scaled rotary positions in its sliding layers"  # transformers 4 lacks them.
