"""Compile the portable kernels while a worker or a verifier is idle.

Until the compiled kernels have passed the self-test, jobs use eager kernels, which give the same bits. A GPU has
usually compiled the kernels before its measurement, so this mainly serves CPUs.
"""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from sentinel_market.engine.conformance.self_test import run_self_test
from sentinel_market.utils.errors import SentinelError, StoppedError

log = logging.getLogger(__name__)

_LOWEST_PRIORITY: Final = 19


class BackgroundCompiler:
    """Runs the self-test of the compiled kernels, and interrupts the test whenever a job needs the device."""

    def __init__(self) -> None:
        self._num_jobs = 0
        self._jobs_changed = threading.Condition()
        self._has_jobs = threading.Event()
        self._compiling = threading.Lock()

    def run(self, device: str) -> None:
        """Return when the self-test has an outcome. Call this method in a daemon thread."""
        while True:
            with self._jobs_changed:
                self._jobs_changed.wait_for(lambda: self._num_jobs == 0)
            try:
                with self._compiling:
                    run_self_test(device, self._has_jobs, compiles=True, niceness=_LOWEST_PRIORITY)
            except StoppedError:
                continue  # The finished kernels are in inductor's cache, so little work is lost.
            except SentinelError as error:
                log.warning("The portable class keeps its slower eager kernels: %s.", error)
            return

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep the compiler stopped within the block, so that compiling takes no memory or time from a job."""
        with self._jobs_changed:
            self._num_jobs += 1
            self._has_jobs.set()
        try:
            with self._compiling:
                pass  # The compiler's process is gone once this lock is free.
            yield
        finally:
            with self._jobs_changed:
                self._num_jobs -= 1
                if self._num_jobs == 0:
                    self._has_jobs.clear()
                    self._jobs_changed.notify()


BACKGROUND_COMPILER: Final = BackgroundCompiler()
