"""Turns the errors of other libraries into messages for the user."""

import os
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import escape_controls

PANIC_CLASS: Final = "PanicException"
"""The name of the error that a panic of a Rust library raises. It is no `Exception`, and cannot be imported."""
_STDERR: Final = 2


def make_tokenizer_error(reason: str) -> ConfigError:
    """Return the error for a failure of the tokenizers library. `reason` must be safe to print."""
    return ConfigError(
        f"the model's tokenizer has failed ({reason}); replace its tokenizer.json, or choose another model"
    )


@contextmanager
def catch_tokenizer_errors() -> Iterator[None]:
    """Turn an error or a panic of the tokenizers library into a ConfigError. A tokenizer can fail on any text."""
    try:
        with _hide_panic_text():
            yield
    except BaseException as error:
        # The library raises ValueError for a file that it cannot parse, and otherwise a plain Exception.
        if type(error).__name__ not in ("Exception", "ValueError", PANIC_CLASS):
            raise
        raise make_tokenizer_error(short_reason(error)) from error


@contextmanager
def _hide_panic_text() -> Iterator[None]:
    """Hold back what is written to stderr until the block ends, and discard it if the block ends with a panic.

    Rust prints a panic before Python can catch it, and has no setting to silence it. All threads share stderr, so only
    the main thread redirects it.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or sys.__stderr__ is None:
        yield
        return
    with tempfile.TemporaryFile(buffering=0) as held_back:
        stderr = os.dup(_STDERR)
        try:
            os.dup2(held_back.fileno(), _STDERR)
            yield
        except BaseException as error:
            if type(error).__name__ == PANIC_CLASS:
                held_back.truncate(0)
            raise
        finally:
            os.dup2(stderr, _STDERR)
            os.close(stderr)
            if held_back.tell():
                held_back.seek(0)
                with suppress(OSError):  # The terminal may be gone.
                    os.write(_STDERR, held_back.read())


def short_reason(error: BaseException) -> str:
    """Return the message of a library's error on one line, short enough for the middle of a sentence."""
    message = str(getattr(error, "strerror", None) or error)
    one_line = " ".join(message.split())
    return escape_controls(one_line[:200].rstrip("."))
