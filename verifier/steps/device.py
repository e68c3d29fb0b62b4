"""The lock by which a verifier's loop and the replay of a sample take turns on the job's device."""

from __future__ import annotations

import threading


class DeviceLock:
    """A fair lock for two threads. Hold it from `Stage.load_weights` until the result of the computation is read."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # A waiting thread holds this, so the other thread cannot take the device again before it.
        self._next_turn = threading.Lock()

    def __enter__(self) -> None:
        with self._next_turn:
            self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    @property
    def is_held(self) -> bool:
        """Whether a thread is using the device."""
        return self._lock.locked()

    def yield_turn(self) -> None:
        """Let the other thread use the device if it is waiting, and then take it back."""
        self._lock.release()
        self.__enter__()
