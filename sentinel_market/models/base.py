"""The base of a job: the public weights that training starts from. It never crosses the market's network.

A machine keeps one fp32 copy of each base on disk, under the digest of its safetensors files, one file a tensor. All
processes map these files, so they share one copy in memory too.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import shutil
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import safetensors
import torch
from torch import Tensor

from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.errors import ConfigError, DownloadFailed
from sentinel_market.models.architecture import described, require_described, skeleton
from sentinel_market.models.layout import spec_of

_WEIGHTS: Final = "model*.safetensors"
_SMALL_FILES: Final = ("*.json", "*.jinja", "merges.txt", "tokenizer.model")
_HEADER_BYTES: Final = 16 << 20
_HUB_NAME: Final = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*", re.ASCII)
_TENSOR_NAME: Final = re.compile(r"\w[\w.]{0,200}", re.ASCII)


class HubUnreachable(DownloadFailed):
    """The model hub does not answer, and the model is not in its cache here."""


def store_folder() -> Path:
    """Where this machine keeps its bases. Anything in it may be deleted while no job runs."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "sentinel" / "bases"


# ---- for the submitter


def look_up(model: ModelSection) -> tuple[ModelSection, Path]:
    """Describe the model that a person named, and download no weights. Returns it with its revision, architecture and
    sizes, and the folder with its configuration and tokenizer. Raises ConfigError, HubUnreachable."""
    folder = Path(model.name).expanduser()
    if folder.is_dir():
        model = replace(model, name=str(folder.resolve()), revision="")
    else:
        folder = _download(model, *_SMALL_FILES)
        model = replace(model, revision=folder.name)  # a snapshot's folder is named after its commit
    try:
        settings = dict(json.loads((folder / "config.json").read_bytes()))
    except (OSError, ValueError, TypeError):
        raise ConfigError(f"{model.name} has no readable config.json; name a model of transformers") from None
    return described(model, settings), folder


def has_weights(model: ModelSection) -> bool:
    """Whether training starts from given weights and not from random ones, for a model from ``look_up``."""
    kinds = ("safetensors", "bin", "pt", "pth", "gguf", "onnx", "h5")
    return bool(model.revision or model.digest) or any(any(Path(model.name).glob(f"*.{kind}")) for kind in kinds)


def with_weights(model: ModelSection) -> ModelSection:
    """A model from ``look_up`` with the digest of its weights, which are in this machine's store afterwards. A folder
    without weights means random weights, and no digest. Raises ConfigError, HubUnreachable."""
    folder = _download(model, _WEIGHTS) if model.revision else Path(model.name)
    model = replace(model, digest=add_base(folder, model.digest) if has_weights(model) else "")
    require_base(model)
    return model


# ---- for everybody who computes


def missing_base_bytes(model: ModelSection) -> int:
    """Bytes of disk that the base still needs on this machine: the download, and the fp32 copy."""
    if not model.digest or (store_folder() / model.digest).is_dir():
        return 0
    return 8 * sum(int(one.numel()) for one in skeleton(model).parameters())


def require_base(model: ModelSection) -> None:
    """Make sure that a stranger's model can be computed here; its base is downloaded where it is missing. A folder
    that a job names is one of the submitter's machine, and is never read. Raises ConfigError, HubUnreachable."""
    require_described(model)
    if not model.digest:
        if model.method != "full":
            raise ConfigError(f"{model.name} has no weights to adapt; to train it from random weights, use method full")
        return
    if missing_base_bytes(model):
        if not model.revision:
            raise ConfigError(
                f"the model {Path(model.name).name} (digest {model.digest[:16]}) is a folder of the job's submitter; "
                "get a copy and run `sentinel model add FOLDER`"
            )
        add_base(_download(model, _WEIGHTS), model.digest)
    for name, one in skeleton(model).named_parameters():
        if ".lora_" not in name and (shape := base_weight(model, name).shape) != one.shape:
            raise ConfigError(
                f"{name} of {model.name} is {list(shape)}, but its config.json says {list(one.shape)}; "
                "choose another model"
            )


def add_base(folder: Path, wanted: str = "") -> str:
    """Put the weights of a model's folder into this machine's store; returns their digest.

    The digest is the SHA-256 of the files ``model*.safetensors``, one after the other in the order of their names.
    Raises ConfigError, also where it is not the ``wanted`` one.
    """
    files = sorted(folder.glob(_WEIGHTS))
    if not files:
        raise ConfigError(f"{folder} has no model.safetensors; no other format is read, so save it as safetensors")
    try:
        digest = _digest(files)
        if wanted and digest != wanted:
            raise ConfigError(
                f"the weights in {folder} have the digest {digest[:16]}, and the job names {wanted[:16]}; "
                "delete them and get them again, or choose another job"
            )
        _convert(files, store_folder() / digest)
    except safetensors.SafetensorError as error:
        raise ConfigError(f"the weights in {folder} are damaged ({error}); get them again") from None
    except OSError as error:
        raise ConfigError(
            f"cannot copy the weights of {folder} to {store_folder()} ({error}); make room, or set XDG_CACHE_HOME"
        ) from None
    return digest


def base_weight(model: ModelSection, name: str, device: str = "cpu") -> Tensor:
    """One parameter of the base in fp32; shared, do not write. Raises ConfigError where it is not in the store."""
    name = name.replace(".base_layer", "")  # peft moves the layer that it adapts
    for stored in (name, name.partition(".")[2]):  # some files leave out the first part of each name
        path = store_folder() / model.digest / f"{stored}.npy"
        if path.is_file():
            return _mapped(path, device)
    raise ConfigError(f"the weights of {model.name} in {path.parent} have no {name}; choose another model")


def parameter(flat: Tensor, model: ModelSection, stage: int, num_stages: int, name: str) -> Tensor:
    """A parameter of a stage by name: a view of its flat buffer [N] where it trains, else that of the base."""
    spec = spec_of(model, stage, num_stages, name)
    return base_weight(model, name) if spec is None else spec.of(flat)


@cache
def _mapped(path: Path, device: str) -> Tensor:
    try:
        header = np.load(path, mmap_mode="r")
    except (OSError, ValueError, EOFError) as error:
        raise ConfigError(f"{path} cannot be read ({error}); delete the folder {path.parent} and try again") from None
    # Mapped by torch: numpy would keep one open file for each tensor.
    first = header.offset // 4
    elements = torch.from_file(str(path), shared=False, size=first + header.size, dtype=torch.float32)
    return elements[first:].view(header.shape).to(device)


def _digest(files: list[Path]) -> str:
    hasher = hashlib.sha256()
    for path in files:
        with path.open("rb") as file:
            hashlib.file_digest(file, lambda: hasher)
    return hasher.hexdigest()


def _convert(files: list[Path], target: Path) -> None:
    """One process does it while the others wait. The folder appears only when it is whole and on the disk: a worker
    that computed with damaged weights would lose its stake."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with target.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if target.is_dir():
            return
        part = target.with_suffix(".part")
        part.mkdir(exist_ok=True)
        try:
            for path in files:
                with safetensors.safe_open(path, "pt") as tensors:
                    for name in filter(_TENSOR_NAME.fullmatch, tensors.keys()):
                        with (part / f"{name}.npy").open("wb") as file:
                            np.save(file, tensors.get_tensor(name).float().numpy())
                            file.flush()
                            os.fsync(file.fileno())
            part.rename(target)
        finally:
            shutil.rmtree(part, ignore_errors=True)


def _download(model: ModelSection, *patterns: str) -> Path:
    """The folder of the hub's cache that has these files of the model."""
    from huggingface_hub import errors, snapshot_download
    from huggingface_hub.utils.tqdm import disable_progress_bars

    at = f" at revision {model.revision}" if model.revision else ""
    unknown = ConfigError(f"{model.name} is no folder here, and no public model of the hub{at}; check the name")
    if not _HUB_NAME.fullmatch(model.name):
        raise unknown
    fetch = partial(
        snapshot_download,
        model.name,
        revision=model.revision or None,
        allow_patterns=list(patterns),
        ignore_patterns=["*/*"],
    )
    try:
        if _WEIGHTS in patterns and (room := missing_base_bytes(model)):
            # The disk was checked for the model that the job describes. Its name may be that of a much larger one.
            with suppress(errors.DryRunError), disable_progress_bars():  # without a hub only its cache is read
                listed: Any = fetch(dry_run=True)
                if (size := sum(one.file_size for one in listed)) > room + _HEADER_BYTES:
                    raise ConfigError(
                        f"{model.name} has {size >> 20:,} MiB of weights, far more than its config.json in the job "
                        "needs; choose another job"
                    )
        takes_long = _WEIGHTS in patterns and (not model.digest or missing_base_bytes(model))
        with nullcontext() if takes_long else disable_progress_bars():
            found = fetch()
    except ConfigError:
        raise
    except errors.GatedRepoError:
        raise ConfigError(
            f"the hub gives {model.name} only to those who accept its licence; accept it there and set HF_TOKEN"
        ) from None
    except Exception as error:  # the hub's client lets the errors of its HTTP library through
        answers = (getattr(one, "response", None) for one in (error, error.__cause__))
        refused = any(getattr(one, "status_code", 0) in (401, 403, 404) for one in answers)
        if refused or isinstance(error, errors.HFValidationError):
            raise unknown from error
        reason = getattr(error, "strerror", None) or "no connection"
        raise HubUnreachable(
            f"{model.name} cannot be downloaded from the model hub ({reason}); try again, or name a model's folder"
        ) from error
    return Path(found)
