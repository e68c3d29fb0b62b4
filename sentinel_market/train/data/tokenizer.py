"""Loads a model's tokenizer and its stop tokens. The folder is untrusted, so only a filtered copy is read."""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from sentinel_market.engine.models.folder import read_json, require_file
from sentinel_market.train.data.tokenization.chat_template import TemplateSource
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenizer_files import copy_tokenizer, require_contained
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import exists, is_file
from sentinel_market.utils.library_errors import catch_tokenizer_errors

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_PROBE: Final = "the first word"
"""A working tokenizer must encode and decode this text without loss."""
_MAX_TEMPLATES: Final = 32


def load_tokenizer(folder: Path, chat_template: TemplateSource = "") -> PreTrainedTokenizerBase:
    """Load a tokenizer without running custom code. `chat_template` overrides its template. Raises ConfigError."""
    from transformers import AutoTokenizer

    problem = ConfigError(f"{folder} has no tokenizer that can be read; put the model's tokenizer.json there")
    with tempfile.TemporaryDirectory() as copy:
        copy_tokenizer(folder, Path(copy))
        if not any(is_file(folder / name) for name in ("tokenizer.json", "vocab.json", "tokenizer.model")):
            raise problem  # transformers would make an empty tokenizer.
        try:
            with catch_tokenizer_errors():
                tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(copy, trust_remote_code=False)
                round_trip = tokenizer.decode(tokenizer.encode(_PROBE))
        except Exception as error:  # transformers raises many classes for damaged files.
            raise problem from error
    tokenizer.name_or_path = str(folder)
    if not tokenizer.is_fast:
        raise problem
    if _PROBE not in round_trip:
        raise ConfigError(
            f"the tokenizer of {folder} loses parts of the text {_PROBE!r} as a {type(tokenizer).__name__}; "
            "put all of the model's own tokenizer files there, tokenizer_config.json too"
        )
    tokenizer.chat_template = chat_template or tokenizer.chat_template
    if tokenizer.chat_template is not None:
        _require_savable_templates(tokenizer.chat_template, folder)
    return tokenizer


def _require_savable_templates(source: object, folder: Path) -> None:
    """Raise ConfigError unless a result can have a text file for each chat template, under the template's name."""
    templates = source if isinstance(source, dict) else {"default": source}
    if len(templates) > _MAX_TEMPLATES:
        raise ConfigError(f"{folder} has {len(templates):,} chat templates; keep at most {_MAX_TEMPLATES}")
    if not all(isinstance(template, str) for template in templates.values()):
        raise ConfigError(f"a chat template of {folder} is no text; correct chat_template in tokenizer_config.json")
    names = sorted(map(str, templates))
    if "default" not in names or not all(re.fullmatch(r"[\w-]{1,60}", name) for name in names):
        raise ConfigError(
            f"the chat templates of {folder} are named {names!r:.100}; "
            "call the usual template default, and use at most 60 letters, digits, _ and - in a name"
        )


def read_chat_template(folder: Path) -> TemplateSource:
    """Return the chat template of a folder that need not have a tokenizer, or "". Raises ConfigError."""
    default = folder / "chat_template.jinja"
    settings = folder / "tokenizer_config.json"
    if not exists(default):  # Earlier versions of transformers saved it among the settings.
        require_contained(settings, folder)
        template = read_json(settings, str(folder)).get("chat_template") if exists(settings) else ""
        return template if isinstance(template, str) else ""
    templates = {}
    for path in (*sorted(folder.glob("additional_chat_templates/*.jinja")), default):
        require_contained(path, folder)
        require_file(path, str(folder))
        name = "default" if path == default else path.stem
        templates[name] = path.read_text(encoding="utf-8", errors="replace")
    return templates if len(templates) > 1 else templates["default"]


def saved_stop_ids(folder: Path) -> list[int]:
    """Return the end tokens in a folder's `generation_config.json`. Like transformers, ignore a damaged file."""
    try:
        saved = read_json(folder / "generation_config.json", str(folder)).get("eos_token_id")
    except ConfigError:
        return []
    tokens = saved if isinstance(saved, list) else [saved]
    return [token for token in tokens if type(token) is int and token >= 0]


def generation_config(tokenizer: PreTrainedTokenizerBase, stop_ids: Sequence[int], *, chat: bool) -> dict[str, Any]:
    """Return settings that decode greedily, up to any of `stop_ids` or the token that ended an answer in training."""
    encoder = Encoder(tokenizer)
    ends = {encoder.end_id}
    if chat:
        ends.add(encoder.end_of_answer_id)
    ends.update(token for token in stop_ids if token < len(tokenizer))
    return {"do_sample": False, "eos_token_id": sorted(ends), "pad_token_id": encoder.end_id}


def count_token_bytes(tokenizer: PreTrainedTokenizerBase) -> dict[int, int]:
    """Return the UTF-8 bytes of text that each token id stands for. A special token has none.

    Decoding cannot tell that, because a token may be part of a character.
    """
    is_byte_level = "ByteLevel" in repr(tokenizer.backend_tokenizer.decoder)
    sizes = {}
    for token, index in tokenizer.get_vocab().items():
        if is_byte_level:  # Each character stands for one byte.
            sizes[index] = len(token)
        else:  # SentencePiece writes a single byte as <0xAB>, and a space as U+2581.
            text = re.sub("^<0x..>$|\u2581", " ", token)
            sizes[index] = len(text.encode())
    for index, added in tokenizer.added_tokens_decoder.items():
        sizes[index] = 0 if added.special else len(added.content.encode())
    return sizes


def digest_vocabulary(tokenizer: PreTrainedTokenizerBase) -> str:
    """Return a digest of the tokens and their ids."""
    return digest_blob(json.dumps(tokenizer.get_vocab(), sort_keys=True).encode())
