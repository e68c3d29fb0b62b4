"""The errors of the data pipeline, by scope: a row, a file, or the whole dataset."""

from sentinel_market.utils.errors import ConfigError


class DropRowError(Exception):
    """Skip one invalid row. The message is the reason that the user is shown.

    Attributes:
        way_out: The advice if most rows are dropped for this reason, or "" if they must be corrected.
    """

    def __init__(self, reason: str, *, way_out: str = "") -> None:
        super().__init__(reason)
        self.way_out = way_out


class ExcludeRowError(DropRowError):
    """Skip a valid row, because the user has asked for that."""


class RefuseDataError(Exception):
    """Reject the whole dataset, because a row uses an unsupported feature.

    Dropping such rows would remove one kind of example, such as all tool calls, and silently bias the rest. The
    message continues "row 3 of chat.jsonl ..." and ends with a fix.
    """


class NoDataError(ConfigError):
    """A file holds nothing to train on. Such a file is skipped if there are others. A damaged file is never skipped."""
