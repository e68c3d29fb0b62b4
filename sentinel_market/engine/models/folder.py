"""Reads a model's folder as `from_pretrained` does, or refuses it. docs/reference/models.md lists the rules.

`base_model`, `hub` and `store` use these functions to find and check `config.json` and the safetensors files.
In each function, `source` is the name of the model in an error: its folder, or its name on the hub.
"""

import hashlib
import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch

from sentinel_market.engine.config.spec import MAX_WEIGHT_FILES, WEIGHT_FILE_NAME, ModelSection, WeightFile
from sentinel_market.engine.models.architecture import get_meta_model
from sentinel_market.engine.models.catalog import (
    SAVE_AGAIN,
    Catalog,
    TensorHeader,
    parse_header,
    read_raw_headers,
    tensors_by_name,
)
from sentinel_market.engine.models.families import NARROW_LLAMA_AUTO_MAP
from sentinel_market.engine.models.layout import embedding_and_head_names
from sentinel_market.engine.models.quantized_files import find_quantized_tensors, has_quantized_files
from sentinel_market.engine.models.tensor_names import is_unused_tensor, published_shapes, with_tensor_names
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import is_file

SINGLE_FILE: Final = "model.safetensors"
INDEX_FILE: Final = "model.safetensors.index.json"
MAX_SMALL_FILE_BYTES: Final = 128 << 20
"""The limit on a file of settings or of a tokenizer."""
MAX_SHARD_INDEX_BYTES: Final = 16 << 20
# This many leading bytes are compared to check that a tied head equals the embedding.
_COMPARED_BYTES: Final = 1 << 16
FLOAT_TYPES: Final = {"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
_WEIGHTS_SUFFIX: Final = re.compile(
    r"\.(safetensors|bin|pt|pth|ckpt|distcp|gguf|ggml|onnx|h5|msgpack|npz)(\.|$)|^(pytorch_)?model\.(safet|zip|tar)",
    re.I,
)
_LFS_POINTER: Final = b"version https://git-lfs"
_ADOPTED_CODE: Final = ("modeling_phi3.Phi3ForCausalLM", NARROW_LLAMA_AUTO_MAP["AutoModelForCausalLM"])
"""An `auto_map` with one of these custom classes is ignored, because transformers or this package has the class."""
_UNSUPPORTED_SETTINGS: Final = {
    "auto_map": "which asks for custom code; remove that setting if the model works without its code",
    "transformers_weights": f"which names another file of weights; {SAVE_AGAIN}",
    "configuration_files": "which names other configurations; copy the right one to config.json",
    "fusion_config": "which rebuilds layers while loading; remove that setting",
}


def list_files(folder: Path) -> list[str]:
    """Return the relative paths in a folder, three levels deep. Skip hidden files, but include broken links."""
    names = []
    for pattern in ("*", "*/*", "*/*/*"):
        for path in folder.glob(pattern):
            relative = path.relative_to(folder)
            if not any(part.startswith(".") for part in relative.parts):
                names.append(relative.as_posix())
    return sorted(names)


def weights_among(names: Iterable[str]) -> list[str]:
    """Return the names that look like files of weights, in any format."""
    return [name for name in names if _WEIGHTS_SUFFIX.search(name.rpartition("/")[2])]


def require_file(path: Path, source: str) -> None:
    """Raise ConfigError unless the file is there with its content."""
    try:
        if not is_file(path):
            problem = "is a broken link" if path.is_symlink() else "is missing"
            raise ConfigError(f"{path.name} of {source} {problem}; get the model again, with all its files")
        with path.open("rb") as file:
            start = file.read(len(_LFS_POINTER))
    except OSError as error:
        raise ConfigError(f"{path.name} of {source} cannot be read ({error.strerror}); check its permissions") from None
    if start == _LFS_POINTER:
        raise ConfigError(f"{path.name} of {source} is only a Git LFS pointer; run `git lfs pull` in that folder")


def read_json(path: Path, source: str) -> dict[str, Any]:
    """Read a JSON object.

    Raises:
        ConfigError: The file is missing or damaged, or has an encoding that transformers cannot read.
    """
    require_file(path, source)
    if path.stat().st_size > MAX_SMALL_FILE_BYTES:
        raise ConfigError(f"{path.name} of {source} exceeds {MAX_SMALL_FILE_BYTES >> 20} MiB; choose another model")
    try:
        content = json.loads(path.read_bytes().decode())
        return {**content}  # This raises TypeError for any other value than an object.
    except (ValueError, TypeError, RecursionError) as error:
        raise ConfigError(f"{path.name} of {source} is no JSON object ({error}); fix it, or get it again") from None


def read_config(folder: Path, source: str) -> dict[str, Any]:
    """Read `config.json`.

    Raises:
        ConfigError: The folder holds an adapter or no model, or a setting changes how the model is loaded.
    """
    names = list_files(folder)
    if "adapter_config.json" in names:
        advice = (
            "merge it with merge_and_unload of peft and save it with its tokenizer, "
            f"or to train it further, run `sentinel tune` with its base model and --adapter {source}"
        )
        if SINGLE_FILE in names or INDEX_FILE in names:
            advice = "move adapter_config.json away to use the model without the adapter, or merge it first with peft"
        raise ConfigError(f"{source} holds an adapter, and a whole model is needed; {advice}")
    if "config.json" not in names:
        raise ConfigError(f"{source} has no config.json; name the folder that has it, such as that of a checkpoint")
    settings = read_json(folder / "config.json", source)
    auto_map = settings.get("auto_map")
    if isinstance(auto_map, dict) and str(auto_map.get("AutoModelForCausalLM")).endswith(_ADOPTED_CODE):
        del settings["auto_map"]
    for setting, reason in _UNSUPPORTED_SETTINGS.items():
        if settings.get(setting):
            raise ConfigError(f"config.json of {source} has {setting}, {reason}")
    other_task = re.search(r"\w+For\w*(Classification|QuestionAnswering)", str(settings.get("architectures")))
    if other_task:
        raise ConfigError(f"{source} is a {other_task[0]}, which writes no text; name a causal language model")
    return settings


def weight_files(folder: Path, names: Collection[str], source: str) -> list[str]:
    """Choose the files that `from_pretrained` reads: the single file, or else the shards that the index names.

    Args:
        folder: The model's folder. It must hold the index, if there is one. The weights may still be on the hub.
        names: All files of the model.
        source: The name of the model.

    Raises:
        ConfigError: The model has neither file, or its index is damaged.
    """
    if SINGLE_FILE in names:
        return [SINGLE_FILE]
    if INDEX_FILE in names:
        return _read_shard_names(folder / INDEX_FILE, source)
    others = weights_among(names)
    if others:
        raise ConfigError(f"{source} has {others[0]}, but neither {SINGLE_FILE} nor {INDEX_FILE}; {SAVE_AGAIN}")
    raise ConfigError(f"{source} has no {SINGLE_FILE}; name a model with weights")


def _read_shard_names(index_path: Path, source: str) -> list[str]:
    """Return the shards that an untrusted index names, after checking its size and the names."""
    label = f"{INDEX_FILE} of {source}"
    if is_file(index_path) and index_path.stat().st_size > MAX_SHARD_INDEX_BYTES:
        raise ConfigError(f"{label} is larger than {MAX_SHARD_INDEX_BYTES >> 20} MiB; choose another model")
    index = read_json(index_path, source)
    weight_map = index.get("weight_map")
    if not (weight_map and isinstance(weight_map, dict) and isinstance(index.get("metadata"), dict)):
        raise ConfigError(f"{label} needs the two objects weight_map and metadata; fix it, or get it again")
    for file in weight_map.values():
        if not (isinstance(file, str) and re.fullmatch(WEIGHT_FILE_NAME, file)):
            raise ConfigError(f"{label} names {file!r:.80}; each shard must be a safetensors file in the same folder")
    shards = sorted(set(weight_map.values()))
    if len(shards) > MAX_WEIGHT_FILES:
        raise ConfigError(f"{label} names more than {MAX_WEIGHT_FILES} shards; {SAVE_AGAIN}")
    return shards


def describe_folder(folder: Path, source: str) -> Catalog:
    """Return the catalog of the files that `from_pretrained` reads. It reads them completely, for their digests.

    Raises:
        ConfigError: A file is missing or damaged.
    """
    headers = _read_local_headers(folder, source)
    files = []
    for name, header in headers.items():
        size = (folder / name).stat().st_size
        parse_header(header, name, size)  # This refuses a damaged file before it is hashed.
        with (folder / name).open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
            files.append(WeightFile(name=name, size=size, digest=digest))
    return Catalog(files=tuple(files), headers=headers)


def read_local_tensors(folder: Path, source: str) -> dict[str, TensorHeader]:
    """Describe the tensors of a folder's weight files by name, and read no values.

    Raises:
        ConfigError: A file is missing or damaged.
    """
    headers = _read_local_headers(folder, source)
    parsed = (parse_header(header, file, (folder / file).stat().st_size) for file, header in headers.items())
    return tensors_by_name(tensor for tensors in parsed for tensor in tensors)


def read_range(folder: Path, file: str, start: int, stop: int) -> bytes:
    """Return the bytes of a local file from `start` up to `stop`."""
    with (folder / file).open("rb") as content:
        content.seek(start)
        return content.read(stop - start)


def _read_local_headers(folder: Path, source: str) -> dict[str, str]:
    files = weight_files(folder, list_files(folder), source)
    for file in files:
        require_file(folder / file, source)
    return read_raw_headers(files, partial(read_range, folder))


def match_parameters(model: ModelSection, tensors: Mapping[str, TensorHeader]) -> dict[str, TensorHeader]:
    """Find the tensor of each parameter. A tied head is in the result only if a file has it.

    Raises:
        ConfigError: A tensor is missing, has another shape, or has no place in the model. `from_pretrained` would
            fill a missing tensor with random values, and would drop one without a place.
    """
    unmatched = {name: header for name, header in tensors.items() if not is_unused_tensor(model, name)}
    embedding, head = embedding_and_head_names(model)
    (stored_head,) = published_shapes(model, "lm_head.weight")
    shapes: dict[str, tuple[int, ...]] = {}
    matched: dict[str, TensorHeader] = {}
    for name, _ in get_meta_model(model).named_parameters(remove_duplicate=False):
        if has_quantized_files(model, name):
            for part in find_quantized_tensors(model, name, unmatched):
                matched[part.name] = unmatched.pop(part.name)
        elif ".lora_" not in name:
            shapes |= published_shapes(model, name)
    for name, shape in shapes.items():
        header = unmatched.pop(name, None)
        if header is None:
            if name == stored_head and embedding == head:
                continue
            raise ConfigError(f"the weights of {model.name} have no {name}; use their own config.json, or {SAVE_AGAIN}")
        if header.dtype not in FLOAT_TYPES:
            raise ConfigError(
                f"the tensor {header.name!r:.100} of {model.name} has the type {header.dtype}; "
                "quantized weights of that kind cannot be trained, so name the model in bf16, fp16 or fp32"
            )
        if header.shape != shape:
            raise ConfigError(
                f"{name} of {model.name} is {list(header.shape)}, but its config.json says {list(shape)}; "
                "use the config.json that belongs to these weights"
            )
        matched[name] = header
    if unmatched:
        raise ConfigError(
            f"the tensor {min(unmatched)!r:.100} of {model.name} has no place in the model of its config.json; "
            f"fix config.json, or drop the tensor: {SAVE_AGAIN}"
        )
    return matched


def require_loadable(
    model: ModelSection, tensors: Mapping[str, TensorHeader], read: Callable[[str, int, int], bytes]
) -> None:
    """Raise ConfigError unless training would load the same model from these tensors as `from_pretrained`.

    Args:
        read: Returns the bytes of a file from one position up to another.
    """
    model = with_tensor_names(model, tensors)
    matched = match_parameters(model, tensors)
    embedding, head = embedding_and_head_names(model)
    (stored_head,) = published_shapes(model, "lm_head.weight")
    if embedding == head and stored_head in matched:
        tables = [matched[name] for name in (*published_shapes(model, embedding), stored_head)]
        # An untied head differs from the embedding in every row, so the first rows are enough to compare.
        leading_bytes = set()
        for table in tables:
            stop = table.start + min(table.nbytes, _COMPARED_BYTES)
            leading_bytes.add(read(table.file, table.start, stop))
        if len(leading_bytes) > 1:
            raise ConfigError(
                f"config.json of {model.name} ties {stored_head} to the embedding, but their values differ; "
                "set tie_word_embeddings to false in a copy of the model"
            )
