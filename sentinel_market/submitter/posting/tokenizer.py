"""Shares a job's tokenizer with the backers of its pool.

Workers train on token ids, so no other blob has the tokenizer. Without it, a backer would get weights but no model.
"""

import json
import logging
from pathlib import Path
from typing import Annotated

from pydantic import Field

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.protocol.job import MAX_TOKENIZER_BYTES
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.train.data.tokenization.chat_template import TemplateSource
from sentinel_market.train.data.tokenizer import load_tokenizer, saved_stop_ids
from sentinel_market.train.data.tokenizer_files import SHARED_SETTINGS_FILE, TOKEN_NAME
from sentinel_market.train.output.record import RunSources
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import ConfigError, MalformedError
from sentinel_market.utils.files import exists, write_atomically
from sentinel_market.utils.text import format_gigabytes

log = logging.getLogger(__name__)

_TokenName = Annotated[str, Field(pattern=TOKEN_NAME)]


class SharedTokenizer(JsonModel):
    """The blob that `JobSpec.tokenizer` names. The organizer is untrusted, so it has no file names and no settings.

    For a model on the Hub, only the first two fields are used.

    Attributes:
        chat, saved_template: See `RunSources`.
        tokenizer_json: The content of `tokenizer.json`.
        special_tokens: The text of each special token, by a name such as `eos_token`.
        stop_ids: The ids of the tokens at which generation ends.
        chat_template: The tokenizer's own template.
    """

    chat: bool = False
    saved_template: TemplateSource = ""
    tokenizer_json: str = ""
    special_tokens: dict[_TokenName, str] = Field(default_factory=dict, max_length=256)
    stop_ids: tuple[int, ...] = ()
    chat_template: TemplateSource = ""


def pack_tokenizer(model: ModelSection, source: RunSources) -> bytes:
    """Return the blob of a run that is planned on this machine. Raises ConfigError if it is too large."""
    folder = Path(source.model)
    if model.is_on_hub:
        shared = SharedTokenizer(chat=source.chat, saved_template=source.saved_template)
    else:
        tokenizer = load_tokenizer(folder)
        shared = SharedTokenizer(
            chat=source.chat,
            saved_template=source.saved_template,
            tokenizer_json=tokenizer.backend_tokenizer.to_str(),
            special_tokens=tokenizer.special_tokens_map,
            stop_ids=tuple(saved_stop_ids(folder)),
            chat_template=tokenizer.chat_template or "",
        )
    blob = shared.to_bytes()
    if len(blob) > MAX_TOKENIZER_BYTES:
        raise ConfigError(
            f"the tokenizer files of {folder} take {format_gigabytes(len(blob))}, too much to share with backers; "
            "put the model's configuration and tokenizer on the Hub"
        )
    return blob


def fetch_sources(history: JobHistory, store_folder: Path) -> RunSources:
    """Download a job's tokenizer into a subfolder of the store, and return sources that name that folder.

    The sources are empty if the job shares no tokenizer. If the organizer has uploaded none, the folder gets only the
    model's configuration. Its files are never replaced, so a backer can put in a tokenizer of its own.
    """
    section = history.spec.tokenizer
    model = history.spec.model
    if section is None:
        return RunSources()
    try:
        blob = history.coordinator.get_blob(history.job.id, section.digest, max_bytes=section.size)
        shared = SharedTokenizer.from_bytes(blob or b"")
    except MalformedError:
        log.warning("The tokenizer and chat format of job %d are missing. Ask its organizer.", history.job.number)
        shared = SharedTokenizer()
    if model.is_on_hub:  # The organizer must not replace the files of a public model.
        return RunSources(chat=shared.chat, saved_template=shared.saved_template)
    folder = store_folder / f"{history.spec.digest()}.tokenizer"
    files = {"config.json": model.architecture}
    if shared.tokenizer_json:
        settings = {**shared.special_tokens, "chat_template": shared.chat_template or None}
        files["tokenizer.json"] = shared.tokenizer_json
        files[SHARED_SETTINGS_FILE] = json.dumps(settings)
        files["generation_config.json"] = json.dumps({"eos_token_id": shared.stop_ids})
    for name, content in files.items():
        if not exists(folder / name):
            write_atomically(folder / name, content.encode())
    return RunSources(model=str(folder), chat=shared.chat, saved_template=shared.saved_template)
