"""Work that a seat does beside its steps."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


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
