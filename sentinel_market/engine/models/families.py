"""The supported model families, and the checks of a `config.json` before anything is built from it.

A spec holds its model's `config.json` as one line of text, `model.architecture`. That text is not trusted. So only the
families below are built, and only from the settings that their configuration class declares. Any other setting could
make the library fetch code, so `architecture` refuses those that `declared_settings` leaves out.
"""

import copy
import dataclasses
import json
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final

from sentinel_market.engine.config.spec import MAX_LAYERS, ModelSection
from sentinel_market.utils.errors import ConfigError


@dataclasses.dataclass(frozen=True, kw_only=True)
class Family:
    """The quirks of a model family relative to Llama that cannot be read from its `transformers` module.

    Attributes:
        wrapper: The `model_type` of the multimodal checkpoints that hold this model beside an image encoder.
        loads_unwrapped: Whether `AutoModelForCausalLM` loads only the text model of such a checkpoint.
        expert_names: The names of the gate, up and down matrices in files that have a tensor for each expert.
        expert_block: The name of the module `mlp` in those files.
        is_recurrent: Whether some layers carry a state along the row, which would leak between packed documents.
        needs_eager_attention: Whether it always computes attention in a way that sdpa cannot.
        has_layer_overrides: Whether its layers may differ in their heads, through `per_layer_config`.
        reads_head_dim: Whether its modules follow `head_dim`, although its configuration class does not declare it.
        overflows_fp16: Whether its activations can exceed fp16. Other programs compute in the type of the weights.
    """

    wrapper: str = ""
    loads_unwrapped: bool = False
    expert_names: tuple[str, str, str] = ("gate_proj", "up_proj", "down_proj")
    expert_block: str = "mlp"
    is_recurrent: bool = False
    needs_eager_attention: bool = False
    has_layer_overrides: bool = False
    reads_head_dim: bool = False
    overflows_fp16: bool = False


NARROW_LLAMA: Final = "narrow_llama"
"""The only family that is not built into `transformers`. `modeling_narrow_llama` defines it."""
NARROW_LLAMA_FILE: Final = Path(__file__).parent / "remote_code" / "modeling_narrow_llama.py"
NARROW_LLAMA_AUTO_MAP: Final = {
    "AutoConfig": f"{NARROW_LLAMA_FILE.stem}.NarrowLlamaConfig",
    "AutoModelForCausalLM": f"{NARROW_LLAMA_FILE.stem}.NarrowLlamaForCausalLM",
}
"""This setting of `config.json` lets `transformers` load a folder with that file. We never run a folder's copy."""
FAMILIES: Final[Mapping[str, Family]] = {
    "cohere": Family(),
    "cohere2": Family(),
    "exaone4": Family(),
    "gemma": Family(),
    "gemma2": Family(needs_eager_attention=True, overflows_fp16=True),
    "gemma3_text": Family(wrapper="gemma3", overflows_fp16=True),
    "gemma4_text": Family(wrapper="gemma4", has_layer_overrides=True, overflows_fp16=True),
    "gemma4_unified_text": Family(wrapper="gemma4_unified", has_layer_overrides=True, overflows_fp16=True),
    "glm4": Family(overflows_fp16=True),
    "gpt2": Family(),
    "gpt_neox": Family(),
    "gpt_oss": Family(needs_eager_attention=True),
    "granite": Family(),
    "llama": Family(),
    "ministral": Family(),
    "ministral3": Family(wrapper="mistral3"),
    "mistral": Family(wrapper="mistral3"),
    "mixtral": Family(expert_names=("w1", "w3", "w2"), expert_block="block_sparse_moe"),
    NARROW_LLAMA: Family(),
    "olmo": Family(),
    "olmo2": Family(),
    "olmo3": Family(),
    "olmoe": Family(),
    "phi": Family(),
    "phi3": Family(),
    "qwen2": Family(),
    "qwen3": Family(),
    "qwen3_5_moe_text": Family(wrapper="qwen3_5_moe", loads_unwrapped=True, is_recurrent=True),
    "qwen3_5_text": Family(wrapper="qwen3_5", loads_unwrapped=True, is_recurrent=True),
    "qwen3_moe": Family(reads_head_dim=True),
    "qwen4_exp_text": Family(wrapper="qwen4_exp", loads_unwrapped=True, is_recurrent=True),
    "qwen4_moe_text": Family(wrapper="qwen4_moe", loads_unwrapped=True, is_recurrent=True),
    "qwen4_text": Family(wrapper="qwen4", loads_unwrapped=True, is_recurrent=True),
    "smollm3": Family(),
    "stablelm": Family(),
    "starcoder2": Family(),
}
"""The families by the `model_type` of their text model."""
ROTARY_FACTOR_KEY: Final = "partial_rotary_factor"
_ORIGINAL_LENGTH: Final = "original_max_position_embeddings"
MAX_TOTAL_HEADS: Final = 16_384
"""A model has at most this many heads in all layers together, because some families build a module for each head."""
MAX_TOTAL_EXPERTS: Final = 65_536
"""A model has at most this many experts in all layers together, because each may have its own tensors in the files."""
WIDTH_SETTINGS: Final = (
    "hidden_size",
    "n_embd",
    "head_dim",
    "global_head_dim",
    "indexer_head_dim",
    "linear_key_head_dim",
    "linear_value_head_dim",
    "boundary_channels",
)
COUNT_SETTINGS: Final = (
    "num_experts",
    "num_local_experts",
    "num_experts_per_tok",
    "top_k_experts",
    "linear_num_key_heads",
    "linear_num_value_heads",
    "linear_conv_kernel_dim",
    "indexer_n_heads",
    "hc_count",
)
_MAX_SIZES: Final = {
    **dict.fromkeys((*WIDTH_SETTINGS, "num_labels", "indexer_budget"), 65_536),
    **dict.fromkeys((*COUNT_SETTINGS, "indexer_compress_ratio", "num_mtp_layers", "mtp_num_hidden_layers"), 1024),
    **dict.fromkeys(("num_hidden_layers", "n_layer"), MAX_LAYERS),
}
"""Upper bounds on the sizes that cost time and memory even on the meta device."""
_MAY_BE_ZERO: Final = ("num_mtp_layers", "mtp_num_hidden_layers")
_LAYER_OVERRIDES: Final = {"head_dim", "num_key_value_heads"}


def get_family(model: ModelSection) -> Family:
    """Return the family of a model whose architecture is valid."""
    return FAMILIES[json.loads(model.architecture)["model_type"]]


def text_config(config_json: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the settings of the text model in a `config.json`. A multimodal model nests them in `text_config`."""
    wrapper = config_json.get("model_type")
    text = config_json.get("text_config")
    model_types = [model_type for model_type, family in FAMILIES.items() if wrapper and family.wrapper == wrapper]
    if not (model_types and isinstance(text, dict)):
        return config_json
    shared = ["dtype", "torch_dtype", "quantization_config", "eos_token_id"]
    if not FAMILIES[model_types[0]].loads_unwrapped:
        shared.append("tie_word_embeddings")  # The wrapper owns the head.
    inherited = {name: config_json[name] for name in shared if config_json.get(name) is not None}
    return {"model_type": model_types[-1], **text, **inherited}


def parse_config(settings: Mapping[str, Any]) -> Any:
    """Return the `transformers` configuration of a text model's settings. Nothing large is built.

    Raises:
        ConfigError: The model is too large, or has a feature that cannot be trained here.
    """
    config_class = _get_config_class(settings)
    for group in (settings, *_get_layer_overrides(settings)):
        for name, limit in _MAX_SIZES.items():
            least = 0 if name in _MAY_BE_ZERO else 1
            size = group.get(name)
            if size is None:
                continue
            if type(size) is not int or not least <= size <= limit:
                raise ConfigError(f"the model has {name} = {size!r:.40}; it must be from {least} to {limit}")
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
    config_class = _get_config_class(settings)
    # The load-balancing loss is that of `layers.balancing`, so the model must not add its own.
    kept = _own_fields(config_class) - {"output_router_logits"}
    kept |= {"model_type", "head_dim"}
    kept |= {alias for name, alias in config_class.attribute_map.items() if name in kept}
    if FAMILIES[settings["model_type"]].has_layer_overrides:
        kept.add("per_layer_config")
    return {name: value for name, value in settings.items() if name in kept}


def count_experts(config: Any) -> tuple[int, int]:
    """Return the experts of a layer, and how many of them each token uses. A dense model has (0, 0)."""
    fields = _own_fields(type(config))
    if "num_experts_per_tok" in fields:
        return config.num_experts, config.num_experts_per_tok
    if "enable_moe_block" in fields and config.enable_moe_block:
        return config.num_experts, config.top_k_experts
    return 0, 0


def _get_layer_overrides(settings: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the settings that individual layers override. Raises ConfigError unless the family may have them."""
    overrides = settings.get("per_layer_config") or {}
    allowed = _LAYER_OVERRIDES if FAMILIES[settings["model_type"]].has_layer_overrides else set()
    if isinstance(overrides, dict):
        layers = list(overrides.values())
        if all(isinstance(layer, dict) and layer.keys() <= allowed for layer in layers):
            return layers
    raise ConfigError("the model has layers of different sizes, which cannot be trained here; choose another model")


def get_rope_groups(rope: dict[str, Any] | None) -> list[dict[str, Any]]:
    """Return the top-level RoPE settings, followed by the nested settings of each layer type."""
    if not rope:
        return []
    nested = [group for group in rope.values() if isinstance(group, dict)]
    return [rope, *nested]


def make_build_error(error: Exception) -> ConfigError:
    """Wrap an error of transformers in a ConfigError. It raises many classes for settings that do not fit together."""
    reason = " ".join(str(error).split())[:200]
    return ConfigError(f"transformers cannot build the model from its config.json ({reason}); choose another model")


def _get_config_class(settings: Mapping[str, Any]) -> Any:
    """Return the `transformers` configuration class of a supported `model_type`, or raise ConfigError."""
    from transformers import CONFIG_MAPPING

    model_type = settings.get("model_type")
    if not (isinstance(model_type, str) and model_type in FAMILIES):
        raise ConfigError(f"models of type {model_type!r:.60} cannot be trained here; these can: {', '.join(FAMILIES)}")
    if model_type == NARROW_LLAMA:
        _register_narrow_llama()
    return CONFIG_MAPPING[model_type]


@cache
def _register_narrow_llama() -> None:
    """Add the classes to the auto classes of `transformers`. Only their first use imports them, as that is slow."""
    from transformers import AutoConfig, AutoModelForCausalLM

    from sentinel_market.engine.models.remote_code.modeling_narrow_llama import (
        NarrowLlamaConfig,
        NarrowLlamaForCausalLM,
    )

    AutoConfig.register(NARROW_LLAMA, NarrowLlamaConfig, exist_ok=True)
    AutoModelForCausalLM.register(NarrowLlamaConfig, NarrowLlamaForCausalLM, exist_ok=True)


def _own_fields(config_class: Any) -> set[str]:
    """Return the fields that a configuration class adds to `PreTrainedConfig`."""
    from transformers import PreTrainedConfig

    common = {field.name for field in dataclasses.fields(PreTrainedConfig)}
    return {field.name for field in dataclasses.fields(config_class)} - common


def _unsupported_features(config: Any, settings: Mapping[str, Any]) -> Iterator[str]:
    """Yield the model's unsupported features. Each check assumes that those before it have passed."""
    if settings.get("quantization_config"):
        yield "quantized weights"
    # With "vision", only the tokens of an image see each other.
    is_bidirectional = settings.get("use_bidirectional_attention") not in (None, False, "vision")
    if is_bidirectional or not settings.get("is_causal", True):
        yield "attention in both directions"
    if settings.get("add_cross_attention"):
        yield "cross attention"
    if settings.get("ple_layer_ids"):
        yield "n-gram embeddings (ple_layer_ids)"
    if getattr(config, "hidden_size_per_layer_input", 0) and config.vocab_size_per_layer_input < config.vocab_size:
        yield "tokens without a per-layer embedding"
    if FAMILIES[config.model_type].is_recurrent and config.linear_num_value_heads % config.linear_num_key_heads:
        yield f"{config.linear_num_key_heads} key heads for {config.linear_num_value_heads} value heads"

    num_experts, num_active = count_experts(config)
    if num_active > num_experts:
        yield f"{num_active} active experts of {num_experts}"
    if num_experts * config.num_hidden_layers > MAX_TOTAL_EXPERTS:
        yield f"more than {MAX_TOTAL_EXPERTS} experts in all layers together"
    layer_configs = config.per_layer_config if config.is_heterogeneous else [config]
    for layer_config in layer_configs:
        yield from _unsupported_attention_features(layer_config, settings)


def _unsupported_attention_features(config: Any, settings: Mapping[str, Any]) -> Iterator[str]:
    """Yield the unsupported attention features of one layer."""
    num_heads = config.num_attention_heads
    num_kv_heads = getattr(config, "num_key_value_heads", num_heads)
    if min(num_kv_heads, num_heads) < 1 or num_heads % num_kv_heads:
        yield f"{num_kv_heads} key heads for {num_heads} query heads"
    if num_heads * config.num_hidden_layers > MAX_TOTAL_HEADS:
        yield f"more than {MAX_TOTAL_HEADS} heads in all layers together"
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // num_heads
    # A family that does not declare `head_dim` may read it in some places, and derive it from `hidden_size` in others.
    follows_head_dim = "head_dim" in _own_fields(type(config)) or FAMILIES[settings["model_type"]].reads_head_dim
    if not follows_head_dim and head_dim * num_heads != config.hidden_size:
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
        # So if config.json has that top-level value, it must equal the top-level value of `rope_parameters`.
        if _ORIGINAL_LENGTH in group and settings.get(_ORIGINAL_LENGTH) not in (None, rope.get(_ORIGINAL_LENGTH)):
            yield f"two different values of {_ORIGINAL_LENGTH}"
    sliding_rope = rope.get("sliding_attention") or {}
    if sliding_rope.get("rope_type", "default") != "default":
        yield "scaled rotary positions in its sliding layers"  # transformers 4 lacks them.
