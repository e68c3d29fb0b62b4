"""Logging for long-running programs: text, or with SENTINEL_LOG_FORMAT=json one JSON object per line.

On a terminal, a worker or a verifier also shows a progress bar for each of its jobs below the log.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import sys
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:  # A job's child process imports this module, and needs no rich.
    from rich.progress import TaskID

MAX_LOG_BYTES: Final = 10_000_000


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


class _TerminalHandler(logging.Handler):
    """Prints log lines above the progress bars."""

    def __init__(self) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, Progress, TextColumn

        super().__init__()
        console = Console(stderr=True, markup=False, highlight=False, emoji=False)
        label = TextColumn("{task.description}", markup=False)
        self._progress = Progress(BarColumn(20), label, console=console, auto_refresh=False, transient=True)
        self._tasks: dict[int, TaskID] = {}

    def emit(self, record: logging.LogRecord) -> None:
        line = self._progress.console.render_str(self.format(record))
        line.stylize("yellow" if record.levelno >= logging.WARNING else "")
        with suppress(OSError):  # A closed terminal must not end the work.
            self._progress.console.print(line, soft_wrap=True)

    def show(self, job: int, text: str, completed: int, total: int) -> None:
        assert self.lock is not None
        with self.lock, suppress(OSError):
            if job not in self._tasks:
                self._tasks[job] = self._progress.add_task(text)
                self._progress.start()
            self._progress.update(self._tasks[job], description=text, completed=completed, total=total, refresh=True)

    def end(self, job: int) -> None:
        assert self.lock is not None
        with self.lock, suppress(OSError):
            if job in self._tasks:
                self._progress.remove_task(self._tasks.pop(job))
                if not self._tasks:
                    self._progress.stop()

    def close(self) -> None:
        for job in list(self._tasks):
            self.end(job)
        super().close()


def _find_terminal() -> _TerminalHandler | None:
    return next((handler for handler in logging.getLogger().handlers if isinstance(handler, _TerminalHandler)), None)


def show_progress(job: int, text: str, *, completed: int, total: int) -> bool:
    """Update the progress bar of the job with this number. Return False if the log has no progress bars."""
    if (terminal := _find_terminal()) is not None:
        terminal.show(job, text, completed, total)
    return terminal is not None


def end_progress(job: int) -> None:
    """Remove a job's progress bar, if it has one."""
    if (terminal := _find_terminal()) is not None:
        terminal.end(job)


def start_logging(*, with_progress: bool = False) -> None:
    """Log to the standard error, unless the process logs somewhere already. Raises ConfigError."""
    log_format = os.environ.get("SENTINEL_LOG_FORMAT") or "text"
    if log_format not in ("text", "json"):
        raise ConfigError(f"SENTINEL_LOG_FORMAT is {log_format!r}; set it to text or json")
    is_terminal = sys.stderr is not None and sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
    output = _TerminalHandler() if with_progress and is_terminal and log_format == "text" else logging.StreamHandler()
    date_format = "%H:%M:%S" if is_terminal else "%Y-%m-%d %H:%M:%S"
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt=date_format, handlers=[output])
    logging.raiseExceptions = False  # A log on a full disk only loses lines.
    root = logging.getLogger()
    root.setLevel(logging.INFO)
    if log_format == "json":
        for handler in root.handlers:
            handler.setFormatter(_JsonFormatter())
    for library in ("httpx2", "botocore"):
        logging.getLogger(library).setLevel(logging.WARNING)


def rotate_logs(directory: Path) -> None:
    """Move the content of each large `NAME.log` to `NAME.log.1`. On a full disk it is dropped.

    The file is copied and then truncated, so any program that appends to it can keep it open.
    """
    for file in directory.glob("*.log"):
        if file.stat().st_size > MAX_LOG_BYTES:
            with suppress(OSError):
                backup = file.with_suffix(".log.1")
                backup.touch(0o600)
                shutil.copyfile(file, backup)
            os.truncate(file, 0)
