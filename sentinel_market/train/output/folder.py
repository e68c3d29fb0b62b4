"""Writes the files of a result folder, which `transformers` and `peft` load without this package.

Files are first written to a temporary folder, so that none appears before all are complete. There are three kinds:

- `staging_folder` moves the files into a folder that may exist already, with `run.json` last.
- `atomic_folder` renames a new folder as a whole. It is for the checkpoints of a job on a network.
- `state.RunFolder.scratch_folder` serves both purposes in a local run, which must be able to resume after a crash.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Final

from safetensors import SafetensorError
from torch import Tensor

from sentinel_market.engine.config.metrics import StepMetrics
from sentinel_market.engine.config.spec import ModelSection, TrainSpec
from sentinel_market.engine.models.architecture import (
    max_seq_len,
    normalize_architecture,
    require_valid_architecture,
    with_narrow_boundaries,
    with_token_ids,
)
from sentinel_market.engine.models.base_model import identify_weights, require_base_model, resolve_model
from sentinel_market.engine.models.layout import has_frozen_embedding
from sentinel_market.train.data.tokenization.chat_template import TemplateSource
from sentinel_market.train.data.tokenizer import generation_config, load_tokenizer, saved_stop_ids
from sentinel_market.train.output.blobs import read_trained
from sentinel_market.train.output.card import model_card
from sentinel_market.train.output.curve import CurvePoint, curve_csv, read_curves
from sentinel_market.train.output.record import (
    BEST_FOLDER,
    CHECKPOINT_PREFIX,
    RECORD_FILE,
    SAMPLES_FILE,
    STATE_FOLDER,
    RunRecord,
    RunSources,
    TaskMetric,
    digest_file,
    list_result_files,
    read_record,
)
from sentinel_market.train.output.run_warnings import list_result_warnings
from sentinel_market.train.output.weights import choose_merged_type, write_adapter, write_full_model, write_json
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import exists, is_dir, is_file
from sentinel_market.utils.version import __version__

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

CARD_FILE: Final = "README.md"
CURVE_FILE: Final = "loss.csv"
MERGED_ADAPTER: Final = "adapter"
"""A merged model keeps its adapter in this subfolder."""
_SENTENCEPIECE_FILE: Final = "tokenizer.model"
STAGING_PREFIX: Final = "unfinished-"


def require_empty_folder(folder: Path) -> None:
    """Raise ConfigError unless a result can be written there: the folder is new or empty, and not read-only."""
    require_writable(folder)
    leftover = next(folder.glob(f"{STAGING_PREFIX}*"), None)
    if leftover:
        raise ConfigError(f"{leftover} is from a command that was stopped or still runs; delete it, and try again")
    if any(folder.glob("*")):
        raise ConfigError(f"{folder} already exists; name a new or empty folder")


def require_writable(folder: Path) -> None:
    """Raise ConfigError unless this folder can be created or written to."""
    try:
        if is_file(folder):
            raise ConfigError(f"{folder} already exists; name a new or empty folder")
        nearest_existing = next(path for path in (folder, *folder.absolute().parents) if exists(path))
        tempfile.TemporaryFile(dir=nearest_existing).close()
    except OSError as error:
        raise ConfigError(f"cannot write to {folder} ({error.strerror}); name another folder") from None


def find_numbering_base(earlier: Path) -> Path:
    """Return the path from which `find_unused_folder` numbers the runs that continue the result in `earlier`.

    So `runs/a`, `runs/a/best` and `runs/a-2` all give `runs/a`.
    If no folder can be made beside `earlier`, the path is in the current directory.
    """
    if earlier.name in ("", ".."):
        earlier = earlier.resolve()
    if earlier.name == BEST_FOLDER or earlier.name.startswith(CHECKPOINT_PREFIX):
        outer = earlier.resolve().parent
        if is_file(outer / RECORD_FILE) or is_dir(outer / STATE_FOLDER):
            earlier = outer
    stem, _, number = earlier.name.rpartition("-")
    if stem and number.isdecimal() and is_file(earlier.parent / stem / RECORD_FILE):
        earlier = earlier.parent / stem
    is_read_only = exists(earlier.parent) and not os.access(earlier.parent, os.W_OK)
    return Path(earlier.name) if is_read_only else earlier


def find_unused_folder(preferred: Path) -> Path:
    """Return this path, or if it exists, the first of `NAME-2`, `NAME-3` and so on that does not."""
    folder = preferred
    number = 1
    while exists(folder):
        number += 1
        folder = Path(f"{preferred}-{number}")
    return folder


@contextmanager
def staging_folder(folder: Path) -> Iterator[Path]:
    """Give a temporary folder to write into. Its files move to `folder` when all are written, the record last.

    Raises:
        ConfigError: The folder is in use, or cannot be written.
    """
    require_empty_folder(folder)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with _staging(folder) as staging:
            yield staging
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"cannot write the model to {folder} ({error}); make room, or name another folder") from None


@contextmanager
def _staging(folder: Path) -> Iterator[Path]:
    """Like `staging_folder`, but the folder must exist, and its files of the same names are replaced."""
    with tempfile.TemporaryDirectory(dir=folder, prefix=STAGING_PREFIX) as name:
        yield Path(name)
        for path in sorted(Path(name).iterdir(), key=lambda path: path.name == RECORD_FILE):
            path.replace(folder / path.name)


@contextmanager
def atomic_folder(folder: Path) -> Iterator[Path]:
    """Give a path at which to create a folder. It is renamed to `folder` on success, and deleted otherwise."""
    unfinished = Path(f"{folder}.unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)  # A killed process leaves it behind.
    try:
        yield unfinished
        unfinished.rename(folder)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def write_result(
    folder: Path,
    record: RunRecord,
    metrics: Mapping[int, StepMetrics],
    *,
    base_folder: Path,
    earlier_curves: Mapping[CurvePoint, float] | None = None,
) -> None:
    """Write the files of a result into a folder that has the blobs of its checkpoint.

    Args:
        metrics: The metrics of each step, by its zero-based index in this run.
        base_folder: The folder of the base model's tokenizer, from `prepare_base`.
        earlier_curves: The points that lead up to the run's start, if its CSV is to have them.
    """
    record = record.model_copy(update={"warnings": list_result_warnings(record, metrics)})
    curves = dict(earlier_curves or {}) | read_curves(record.spec, metrics, record.validation)
    (folder / CURVE_FILE).write_text(curve_csv(curves), encoding="utf-8")
    write_tokenizer(folder, base_folder, chat=record.source.chat, chat_template=record.source.saved_template)
    write_model(folder, record, read_trained(folder, record))


def write_model(folder: Path, record: RunRecord, trained: Mapping[str, Tensor]) -> None:
    """Write the weights, the card, and last a record that lists every file of the folder.

    Args:
        record: If it is merged and has no `dtype`, `choose_merged_type` gives the type of the weights.
        trained: The trained tensors, by their names in a file.
    """
    model = record.model
    if record.merged and record.dtype is None:
        record = record.model_copy(update={"dtype": choose_merged_type(model, trained)})
    if model.is_lora:
        write_adapter(folder / MERGED_ADAPTER if record.merged else folder, model, trained)
    if record.merged or model.method == "full":
        write_full_model(folder, model, trained, record.weight_type)
    (folder / CARD_FILE).write_text(model_card(record), encoding="utf-8")
    files = {name: digest_file(path) for name, path in list_result_files(folder).items()}
    code = {"sentinel-market": __version__}
    for library in ("torch", "transformers", "peft"):
        code[library] = version(library)
    (folder / RECORD_FILE).write_bytes(record.model_copy(update={"files": files, "code": code}).to_bytes())


def add_evaluation(folder: Path, metrics: tuple[TaskMetric, ...], *, samples: str) -> None:
    """Add task metrics to a result's card and record, and write its samples. Raises ConfigError."""
    record = read_record(folder).model_copy(update={"metrics": metrics})
    files = dict(record.files)
    try:
        with _staging(folder) as staging:
            for name, text in ((SAMPLES_FILE, samples), (CARD_FILE, model_card(record))):
                (staging / name).write_text(text, encoding="utf-8")
                files[name] = digest_file(staging / name)
            (staging / RECORD_FILE).write_bytes(record.model_copy(update={"files": files}).to_bytes())
    except OSError as error:
        raise ConfigError(f"the model is in {folder}, but its samples cannot be written ({error.strerror})") from None


def write_tokenizer(folder: Path, base_folder: Path, *, chat: bool, chat_template: TemplateSource = "") -> None:
    """Write the base's tokenizer as training used it, and `generation_config.json`. Raises ConfigError."""
    tokenizer = load_tokenizer(base_folder, chat_template)
    write_json(folder / "generation_config.json", generation_config(tokenizer, saved_stop_ids(base_folder), chat=chat))
    _save_tokenizer(folder, tokenizer, base_folder)


def _save_tokenizer(folder: Path, tokenizer: PreTrainedTokenizerBase, base_folder: Path) -> None:
    """Save a tokenizer in a form that transformers 4.57 and 5 and the converter of llama.cpp read alike."""
    try:
        tokenizer.save_pretrained(folder)
    except Exception as error:  # The tokenizers library raises plain Exception for a full disk.
        raise OSError(str(error)) from error
    settings_path = folder / "tokenizer_config.json"
    settings = json.loads(settings_path.read_bytes())
    # Versions 4 and 5 of transformers both know this class, and it takes tokenizer.json as it is.
    # Other classes rebuild parts of that file.
    settings["tokenizer_class"] = "PreTrainedTokenizerFast"
    # Version 4 would add `token_type_ids`, which `generate` refuses.
    settings["model_input_names"] = ["input_ids", "attention_mask"]
    # Version 4 overwrites the value in tokenizer.json with this setting.
    pre_tokenizer = tokenizer.backend_tokenizer.pre_tokenizer
    settings["add_prefix_space"] = getattr(pre_tokenizer, "add_prefix_space", False)
    # Version 4 accepts only a dict as `extra_special_tokens`, and takes a list under the older name.
    if isinstance(settings.get("extra_special_tokens"), list):
        settings["additional_special_tokens"] = settings.pop("extra_special_tokens")
    # llama.cpp reads a SentencePiece vocabulary only from tokenizer.model. It also needs `added_tokens_decoder`, or it
    # would split a chat's special tokens like ordinary text.
    if is_file(base_folder / _SENTENCEPIECE_FILE):
        shutil.copyfile(base_folder / _SENTENCEPIECE_FILE, folder / _SENTENCEPIECE_FILE)
        added_tokens = tokenizer.added_tokens_decoder.items()
        settings["added_tokens_decoder"] = {index: token.__getstate__() for index, token in added_tokens}
    write_json(settings_path, settings)


def prepare_base(spec: TrainSpec, source: RunSources, *, merge: bool) -> tuple[RunSources, Path]:
    """Find the base model of a result, and download its weights if the result needs them. Raises UserError.

    Returns:
        The source with the name that the model has on this machine, and the folder of its tokenizer.
    """
    # The spec's model name is untrusted, and a model without weights has no digest by which to check that folder.
    if not source.model and not spec.model.is_pretrained:
        raise ConfigError("this machine lacks the model's configuration and tokenizer; name a copy with --base FOLDER")
    named = spec.model if spec.model.is_on_hub else replace(spec.model, name=source.model or spec.model.name)
    # A folder can also stand in for a model of the Hub.
    base = Path(source.model) if source.model and is_dir(Path(source.model)) else None
    model, base_folder = find_base(named, base)
    if (merge and model.is_lora) or has_frozen_embedding(spec):
        require_base_model(model)
    return replace(source, model=model.name), base_folder


def find_base(model: ModelSection, base: Path | None = None) -> tuple[ModelSection, Path]:
    """Find the run's base model on the Hub or in a folder. Local weights are stored, and none are downloaded.

    The name is untrusted, so a folder is used only if it has the run's configuration and weights.
    Raises ConfigError, HubUnreachableError.

    Args:
        base: A folder to use in place of the model's name.

    Returns:
        The model with the name that it has on this machine, and the folder of its tokenizer.
    """
    require_valid_architecture(model)
    way_out = "restore the run's model, or, if the command has that option, name a copy with --base FOLDER"
    named = replace(model, name=str(base), revision="") if base else model
    if not named.revision and not is_dir(Path(named.name)):
        raise ConfigError(f"the model's folder {named.name} is not on this machine; {way_out}")
    local, folder = resolve_model(replace(named, seq_len=max_seq_len(model)))  # Training may have extended the context.
    if model.boundary_layers and not local.boundary_layers and not model.is_pretrained:  # The run has added them.
        local = with_narrow_boundaries(local, model.boundary_channels, len(model.boundary_layers) + 1)
    if local.architecture != normalize_architecture(with_token_ids(model)).architecture:
        raise ConfigError(f"{named.name} has a different config.json from the run's model; {way_out}")
    if identify_weights(local).digest != model.digest:
        raise ConfigError(f"{named.name} has different weights from the run's model; {way_out}")
    if model.is_on_hub:
        return model, folder
    return replace(local, seq_len=model.seq_len), folder
