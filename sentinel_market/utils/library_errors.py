"""Turns the errors of other libraries into messages for the user."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import escape_controls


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
