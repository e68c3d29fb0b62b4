"""Writes the files of a result directory, which `transformers` and `peft` load without this package.

`pull` and `merge` write into a `staging_folder`, so no file appears before all are complete. The receipt comes last.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from safetensors import SafetensorError
from torch import Tensor

from sentinel_market.submitter.receipt import (
    RECEIPT_FILE,
    SAMPLES_FILE,
    FileFingerprint,
    ResultReceipt,
    TaskMetric,
    describe_code,
    list_result_files,
    read_receipt,
)
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.data.tokenization.chat_template import PLAIN_TEMPLATE
from sentinel_market.train.evaluation.generation import generation_config, load_tokenizer, saved_stop_ids
from sentinel_market.train.models.architecture import require_valid_architecture, with_architecture
from sentinel_market.train.models.base_model import identify_weights, resolve_model
from sentinel_market.train.output.card import model_card
from sentinel_market.train.output.weights import write_adapter, write_full_model, write_json
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

CARD_FILE: Final = "README.md"
MERGED_ADAPTER: Final = "adapter"
"""A merged model keeps its adapter in this subfolder."""
_SENTENCEPIECE_FILE: Final = "tokenizer.model"
_UNFINISHED: Final = "unfinished-"


def require_empty_folder(folder: Path) -> None:
    """Raise ConfigError unless a result can be written there: the folder is new or empty, and not read-only."""
    try:
        if leftover := next(folder.glob(f"{_UNFINISHED}*"), None):
            raise ConfigError(f"{leftover} is from a command that was stopped or still runs; delete it, and try again")
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
            raise ConfigError(f"{folder} already exists; name a new or empty folder")
        tempfile.TemporaryFile(dir=next(path for path in (folder, *folder.absolute().parents) if path.exists())).close()
    except OSError as error:
        raise ConfigError(f"cannot write to {folder} ({error.strerror}); name another folder") from None


def find_unused_folder(preferred: Path) -> Path:
    """Return this path, or if it exists, the first of `NAME-2`, `NAME-3` and so on that does not."""
    folder = preferred
    number = 1
    while folder.exists():
        number += 1
        folder = Path(f"{preferred}-{number}")
    return folder


@contextmanager
def staging_folder(folder: Path) -> Iterator[Path]:
    """Give a temporary folder to write into. Its files move to `folder` when all are written, the receipt last.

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
    with tempfile.TemporaryDirectory(dir=folder, prefix=_UNFINISHED) as name:
        yield Path(name)
        for path in sorted(Path(name).iterdir(), key=lambda path: path.name == RECEIPT_FILE):
            path.replace(folder / path.name)


def write_model(folder: Path, receipt: ResultReceipt, trained: Mapping[str, Tensor]) -> None:
    """Write the weights, the card, and last a receipt that lists every file of the folder.

    Args:
        trained: The trained tensors, by their names in a file.
    """
    model = receipt.model
    if model.method == "lora":
        write_adapter(folder / MERGED_ADAPTER if receipt.merged else folder, model, trained)
    if receipt.merged or model.method == "full":
        write_full_model(folder, model, trained)
    (folder / CARD_FILE).write_text(model_card(receipt), encoding="utf-8")
    files = {name: FileFingerprint.from_path(path) for name, path in list_result_files(folder).items()}
    (folder / RECEIPT_FILE).write_bytes(receipt.model_copy(update={"files": files, "code": describe_code()}).to_bytes())


def add_evaluation(folder: Path, metrics: tuple[TaskMetric, ...], *, samples: str) -> None:
    """Add task metrics to a result's card and receipt, and write its samples. Raises ConfigError."""
    receipt = read_receipt(folder).model_copy(update={"metrics": metrics})
    files = dict(receipt.files)
    try:
        with _staging(folder) as staging:
            for name, text in ((SAMPLES_FILE, samples), (CARD_FILE, model_card(receipt))):
                (staging / name).write_text(text, encoding="utf-8")
                files[name] = FileFingerprint.from_path(staging / name)
            (staging / RECEIPT_FILE).write_bytes(receipt.model_copy(update={"files": files}).to_bytes())
    except OSError as error:
        raise ConfigError(f"the model is in {folder}, but its samples cannot be written ({error.strerror})") from None


def write_tokenizer(folder: Path, base_folder: Path, *, chat: bool, chat_template: str = "") -> None:
    """Write the base's tokenizer as training used it, and `generation_config.json`. Raises ConfigError."""
    tokenizer = load_tokenizer(base_folder, chat_template)
    if chat and not tokenizer.chat_template:
        tokenizer.chat_template = PLAIN_TEMPLATE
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
    # llama.cpp reads a SentencePiece vocabulary only from these two. Without the second, it would split a chat's
    # special tokens like ordinary text.
    if (base_folder / _SENTENCEPIECE_FILE).is_file():
        shutil.copyfile(base_folder / _SENTENCEPIECE_FILE, folder / _SENTENCEPIECE_FILE)
        added_tokens = tokenizer.added_tokens_decoder.items()
        settings["added_tokens_decoder"] = {index: token.__getstate__() for index, token in added_tokens}
    write_json(settings_path, settings)


def find_base(model: ModelSection, base: Path | None = None) -> tuple[ModelSection, Path]:
    """Find the job's base model on the Hub or in a folder. A folder's weights go into the store; none are downloaded.

    The name is untrusted, so a folder is used only if it has the job's configuration and weights.
    Raises ConfigError, HubUnreachableError.

    Args:
        base: A folder to use in place of the model's name.

    Returns:
        The model with the name that it has on this machine, and the folder of its tokenizer.
    """
    require_valid_architecture(model)
    way_out = "name a copy of the job's model with --base FOLDER"
    named = replace(model, name=str(base), revision="") if base else model
    if not named.revision and not Path(named.name).is_dir():
        raise ConfigError(f"the model's folder {named.name} is not on this machine; {way_out}")
    local, folder = resolve_model(named)
    if local.architecture != with_architecture(model, json.loads(model.architecture)).architecture:
        raise ConfigError(f"{named.name} has a different config.json from the job's model; {way_out}")
    if identify_weights(local).digest != model.digest:
        raise ConfigError(f"{named.name} has different weights from the job's model; {way_out}")
    return (model if model.is_on_hub else local), folder
