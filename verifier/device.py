"""The devices on which a verifier replays, and the lock by which a job's loop and a replay take turns on a device."""

import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sentinel_market.engine.steps.stage import Stage


class DeviceLock:
    """A fair lock. Hold the lock from `Stage.load_weights` until the result of the computation is read."""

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
        """Let a waiting thread use the device, and then take the device back."""
        self._lock.release()
        self.__enter__()


@dataclass(frozen=True, eq=False)
class ReplayDevice:
    """A copy of the job's model, on which one replay runs at a time. `stages_by_class` is as in `JobProcess`."""

    stages_by_class: Mapping[str, Sequence[Stage]]
    lock: DeviceLock = field(default_factory=DeviceLock)
