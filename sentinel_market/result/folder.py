"""Writes a checkpoint as a folder that ``transformers`` and ``peft`` load without this package."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from safetensors import SafetensorError

from sentinel_market.data.documents import chat_template
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.errors import ConfigError
from sentinel_market.models.architecture import described, require_described
from sentinel_market.models.base import look_up, with_weights
from sentinel_market.models.layout import flat_size
from sentinel_market.ports import BlobStore
from sentinel_market.result.answers import generation_config, load_tokenizer
from sentinel_market.result.card import model_card
from sentinel_market.result.checkpoint import Checkpoint
from sentinel_market.result.receipt import RECEIPT, Figures, File, Receipt, code_in_use, files_in, read_receipt
from sentinel_market.result.weights import trained_tensors, write_adapter, write_full_model, write_json
from sentinel_market.wire.tensors import decode

MERGED_ADAPTER: Final = "adapter"
"""A merged model keeps its adapter in this subfolder, because the adapter is what the verifiers signed."""


def require_free(folder: Path) -> None:
    """ConfigError unless a result can be written there: the folder is new or empty, and its place can be written."""
    try:
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
            raise ConfigError(f"{folder} exists already, and nothing is overwritten; name a new or empty folder")
        tempfile.TemporaryFile(dir=next(one for one in (folder, *folder.absolute().parents) if one.exists())).close()
    except OSError as error:
        raise ConfigError(f"cannot write to {folder} ({error.strerror}); name another folder") from None


def write_result(
    folder: Path,
    checkpoint: Checkpoint,
    blobs: BlobStore,
    figures: Figures,
    shares_ppm: Mapping[str, int],
    *,
    merge: bool = False,
    base: Path | None = None,
) -> Receipt:
    """``merge``: the whole model in place of an adapter. ``base``: this machine's copy of a model that the job names by
    its folder. No file appears before all are written. Raises ConfigError, PeerGone."""
    require_free(folder)
    spec, stages = checkpoint.spec, checkpoint.spec.parallelism.stages
    model, source = _base_here(spec.model, base)
    tokenizer = load_tokenizer(source)
    if spec.data.chat:
        tokenizer.chat_template = chat_template(tokenizer)
    flats = [
        decode(blobs.get(digest.hex()), shape=(flat_size(spec.model, stage, stages),), shared=True)
        for stage, digest in enumerate(checkpoint.signed.new_weights)
    ]
    trained = trained_tensors(spec.model, flats)
    receipt = Receipt(
        job_id=checkpoint.job_id,
        steps=checkpoint.steps,
        merged=merge and model.method == "lora",
        figures=figures,
        shares_ppm=dict(shares_ppm),
        code=code_in_use(),
        job=json.loads(spec.canonical_json()),
        chain_id=checkpoint.domain.chain_id,
        market=checkpoint.domain.verifying_contract,
        verifiers=list(checkpoint.verifiers),
        record=checkpoint.signed.SerializeToString(deterministic=True).hex(),
        files={},
    )
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder, prefix="unfinished-") as name:
            part = Path(name)
            if model.method == "lora":
                write_adapter(part / MERGED_ADAPTER if merge else part, model, trained)
            if merge or model.method == "full":
                write_full_model(part, spec.model, trained)
            tokenizer.save_pretrained(part)
            write_json(part / "generation_config.json", generation_config(spec, tokenizer))
            (part / "README.md").write_text(model_card(receipt), encoding="utf-8")
            receipt.files.update({file: File.of(path) for file, path in files_in(part).items()})
            (part / RECEIPT).write_bytes(receipt.to_bytes())
            for path in list(part.iterdir()):
                path.rename(folder / path.name)
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"cannot write the model to {folder} ({error}); make room, or name another folder") from None
    return read_receipt(folder)


def _base_here(model: ModelSection, base: Path | None) -> tuple[ModelSection, Path]:
    """The job's model under its name on this machine, and the folder with its tokenizer.

    The name may come from a stranger. So a folder is used only if it has the job's configuration and weights.
    """
    require_described(model)
    way = "name a copy of the job's model with --base FOLDER"
    named = replace(model, name=str(base), revision="") if base else model
    if not named.revision and not Path(named.name).is_dir():
        raise ConfigError(f"the model's folder {named.name} is not on this machine; {way}")
    found, folder = look_up(named)
    if found.architecture != described(model, json.loads(model.architecture)).architecture:
        raise ConfigError(f"{named.name} has another config.json than the job's model; {way}")
    if with_weights(found).digest != model.digest:
        raise ConfigError(f"{named.name} has other weights than the job's model; {way}")
    return (model if model.revision else found), folder
