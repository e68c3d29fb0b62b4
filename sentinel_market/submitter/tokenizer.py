"""Shares a job's tokenizer with the backers of its pool.

Workers train on token ids, so no other blob has the tokenizer. Without it, a backer would get weights but no model.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Annotated, Final

from pydantic import ConfigDict, Field

from sentinel_market.protocol.job import MAX_TOKENIZER_BYTES
from sentinel_market.submitter.history import JobHistory
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.data.tokenization.chat_template import TemplateSource
from sentinel_market.train.models.hub import TOKENIZER_FILES
from sentinel_market.train.output.record import RunSources
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import ConfigError, MalformedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.text import format_gigabytes

log = logging.getLogger(__name__)

_PATTERNS: Final = ("generation_config.json", *TOKENIZER_FILES)
_FileName = Annotated[
    str, Field(pattern=r"^(additional_chat_templates/)?[\w-][\w.-]*\.(json|model|txt|jinja)$", max_length=100)
]


class SharedTokenizer(JsonModel):
    """The blob that `JobSpec.tokenizer` names.

    Attributes:
        chat, saved_template: See `RunSources`.
        files: The tokenizer of a model that is not on the Hub, by their names in its folder.
    """

    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    chat: bool
    saved_template: TemplateSource
    files: Annotated[dict[_FileName, bytes], Field(max_length=32)]


def pack_tokenizer(model: ModelSection, source: RunSources) -> bytes:
    """Return the blob of a run that is planned on this machine. Raises ConfigError if it is too large."""
    folder = Path(source.model)
    paths = [] if model.is_on_hub else sorted(path for pattern in _PATTERNS for path in folder.glob(pattern))
    files = {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
    blob = SharedTokenizer(chat=source.chat, saved_template=source.saved_template, files=files).to_bytes()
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
    section, model = history.spec.tokenizer, history.spec.model
    if section is None:
        return RunSources()
    try:
        blob = history.coordinator.get_blob(history.job.id, section.digest, max_bytes=section.size)
        shared = SharedTokenizer.from_bytes(blob or b"")
    except MalformedError:
        log.warning("The tokenizer and chat format of job %d are missing. Ask its organizer.", history.job.number)
        shared = SharedTokenizer(chat=False, saved_template="", files={})
    if model.is_on_hub:  # The organizer must not replace the files of a public model.
        return RunSources(chat=shared.chat, saved_template=shared.saved_template)
    folder = store_folder / f"{history.spec.digest()}.tokenizer"
    for name, content in (shared.files | {"config.json": model.architecture.encode()}).items():
        if not (folder / name).exists():
            write_atomically(folder / name, content)
    return RunSources(model=str(folder), chat=shared.chat, saved_template=shared.saved_template)
