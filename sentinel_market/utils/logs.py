"""Sets up the log of a long-running program: text, or with SENTINEL_LOG_FORMAT=json one JSON object per line."""

from __future__ import annotations

import json
import logging
import os
from datetime import UTC, datetime

from sentinel_market.utils.errors import ConfigError


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        entry = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            entry["exception"] = self.formatException(record.exc_info)
        return json.dumps(entry)


def start_logging() -> None:
    """Log to the standard error, unless the process logs somewhere already. Raises ConfigError."""
    log_format = os.environ.get("SENTINEL_LOG_FORMAT") or "text"
    if log_format not in ("text", "json"):
        raise ConfigError(f"SENTINEL_LOG_FORMAT is {log_format!r}; set it to text or json")
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
    root = logging.getLogger()
    root.setLevel(logging.INFO)
    if log_format == "json":
        for handler in root.handlers:
            handler.setFormatter(_JsonFormatter())
    for library in ("httpx2", "botocore"):
        logging.getLogger(library).setLevel(logging.WARNING)
