"""Requests to the Hugging Face hub. `base_model` calls these functions.

Configurations and tokenizers arrive in the hub's own cache, where a *snapshot* is the folder of one revision. Weights
bypass it: `stream_file` hands their bytes to the store, which keeps only the tensors that this machine needs.

A file is streamed whole, because the hub lists no digest for a part of one.
"""

import logging
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from fnmatch import fnmatch
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from pydantic import TypeAdapter

from sentinel_market.engine.config.spec import ModelSection, WeightFile
from sentinel_market.engine.models.catalog import Catalog, read_raw_headers
from sentinel_market.engine.models.folder import INDEX_FILE, MAX_SMALL_FILE_BYTES, weight_files
from sentinel_market.engine.models.store import Chunks
from sentinel_market.utils.errors import ConfigError, DownloadError
from sentinel_market.utils.library_errors import short_reason
from sentinel_market.utils.throttle import Throttle

TOKENIZER_FILES: Final = (
    "tokenizer.json",
    "tokenizer.model",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "chat_template.jinja",
    "additional_chat_templates/*.jinja",
)
"""Patterns of the files that `AutoTokenizer` reads."""
SMALL_FILES: Final = ["config.json", "generation_config.json", "adapter_config.json", INDEX_FILE, *TOKENIZER_FILES]
"""Patterns of the files that are needed to plan a run. They include no weights."""
_RESUME_PAUSES: Final = (0, 1, 5, 20, 60)
"""The seconds before each attempt to resume a download that has begun."""
_MAX_CONFIG_BYTES: Final = 1 << 20
_STALL_SECONDS: Final = 60
_HUB_TIMEOUT_SECONDS: Final = 10
_RETRY_ONLY_RATE_LIMITS: Final[dict[str, Any]] = {
    "retry_on_status_codes": HTTPStatus.TOO_MANY_REQUESTS,
    "retry_on_exceptions": (),
}
"""With these, the hub's client waits for the time that a 429 names. Other failures come at once, for the fallbacks."""
_HUB_NAME: Final = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*", re.ASCII)

# `download_small_files` asks for no file on purpose, and the hub's client would warn of that.
logging.getLogger("huggingface_hub._snapshot_download").addFilter(
    lambda record: "allow_patterns=[]" not in record.getMessage()
)


class HubUnreachableError(DownloadError):
    """The model hub does not answer, and the model is not in its cache here."""


def hub_restriction(model: ModelSection) -> str:
    """Return "private" or "gated" for a model that needs a login. Return "" otherwise, or if the hub does not say."""
    from huggingface_hub import model_info

    if not model.is_on_hub:
        return ""
    try:
        info = outwait_rate_limit(partial(model_info, model.name, timeout=_HUB_TIMEOUT_SECONDS))
    except Exception:  # noqa: BLE001 (the hub's client lets the errors of its HTTP library through)
        return ""
    if info.private:
        return "private"
    return "gated" if info.gated else ""


def is_served_without_token(model: ModelSection) -> bool:
    """Return whether the hub serves a model's files anonymously. The local cache is not consulted.

    Raises:
        ConfigError: Its config.json exceeds the size limit for untrusted models.
        HubUnreachableError: The hub does not answer.
    """
    from huggingface_hub import get_hf_file_metadata, hf_hub_url

    try:
        with _hub_errors(model):
            url = hf_hub_url(model.name, "config.json", revision=model.revision)
            size = outwait_rate_limit(
                partial(get_hf_file_metadata, url, token=False, timeout=_HUB_TIMEOUT_SECONDS)
            ).size
    except HubUnreachableError:
        raise
    except ConfigError:
        return False
    if size is None or size > _MAX_CONFIG_BYTES:
        raise ConfigError(f"config.json of {model.name} is larger than {_MAX_CONFIG_BYTES >> 20} MiB")
    return True


def list_weight_files(model: ModelSection, snapshot: Path) -> tuple[WeightFile, ...]:
    """Return the files that `from_pretrained` reads, with the sizes and digests that the hub lists.

    Args:
        snapshot: The folder that `download_small_files` has returned.

    Raises:
        ConfigError: The weights are missing, or the hub lists no digest for them.
        HubUnreachableError: The hub does not answer.
    """
    from huggingface_hub import RepoFile, list_repo_tree

    with _hub_errors(model):
        tree = list_repo_tree(model.name, revision=model.revision, recursive=True)
        listed = {entry.path: entry for entry in tree if isinstance(entry, RepoFile)}
    files = []
    for name in weight_files(snapshot, listed, model.name):
        entry = listed.get(name)
        if entry is None:
            raise ConfigError(f"{name} of {model.name} is missing on the hub; choose another model or revision")
        digest = entry.lfs.sha256 if entry.lfs else None
        fields = {"name": name, "size": entry.size, "digest": digest}
        try:
            files.append(TypeAdapter(WeightFile).validate_python(fields, strict=False))
        except ValueError:
            raise ConfigError(
                f"the hub lists no SHA-256 for {name} of {model.name}; download the model, and name its folder"
            ) from None
    return tuple(files)


def fetch_catalog(model: ModelSection, files: Sequence[WeightFile], *, anonymous: bool = False) -> Catalog:
    """Download the headers of these files, and no weights. With `anonymous`, no token is sent.

    Raises:
        ConfigError: The hub refuses a file, or its header is damaged.
        HubUnreachableError: The hub does not answer.
    """
    read = partial(fetch_range, model, anonymous=anonymous)
    headers = read_raw_headers([file.name for file in files], read)
    return Catalog(files=tuple(files), headers=headers)


def fetch_range(model: ModelSection, file: str, start: int, stop: int, *, anonymous: bool = False) -> bytes:
    """Download the bytes of a file from `start` up to `stop`. It raises the errors of `fetch_catalog`."""
    if start >= stop:
        return b""
    return b"".join(_request_range(model, file, range(start, stop), anonymous=anonymous))


def stream_file(
    model: ModelSection, file: WeightFile, *, anonymous: bool = False, max_bandwidth: int | None = None
) -> Chunks:
    """Yield a file's bytes, unverified, and never more than its stated size. A broken connection is resumed.

    Args:
        max_bandwidth: The limit on its speed, in bit/s.

    Raises:
        ConfigError: The hub refuses the file, or it is shorter than stated.
        HubUnreachableError: The hub does not answer.
    """
    from huggingface_hub.utils.tqdm import tqdm

    position = 0
    throttle = Throttle(max_bandwidth)
    pauses: Iterator[int] = iter(())  # There are no retries until the first bytes arrive.
    progress = tqdm(  # type: ignore[no-untyped-call]
        desc=file.name, total=file.size, unit="B", unit_scale=True, disable=None, leave=False
    )
    with progress:
        while position < file.size:
            try:
                for chunk in _request_range(model, file.name, range(position, file.size), anonymous=anonymous):
                    position += len(chunk)
                    pauses = iter(_RESUME_PAUSES)
                    throttle.wait(len(chunk))
                    progress.update(len(chunk))
                    yield chunk
            except HubUnreachableError:
                pause = next(pauses, None)
                if pause is None:
                    raise
                time.sleep(pause)


def download_small_files(
    model: ModelSection, patterns: Sequence[str] = SMALL_FILES, *, max_bytes: int = MAX_SMALL_FILE_BYTES
) -> Path:
    """Download the model's files that match these patterns. Return their folder in the hub's cache.

    Raises:
        ConfigError: The hub has no such model, gives it only after a login, or lists more than `max_bytes` for a file.
        HubUnreachableError: The hub does not answer, and the files are not in its cache.
    """
    from huggingface_hub import get_cached_repo_tree, snapshot_download
    from huggingface_hub.errors import CachedRepoTreeNotFoundError
    from huggingface_hub.utils.tqdm import disable_progress_bars

    def download(revision: str | None, wanted: list[str]) -> Path:
        call = partial(snapshot_download, model.name, revision=revision, allow_patterns=wanted)
        with disable_progress_bars(), _hub_errors(model):
            return Path(outwait_rate_limit(call))

    # A download of no file caches the commit's list of files. Unlike `list_repo_tree`, it also works offline.
    commit = download(model.revision or None, []).name
    with suppress(CachedRepoTreeNotFoundError):  # The hub is away, and another program has filled the cache.
        for file in get_cached_repo_tree(model.name, revision=commit):
            if file.size > max_bytes and any(fnmatch(file.path, pattern) for pattern in patterns):
                raise ConfigError(f"{file.path} of {model.name} has more than {max_bytes:,} bytes; choose another")
    return download(commit, list(patterns))


def outwait_rate_limit[T](call: Callable[[], T]) -> T:
    """Make a call of the hub's client that has no retries of its own, and repeat it once a 429 has passed."""
    from huggingface_hub.utils import http_backoff  # type: ignore[attr-defined]

    try:
        return call()
    except Exception as error:
        response = getattr(_unwrap_error(error), "response", None)
        if response is None or response.status_code != HTTPStatus.TOO_MANY_REQUESTS:
            raise
    refused = response.request
    http_backoff(
        refused.method,
        str(refused.url),
        headers=refused.headers,
        timeout=_HUB_TIMEOUT_SECONDS,
        **_RETRY_ONLY_RATE_LIMITS,
    )
    return call()


def _request_range(model: ModelSection, file: str, wanted: range, *, anonymous: bool) -> Chunks:
    """Yield exactly the wanted bytes of a file from one request, or raise."""
    from huggingface_hub import hf_hub_url
    from huggingface_hub.utils import build_hf_headers, http_stream_backoff  # type: ignore[attr-defined]

    headers = build_hf_headers(token=False if anonymous else None)
    headers |= {"Range": f"bytes={wanted.start}-{wanted.stop - 1}", "Accept-Encoding": "identity"}
    remaining = len(wanted)
    with _hub_errors(model):
        url = hf_hub_url(model.name, file, revision=model.revision)
        with http_stream_backoff(
            "GET", url, headers=headers, timeout=_STALL_SECONDS, **_RETRY_ONLY_RATE_LIMITS
        ) as response:
            response.raise_for_status()
            is_range = response.status_code == HTTPStatus.PARTIAL_CONTENT
            is_compressed = response.headers.get("Content-Encoding", "identity") != "identity"
            if is_compressed or (wanted.start and not is_range):
                raise OSError(0, "it does not serve byte ranges")
            for chunk in response.iter_bytes():
                piece = chunk[:remaining]
                if piece:
                    remaining -= len(piece)
                    yield piece
                if len(piece) < len(chunk):
                    break
    if remaining:
        raise ConfigError(f"the weights in {file} of {model.name} are damaged (it ends early); choose another model")


@contextmanager
def _hub_errors(model: ModelSection) -> Iterator[None]:
    """Check the model's name, and turn the errors of the hub's client into sentences for the user."""
    import httpx2
    from huggingface_hub import errors

    revision = f" at revision {model.revision}" if model.is_on_hub else ""
    not_found = ConfigError(f"{model.name} is no folder here, and no public model of the hub{revision}; check the name")
    if not _HUB_NAME.fullmatch(model.name):
        raise not_found
    try:
        yield
    except errors.GatedRepoError:
        raise ConfigError(
            f"the hub gives {model.name} only to those who accept its licence; accept it there and set HF_TOKEN"
        ) from None
    except Exception as error:  # The hub's client lets the errors of its HTTP library through.
        cause = _unwrap_error(error)
        status = getattr(getattr(cause, "response", None), "status_code", 0)
        if status in (401, 403, 404, 416) or isinstance(error, errors.HFValidationError):
            raise not_found from error
        if status:
            reason = f"it answers with status {status}"
        elif isinstance(cause, httpx2.NetworkError | httpx2.TimeoutException):
            reason = "no connection"
        elif isinstance(cause, httpx2.LocalProtocolError):  # Its text would repeat the header that has the token.
            reason = "a header is invalid, such as that of HF_TOKEN"
        else:
            reason = short_reason(cause) or type(cause).__name__
        raise HubUnreachableError(
            f"{model.name} cannot be downloaded from the model hub ({reason}); try again, or name a model's folder"
        ) from error


def _unwrap_error(error: Exception) -> BaseException:
    """Return the error of a failed request. The hub's client wraps it if the cache cannot stand in for that request."""
    from huggingface_hub.errors import LocalEntryNotFoundError

    return (error.__cause__ or error) if isinstance(error, LocalEntryNotFoundError) else error


def snapshot_folder(model: ModelSection) -> Path:
    """Return the folder of the model's revision in the hub's cache."""
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE, f"models--{model.name.replace('/', '--')}", "snapshots", model.revision)
