"""Work that a seat does beside its steps, and waiting for it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

E = TypeVar("E", bound=Exception)


def first_of(group: BaseExceptionGroup[E]) -> E:
    """The first error of a group of groups."""
    error = group.exceptions[0]
    return first_of(error) if isinstance(error, BaseExceptionGroup) else error


class Signal:
    """Wakes the tasks that wait for something to change."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def fire(self) -> None:
        """Something has changed."""
        self._event.set()
        self._event = asyncio.Event()

    async def wait(self, seconds: float | None = None) -> None:
        """Until the next change, or for so long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._event.wait()

    async def until(self, holds: Callable[[], bool]) -> None:
        """``holds`` is asked now, and after each change."""
        while not holds():
            await self._event.wait()


class Tasks(set[asyncio.Task[object]]):
    """Those that have not ended."""

    def start(self, work: Coroutine[Any, Any, object]) -> None:
        """Let it run beside everything else."""
        task = asyncio.ensure_future(work)
        self.add(task)
        task.add_done_callback(self.discard)

    async def ended(self, seconds: float | None = None) -> None:
        """Wait until none is left, those that come meanwhile included; for so many seconds at most."""
        try:
            async with asyncio.timeout(seconds):
                while self:
                    await asyncio.wait(set(self))
        except TimeoutError:
            return

    def cancel(self) -> None:
        """Stop them all."""
        for task in self:
            task.cancel()
