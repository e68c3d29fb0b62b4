"""Converts trained weights to and from the files of `transformers` and `peft`.

In training, each pipeline stage keeps its trained parameters in one flat fp32 vector. This module splits those vectors
into named tensors, and writes them as a LoRA adapter or as a full model. The tensors are the same on every machine, so
`verify` can compute them again and compare.
"""

import json
import math
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, get_args

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.adapters import TOKEN_ROWS
from sentinel_market.engine.models.architecture import get_meta_model, stored_name
from sentinel_market.engine.models.families import NARROW_LLAMA_AUTO_MAP, NARROW_LLAMA_FILE, get_family
from sentinel_market.engine.models.layout import embedding_and_head_names, flat_size, get_parameter_specs
from sentinel_market.engine.models.quantized_base import load_decoded
from sentinel_market.engine.models.store import load_base_weight
from sentinel_market.engine.models.tensor_names import WRAPPED_PREFIX, is_wrapped
from sentinel_market.train.output.record import WeightType
from sentinel_market.utils.errors import ConfigError

ADAPTER_FILE: Final = "adapter_model.safetensors"
ADAPTER_CONFIG_FILE: Final = "adapter_config.json"
FULL_MODEL_FILES: Final = "model*.safetensors"
INDEX_FILE: Final = "model.safetensors.index.json"
SHARD_BYTES = 2 << 30
"""This many bytes of a merged model are in memory at once, besides the tensor that is being merged."""
_MERGE_ROWS: Final = 32
"""This many rows of a matrix are merged at once. Their sums in fp64 then stay in the processor's cache."""
_MAX_LOST_SHARE: Final = 0.01
"""Rounding to the default type of a merged model may undo this share of the adapter's change."""
WEIGHT_TYPES: Final[Mapping[torch.dtype, WeightType]] = {getattr(torch, name): name for name in get_args(WeightType)}
_PEFT_PREFIX: Final = "base_model.model."
_DECODER_PREFIX: Final = re.compile(r"base_model\.model\.(model\.language_model|language_model\.model|model)\.")
"""How `peft` names the decoder in a multimodal class, in such a class of transformers 4.51, and in a causal class."""


def _name_in_file(model: ModelSection, name: str) -> str:
    """Return the name under which `peft` or `transformers` saves a parameter."""
    if ".lora_" not in name:
        return stored_name(model, name)
    name = name.replace(".default", "").replace(TOKEN_ROWS, "token_adapter.trainable_tokens_delta")
    return _with_own_prefix(model, _PEFT_PREFIX + name)


def _with_own_prefix(model: ModelSection, name: str) -> str:
    """Return the name of an adapter's tensor in the class that the base model's `config.json` names."""
    match = _DECODER_PREFIX.match(name)
    if match is None:
        return name
    return _PEFT_PREFIX + (WRAPPED_PREFIX if is_wrapped(model) else "model.") + name[match.end() :]


def rename_adapter_tensors(model: ModelSection, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return an adapter of the causal or the multimodal class with the names that `trained_tensors` gives.

    Raises:
        ConfigError: The adapter has different values of a tensor for the two classes.
    """
    renamed: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        first = renamed.setdefault(_with_own_prefix(model, name), tensor)
        if first is not tensor and not torch.equal(first.float(), tensor.float()):
            raise ConfigError(f"the adapter has two different tensors for {name!a:.120}; save it again with peft")
    return renamed


def adapter_file_tensors(model: ModelSection, trained: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the content of `ADAPTER_FILE`. If the base has two `transformers` classes, each finds its own names.

    `peft` does not translate the names of one class to the other, and leaves the model unchanged if it misses them.
    """
    tensors = rename_adapter_tensors(model, trained)
    if has_two_auto_classes(model):
        causal = rename_adapter_tensors(replace(model, tensor_prefix=None), trained)
        tensors |= {name: tensor.clone() for name, tensor in causal.items()}  # safetensors refuses shared memory.
    return tensors


def has_two_auto_classes(model: ModelSection) -> bool:
    """Return whether the base model is multimodal, and `AutoModelForCausalLM` loads it without its image encoder."""
    return is_wrapped(model) and get_family(model).loads_unwrapped


def loads_with_wrapper(model: ModelSection) -> bool:
    """Return whether `transformers` loads the base model only together with its image encoder."""
    return is_wrapped(model) and not get_family(model).loads_unwrapped


def trained_tensors(model: ModelSection, weights: Sequence[Tensor]) -> dict[str, Tensor]:
    """Split the flat vector of each stage into views of its tensors, by the names that they have in a file."""
    return {
        _name_in_file(model, spec.name): spec.view(flat)
        for stage, flat in enumerate(weights)
        for spec in get_parameter_specs(model, stage, len(weights))
    }


def trained_shapes(model: ModelSection) -> dict[str, tuple[int, ...]]:
    """Return the shape of each trained tensor, by the name that it has in a file."""
    return {_name_in_file(model, spec.name): spec.shape for spec in get_parameter_specs(model, 0, 1)}


def flatten_tensors(model: ModelSection, tensors: Mapping[str, Tensor], stage: int = 0, num_stages: int = 1) -> Tensor:
    """Join the trained tensors of a stage into one fp32 vector. Raises ConfigError if one is missing or wrong."""
    tensors = rename_adapter_tensors(model, tensors)
    flat = torch.zeros(flat_size(model, stage, num_stages))
    for spec in get_parameter_specs(model, stage, num_stages):
        name = _name_in_file(model, spec.name)
        tensor = tensors.get(name)
        if tensor is None or tensor.shape != spec.shape or tensor.dtype not in WEIGHT_TYPES:
            raise ConfigError(f"the weights have no floating-point {name} {list(spec.shape)}; get the folder again")
        spec.view(flat).copy_(tensor)
    return flat


def read_base_type(model: ModelSection) -> WeightType:
    """Return the type of the base model's embedding, which is never quantized. Raises ConfigError if it is missing."""
    embedding, _ = embedding_and_head_names(model)
    return WEIGHT_TYPES[load_base_weight(model, embedding).dtype]


def choose_merged_type(model: ModelSection, trained: Mapping[str, Tensor]) -> WeightType:
    """Return the base model's type if the adapter's change survives its rounding, or else the narrowest that keeps it.

    A change below half of a weight's last bit is rounded back to the base weight, so a short run can lose much of
    what it has learned. Only the rounding error along the change counts, because the rest is harmless noise.

    Raises:
        ConfigError: The base is missing.
    """
    base_type = read_base_type(model)
    if base_type == "float32":
        return base_type
    lost_shares: dict[WeightType, list[float]] = {base_type: []}
    if not get_family(model).overflows_fp16:
        lost_shares["float16"] = []
    for name, _ in get_meta_model(model).named_parameters():
        if ".lora_" in name:
            continue
        weight = _merge_parameter(model, name, trained)
        change = weight - load_decoded(model, name)
        squared_norm = float(change.square().sum())
        for dtype, shares in lost_shares.items():
            error = weight - weight.to(getattr(torch, dtype))
            if not error.isfinite().all():
                shares.append(math.inf)
            elif squared_norm:
                shares.append(float((error * change).sum()) / squared_norm)
    for dtype, shares in lost_shares.items():
        if sum(shares) <= _MAX_LOST_SHARE * len(shares):
            return dtype
    return "float32"


def full_model_tensors(
    model: ModelSection, trained: Mapping[str, Tensor], dtype: WeightType = "float32"
) -> Iterator[tuple[str, Tensor]]:
    """Yield all parameters, with the adapters merged in. Each is computed in fp32, and rounded once to `dtype`.

    Raises:
        ConfigError: The base is missing, or a weight is too large for the type.
    """
    for name, _ in get_meta_model(model).named_parameters():
        if ".lora_" in name:
            continue
        saved = _name_in_file(model, name)
        weight = trained[saved] if saved in trained else _merge_parameter(model, name, trained)
        if dtype != "float32" and not _needs_fp32(model, name, weight):
            weight = weight.to(getattr(torch, dtype))
            if not weight.isfinite().all():
                way_out = "merge the adapter with `sentinel model merge --dtype float32`"
                raise ConfigError(f"the tensor {saved} has values that {dtype} cannot hold; {way_out}")
        yield saved, weight


def _needs_fp32(model: ModelSection, name: str, weight: Tensor) -> bool:
    """Return whether a 16-bit base keeps this parameter in fp32, as Qwen3.5 does with the decay rates of its state."""
    is_vector = weight.ndim < 2
    return is_vector and load_base_weight(model, name).dtype == torch.float32 and read_base_type(model) != "float32"


def _merge_parameter(model: ModelSection, name: str, trained: Mapping[str, Tensor]) -> Tensor:
    """Return a frozen parameter in fp32, with its adapter and its trained rows.

    A 4-bit base is dequantized first, because the adapters were trained on the dequantized values.
    """
    transformer = get_meta_model(model)
    weight = load_decoded(model, name)
    owner, _, kind = name.rpartition(".")
    if kind == "weight" and hasattr(transformer.get_submodule(owner), TOKEN_ROWS):
        weight[list(model.trainable_tokens)] = trained[_name_in_file(model, f"{owner}.{TOKEN_ROWS}")]
    while owner.endswith(".base_layer"):  # `peft` wraps experts once per matrix, so wrappers can be nested.
        owner = owner.removesuffix(".base_layer")
        layer = transformer.get_submodule(owner)
        if kind == getattr(layer, "parameter_name", "weight"):
            down = trained[_name_in_file(model, f"{owner}.lora_A.weight")]
            up = trained[_name_in_file(model, f"{owner}.lora_B.weight")]
            _merge_adapter(model, layer, weight, down=down, up=up)
    return weight


def _merge_adapter(model: ModelSection, layer: Any, weight: Tensor, *, down: Tensor, up: Tensor) -> None:
    """Add the adapter of a `peft` layer to its fp32 weight, which is a matrix or a stack of experts."""
    is_transposed = layer.fan_in_fan_out or getattr(layer.get_base_layer(), "is_transposed", False)
    matrices = weight.view(-1, *weight.shape[-2:])
    downs = torch.unflatten(down, 0, (len(matrices), -1))  # [experts, r, in]
    ups = torch.unflatten(up, 1, (-1, len(matrices))).permute(2, 0, 1)  # [experts, out, r]
    for matrix, own_down, own_up in zip(matrices, downs, ups, strict=True):
        left, right = (own_down.T, own_up.T) if is_transposed else (own_up, own_down)
        _add_product(matrix, left, right, scale=model.lora_alpha / model.lora_rank)


def _add_product(merged: Tensor, left: Tensor, right: Tensor, *, scale: float) -> None:
    """Add `scale * left @ right` to an fp32 matrix, with the same bits on every machine, so that it can be verified.

    The products are exact in fp64, and they are added in a fixed order. A matrix product has no fixed order.
    """
    right = right.double().contiguous()
    for merged_rows, left_rows in zip(
        torch.split(merged, _MERGE_ROWS), torch.split(left.double(), _MERGE_ROWS), strict=True
    ):
        change = torch.zeros(merged_rows.shape, dtype=torch.float64)
        for column, row in zip(left_rows.T, right, strict=True):
            change.addr_(column, row)
        change *= scale
        merged_rows.add_(change.float())


def adapter_config(model: ModelSection) -> dict[str, Any]:
    """Return the settings that affect the adapter's output. All others have the defaults of `peft`."""
    config = get_meta_model(model).peft_config["default"]
    target_modules: str | list[str] = sorted(config.target_modules)
    if target_modules and is_wrapped(model):  # The image encoder has modules of the same names.
        decoder = r"model\.(language_model\.)?" if has_two_auto_classes(model) else re.escape(WRAPPED_PREFIX)
        target_modules = rf"{decoder}layers\..*\.({'|'.join(target_modules)})"
    settings = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": model.name,
        "revision": model.revision or None,
        "r": model.lora_rank,
        "lora_alpha": model.lora_alpha,
        "fan_in_fan_out": config.fan_in_fan_out,
        "target_modules": target_modules,
    }
    if config.target_parameters:
        settings["target_parameters"] = sorted(config.target_parameters)
    tokens = config.trainable_token_indices
    if tokens:
        settings["trainable_token_indices"] = tokens
    return settings


def full_model_config(model: ModelSection, dtype: WeightType = "float32") -> dict[str, Any]:
    """Return the content of `config.json`, for transformers 4.57 and 5."""
    transformer = get_meta_model(model)
    return {
        **json.loads(model.architecture),
        **_legacy_rope_settings(getattr(transformer.config, "rope_parameters", None), transformer.config.model_type),
        "architectures": [type(transformer).__name__],
        **({"auto_map": NARROW_LLAMA_AUTO_MAP} if model.boundary_layers else {}),
        "dtype": dtype,
    }


def _legacy_rope_settings(rope: Mapping[str, Any] | None, family: str) -> dict[str, Any]:
    """Return the RoPE settings under the names of transformers 4.

    That version ignores `rope_parameters`. Without these settings it silently takes its defaults.
    """
    if not rope or family.startswith("gemma4"):  # Version 4 lacks Gemma 4, and version 5 would misread these names.
        return {}
    if "full_attention" in rope:
        local_theta = rope["sliding_attention"]["rope_theta"]
        return {**_legacy_rope_settings(rope["full_attention"], family), "rope_local_base_freq": local_theta}
    scaling = dict(rope)
    settings = {name: scaling.pop(name) for name in ("rope_theta", "partial_rotary_factor") if name in rope}
    if family == "gpt_neox":
        settings |= {"rotary_emb_base": rope["rope_theta"], "rotary_pct": rope["partial_rotary_factor"]}
    if rope["rope_type"] == "longrope":  # Version 4 takes only the type and the two lists of factors.
        scaling["type"] = scaling.pop("rope_type")
        del scaling["original_max_position_embeddings"]
    return {**settings, "rope_scaling": None if rope["rope_type"] == "default" else scaling}


def write_adapter(folder: Path, model: ModelSection, trained: Mapping[str, Tensor]) -> None:
    """Write an adapter as `peft` does."""
    folder.mkdir(exist_ok=True)
    _save(folder / ADAPTER_FILE, adapter_file_tensors(model, trained))
    write_json(folder / ADAPTER_CONFIG_FILE, adapter_config(model))


def write_full_model(
    folder: Path, model: ModelSection, trained: Mapping[str, Tensor], dtype: WeightType = "float32"
) -> None:
    """Write all weights into a single file, or into several with an index."""
    weight_map: dict[str, str] = {}
    shard: dict[str, Tensor] = {}

    def save_shard() -> None:
        num_saved = len(set(weight_map.values()))
        file = f"model-{num_saved + 1:05}.safetensors"
        _save(folder / file, shard)
        weight_map.update(dict.fromkeys(shard, file))
        shard.clear()

    for name, tensor in full_model_tensors(model, trained, dtype):
        if shard and sum(part.nbytes for part in (*shard.values(), tensor)) > SHARD_BYTES:
            save_shard()
        shard[name] = tensor
    if weight_map:
        save_shard()
        write_json(folder / INDEX_FILE, {"metadata": {}, "weight_map": weight_map})
    else:
        _save(folder / "model.safetensors", shard)
    write_json(folder / "config.json", full_model_config(model, dtype))
    if model.boundary_layers:
        shutil.copyfile(NARROW_LLAMA_FILE, folder / NARROW_LLAMA_FILE.name)


def _save(path: Path, tensors: dict[str, Tensor]) -> None:
    path.touch()
    mode = path.stat().st_mode
    save_file(tensors, path, metadata={"format": "pt"})
    path.chmod(mode)  # safetensors lets only the owner read, so a server under another user could not load it.


def write_json(path: Path, content: Mapping[str, Any]) -> None:
    """Write a mapping to a file as indented JSON."""
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")


def read_tensors(folder: Path, pattern: str) -> dict[str, Tensor]:
    """Return the tensors of all files that match `ADAPTER_FILE` or `FULL_MODEL_FILES`. Raises ConfigError."""
    tensors: dict[str, Tensor] = {}
    for path in sorted(folder.glob(pattern)):
        try:
            loaded = load_file(path)
        except SafetensorError as error:
            raise ConfigError(f"{path} is damaged ({error}); get the folder again") from None
        if loaded.keys() & tensors.keys():
            raise ConfigError(f"{path} repeats tensors of another file; get the folder again")
        tensors |= loaded
    return tensors
