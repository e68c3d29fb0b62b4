"""The errors of the data pipeline. Each gives up a different amount of data: a row, a file, or all of it."""

from __future__ import annotations

from sentinel_market.utils.errors import ConfigError


class DropRowError(Exception):
    """One row is faulty, and training goes on without it. The message is the reason that the user is shown."""


class RefuseDataError(Exception):
    """A row asks for something that training does not support, so all the data is refused.

    Dropping such rows would remove one kind of example, such as all tool calls, and the rest would teach something
    else. The message continues "row 3 of chat.jsonl ..." and ends with how to fix it.
    """


class NoDataError(ConfigError):
    """A file holds nothing to train on. Among other files it is left out; a damaged file never is."""


class ColumnsError(NoDataError):
    """The columns of a table do not say what to learn. The message proposes a `--map`, which names their roles."""


def short_reason(error: Exception) -> str:
    """Return the message of a library's error on one line, short enough for the middle of a sentence."""
    return " ".join(str(getattr(error, "strerror", None) or error).split())[:200].rstrip(".")
