"""Resolve a model's name to verified weights on this machine.

The base model is the pretrained model that training starts from. Each machine gets its weights from the Hugging Face
hub or from a folder, and keeps them in the store (see `store`).

Planning calls `resolve_model` and then `identify_weights`. Neither downloads weights. Each machine that computes
calls `require_base_model` for its stages.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, Literal

import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection, WeightFile
from sentinel_market.engine.models import hub, store
from sentinel_market.engine.models.architecture import (
    NO_TOKEN_IDS,
    get_meta_model,
    require_valid_architecture,
    with_architecture,
)
from sentinel_market.engine.models.catalog import CATALOG_JSON, MAX_HEADER_BYTES, Catalog, TensorHeader
from sentinel_market.engine.models.families import text_config
from sentinel_market.engine.models.folder import (
    FLOAT_TYPES,
    INDEX_FILE,
    SINGLE_FILE,
    describe_folder,
    list_files,
    match_parameters,
    read_config,
    read_local_tensors,
    read_range,
    require_loadable,
    weights_among,
)
from sentinel_market.engine.models.layout import get_stage_parameters
from sentinel_market.engine.models.quantized_base import get_conversion
from sentinel_market.engine.models.quantized_files import (
    find_quantized_tensors,
    has_quantized_files,
    with_published_quantization,
)
from sentinel_market.engine.models.tensor_names import published_shapes, with_tensor_names
from sentinel_market.utils.errors import ConfigError, DownloadError
from sentinel_market.utils.files import expand_path, is_dir, is_file, write_atomically

# Weight files with more bytes than this per parameter are refused as implausibly large.
_MAX_BYTES_PER_PARAMETER: Final = 8


def resolve_model(model: ModelSection) -> tuple[ModelSection, Path]:
    """Resolve `model.name` to a folder or a Hub revision, and validate the model without downloading its weights.

    Returns:
        The model with its revision, architecture and sizes, and the folder with its configuration and tokenizer.
        A model of the hub also has its files and its digest.

    Raises:
        ConfigError: The model cannot be read as `from_pretrained` reads it.
        HubUnreachableError: The hub does not answer, and the model is not in its cache.
    """
    folder = expand_path(model.name)
    if not is_dir(folder):
        folder = hub.download_small_files(model)
        model = with_config(replace(model, revision=folder.name), folder)  # A snapshot is named after its commit.
        catalog = _find_published_catalog(model, folder)
        model = _with_tensors(model, catalog.tensors)
        return replace(model, digest=catalog.digest, files=catalog.files), folder
    model = replace(model, name=str(folder.resolve()), revision="", files=())
    if weights_among(list_files(folder)):
        model = with_config(model, folder)
        tensors = read_local_tensors(folder, model.name)
        require_loadable(model, tensors, partial(read_range, folder))
        model = _with_tensors(model, tensors)
    else:
        model = with_config(model, folder, **NO_TOKEN_IDS)  # The family's default ids belong to another tokenizer.
        model = replace(model, initializer_range=model.settings.get("initializer_range"))
    return model, folder


def with_config(model: ModelSection, folder: Path, **overrides: object) -> ModelSection:
    """Return the model with the architecture and the sizes of a folder's `config.json`. Raises ConfigError."""
    config_json = read_config(folder, model.name)
    config = {**text_config(config_json), **overrides}
    quantization = config.pop("quantization_config", None)
    if quantization:
        model = with_published_quantization(model, quantization)
    is_16_bits = config.get("dtype", config.get("torch_dtype")) in ("bfloat16", "float16")
    return with_architecture(replace(model, base_bits=16 if is_16_bits else 32), config)


def has_weights(model: ModelSection) -> bool:
    """Return whether a model from `resolve_model` has weights. Otherwise training starts from random ones."""
    in_folder = any(is_file(Path(model.name, file)) for file in (SINGLE_FILE, INDEX_FILE))
    return model.is_on_hub or model.is_pretrained or in_folder


def identify_weights(model: ModelSection) -> ModelSection:
    """Return a model from `resolve_model` with its digest. This copies a local folder's weights into the store.

    A folder without weights means random weights, and no digest.

    Raises:
        ConfigError: The weights are damaged, or do not match `model.digest`.
    """
    if model.is_on_hub or not has_weights(model):
        return model
    return replace(model, digest=store.add_base_model(Path(model.name), model.digest))


def require_base_model(
    model: ModelSection,
    stage: int | None = None,
    num_stages: int = 1,
    *,
    public_only: bool = False,
    max_disk_bytes: int | None = None,
    max_bandwidth: int | None = None,
) -> None:
    """Validate an untrusted model section, and download the missing or damaged weights of a stage.

    The weights cannot be evicted until this process ends, or requires another model. A folder that the spec names may
    be a path on another machine, and is never read.

    Args:
        stage: One of `num_stages` pipeline stages, or None for the whole model.
        public_only: Use only weights that this machine has downloaded without a token.
        max_disk_bytes: Older downloads are deleted, so that all together stay within this size.
        max_bandwidth: The limit on the download of weights, in bit/s.

    Raises:
        ConfigError: The model cannot be built, or its weights differ from the spec or are too large.
        JobUnavailableError: The weights cannot be downloaded now, or too little disk is free.
    """
    require_valid_architecture(model)
    if not model.is_pretrained:
        if model.method != "full":
            raise ConfigError(f"{model.name} has no weights to adapt; to train it from random weights, use method full")
        return

    def read_file(file: WeightFile) -> store.Chunks:
        if not model.is_on_hub:
            raise _missing_folder(model)
        # The Hugging Face cache may hold files that were downloaded with a token, so `public_only` must not read it.
        cached = hub.snapshot_folder(model) / file.name
        if not public_only and is_file(cached):
            return store.read_chunks(cached)
        return hub.stream_file(model, file, anonymous=public_only, max_bandwidth=max_bandwidth)

    catalog = _require_catalog(model, public_only=public_only)
    tensors = stage_tensors(model, catalog, stage, num_stages)
    if model.is_on_hub:
        kept = _stored_headers(model, tensors)
        # Tensors are quantized only after their whole file has matched its digest, so that file needs scratch space.
        scratch_bytes = 0 if kept == tensors else max(file.size for file in catalog.files)
        store.make_room(catalog, kept, max_disk_bytes, public_only=public_only, scratch_bytes=scratch_bytes)
    store.open_model(catalog, model.revision)
    store.store_tensors(catalog, tensors, read_file, public=public_only, conversion=get_conversion(model))


def stage_tensors(model: ModelSection, catalog: Catalog, stage: int | None, num_stages: int) -> list[TensorHeader]:
    """Return the tensors that a stage reads. If `stage` is None, return the tensors of the whole model.

    Raises:
        ConfigError: The tensors of the catalog do not fit the model. All stages are checked, not only `stage`.
    """
    matched = match_parameters(model, catalog.tensors)
    if _widest_bits(matched.values()) > model.base_bits:
        raise ConfigError(f"the spec says that {model.name} has weights of 16 bits, and it has 32; plan the run again")
    names = get_stage_parameters(model, 0, 1) if stage is None else get_stage_parameters(model, stage, num_stages)
    tensors = []
    for name in names:
        if has_quantized_files(model, name):
            tensors += find_quantized_tensors(model, name, matched)
        elif ".lora_" not in name:
            tensors += [matched[stored] for stored in published_shapes(model, name)]
    return tensors


def missing_disk_bytes(
    model: ModelSection, stage: int | None = None, num_stages: int = 1, *, public_only: bool = False
) -> int:
    """Return the bytes of disk that `require_base_model` would still need. It may download headers.

    Raises:
        ConfigError: The weights do not match the spec.
        HubUnreachableError: The hub does not answer.
    """
    if not model.is_pretrained:
        return 0
    if not model.is_on_hub and store.find_catalog(model.digest) is None:
        return model.base_bits // 8 * _count_parameters(model)
    catalog = _require_catalog(model, public_only=public_only)
    tensors = stage_tensors(model, catalog, stage, num_stages)
    # A download is stored after quantization, but a local folder is stored in its published form.
    if model.is_on_hub:
        tensors = _stored_headers(model, tensors)
    return store.missing_bytes(catalog, tensors, public_only=public_only)


def read_stored_rows(model: ModelSection, name: str, rows: Sequence[int]) -> Tensor:
    """Return a few rows [len(rows), D] of a published matrix in a floating-point type. The store is not used.

    Args:
        model: A model from `resolve_model`. From the hub each row takes a request, and no digest is checked.

    Raises:
        ConfigError: The file cannot be read.
        HubUnreachableError: The hub does not answer.
    """
    folder = hub.snapshot_folder(model) if model.is_on_hub else Path(model.name)
    if model.is_on_hub:
        tensor = _require_catalog(model, public_only=False).tensors[name]
    else:
        tensor = read_local_tensors(folder, model.name)[name]
    is_local = is_file(folder / tensor.file)
    row_bytes = tensor.nbytes // tensor.shape[0]
    content = bytearray()
    for row in rows:
        start = tensor.start + row * row_bytes
        if is_local:
            content += read_range(folder, tensor.file, start, start + row_bytes)
        else:
            content += hub.fetch_range(model, tensor.file, start, start + row_bytes)
    return torch.frombuffer(content, dtype=FLOAT_TYPES[tensor.dtype]).view(len(rows), -1)


def _stored_headers(model: ModelSection, tensors: Iterable[TensorHeader]) -> list[TensorHeader]:
    conversion = get_conversion(model)
    return [part for tensor in tensors for part in conversion.describe(tensor)]


def _require_catalog(model: ModelSection, *, public_only: bool) -> Catalog:
    """Return the catalog that has the model's digest, from the store or else from the hub."""
    # An error about a private model's tensors would tell a stranger their shapes.
    may_use_store = not public_only or store.is_public_model(model.digest)
    catalog = store.find_catalog(model.digest) if may_use_store else None
    if not model.is_on_hub:
        if catalog is None:
            raise _missing_folder(model)
        return catalog
    _require_plausible_size(model, model.files)
    if catalog is None and not public_only:
        catalog = _read_resolved_catalog(model)
    catalog = catalog or hub.fetch_catalog(model, model.files, anonymous=public_only)
    if catalog.digest != model.digest or catalog.files != model.files:
        raise ConfigError(f"the files of {model.name} do not have the digest {model.digest[:16]}; plan the run again")
    return catalog


def _find_published_catalog(model: ModelSection, snapshot: Path) -> Catalog:
    """Return the checked catalog of a commit. It is kept on disk, because a commit never changes."""
    catalog = _read_resolved_catalog(model)
    if catalog:
        return catalog
    try:
        files = hub.list_weight_files(model, snapshot)
        _require_plausible_size(model, files)
        catalog = hub.fetch_catalog(model, files)
        require_loadable(model, catalog.tensors, partial(hub.fetch_range, model))
    except hub.HubUnreachableError:
        if not any(snapshot.glob("*.safetensors")):
            raise
        catalog = describe_folder(snapshot, model.name)
        require_loadable(model, catalog.tensors, partial(read_range, snapshot))
    with suppress(OSError):
        write_atomically(_resolved_catalog_path(model), CATALOG_JSON.dump_json(catalog))
    return catalog


def _read_resolved_catalog(model: ModelSection) -> Catalog | None:
    try:
        return CATALOG_JSON.validate_json(_resolved_catalog_path(model).read_bytes())
    except OSError, ValueError:
        return None


def _resolved_catalog_path(model: ModelSection) -> Path:
    key = hashlib.sha256(f"{model.name}@{model.revision}".encode()).hexdigest()
    return store.store_folder().with_name("catalogs") / f"{key}.json"


def _with_tensors(model: ModelSection, tensors: Mapping[str, TensorHeader]) -> ModelSection:
    """Return the model with the naming and the bits of its published tensors. Raises ConfigError."""
    model = with_tensor_names(model, tensors)
    matched = match_parameters(model, tensors)
    return replace(model, base_bits=_widest_bits(matched.values()))


def _widest_bits(tensors: Iterable[TensorHeader]) -> Literal[16, 32]:
    """Return the bits of the widest type among the matrices. A config.json may name another type."""
    for tensor in tensors:
        if len(tensor.shape) > 1 and tensor.dtype in ("F32", "F64"):
            return 32
    return 16


def _require_plausible_size(model: ModelSection, files: Iterable[WeightFile]) -> None:
    """Raise ConfigError if the files are far larger than the model, because unused bytes must be downloaded too."""
    size = sum(file.size for file in files)
    if size > _MAX_BYTES_PER_PARAMETER * _count_parameters(model) + MAX_HEADER_BYTES:
        raise ConfigError(
            f"{model.name} has {size >> 20:,} MiB of weights, far more than its config.json needs; choose another model"
        )


def _count_parameters(model: ModelSection) -> int:
    return sum(int(parameter.numel()) for parameter in get_meta_model(model).parameters())


def _missing_folder(model: ModelSection) -> DownloadError:
    return DownloadError(
        f"the model {Path(model.name).name} (digest {model.digest[:16]}) was read from a local folder, "
        "and is missing or damaged here; get a copy and run `sentinel model add FOLDER`"
    )
