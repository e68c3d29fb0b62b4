"""The errors of the data pipeline, by scope: a row, a file, or the whole dataset."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import escape_controls


class DropRowError(Exception):
    """Skip one invalid row. The message is the reason that the user is shown."""


class RefuseDataError(Exception):
    """Reject the whole dataset, because a row uses an unsupported feature.

    Dropping such rows would remove one kind of example, such as all tool calls, and silently bias the rest. The
    message continues "row 3 of chat.jsonl ..." and ends with a fix.
    """


class NoDataError(ConfigError):
    """A file holds nothing to train on. Such a file is skipped if there are others. A damaged file is never skipped."""


class ColumnsError(NoDataError):
    """A table's columns match no known dataset format. The message proposes a `--map`."""


@contextmanager
def catch_tokenizer_errors() -> Iterator[None]:
    """Turn a failure of the tokenizers library into a ConfigError. An untrusted tokenizer can fail on any text."""
    try:
        yield
    except BaseException as error:
        # The library raises plain Exception. The class of its panics is no Exception, and cannot be imported.
        if type(error).__name__ not in ("Exception", "PanicException"):
            raise
        raise ConfigError(
            f"the model's tokenizer has failed ({short_reason(error)}); "
            "replace its tokenizer.json, or choose another model"
        ) from error


def short_reason(error: BaseException) -> str:
    """Return the message of a library's error on one line, short enough for the middle of a sentence."""
    return escape_controls(" ".join(str(getattr(error, "strerror", None) or error).split())[:200].rstrip("."))
