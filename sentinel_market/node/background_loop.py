"""The base of the classes that repeat a task in a thread of their own, such as a heartbeat."""

import threading
from abc import ABC, abstractmethod
from typing import Self


class BackgroundLoop(ABC):
    """A context manager that runs `_run_until_closed` in a daemon thread.

    On exit, the loop sets `_closed`, and also `_wake`, with which a subclass can end its pauses early.

    Args:
        exit_seconds: How long the exit waits for the thread's last request.
    """

    def __init__(self, exit_seconds: float = 0.0) -> None:
        self._exit_seconds = exit_seconds
        self._closed = threading.Event()
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._run_until_closed, name=type(self).__name__, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._wake.set()
        self._thread.join(self._exit_seconds)

    @abstractmethod
    def _run_until_closed(self) -> None:
        """Repeat the task until `_closed` is set."""
