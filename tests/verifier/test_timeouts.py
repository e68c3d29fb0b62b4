"""Limits on others in the time that this process lived through: who stood still itself holds silence against nobody."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

from sentinel_market.errors import PeerGone
from verifier.links import timeouts
from verifier.links.peer_client import Silence

LIMIT = 0.6
STANDSTILL = 1.5


async def stands_still() -> None:
    """As a process does on a machine that has no time for it."""
    time.sleep(STANDSTILL)


def test_what_came_while_this_process_stood_still_is_heard() -> None:
    async def story() -> str:
        loop, heard, read = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()

        async def reads() -> None:
            """A message goes through several hands before whoever waits for it has it."""
            await heard.wait()
            await asyncio.sleep(0)
            read.set()

        reader = asyncio.create_task(reads())
        threading.Timer(LIMIT, loop.call_soon_threadsafe, (heard.set,)).start()
        async with timeouts.patience(LIMIT):
            standing = asyncio.create_task(stands_still())
            await read.wait()
        await asyncio.gather(reader, standing)
        return "heard"

    assert asyncio.run(story()) == "heard"


def test_who_says_nothing_is_out_of_time_all_the_same() -> None:
    async def story() -> tuple[float, float]:
        began, lived = time.monotonic(), timeouts.now()
        with pytest.raises(TimeoutError):
            async with timeouts.patience(LIMIT):
                await stands_still()
                await asyncio.Event().wait()
        return time.monotonic() - began, timeouts.now() - lived

    passed, lived = asyncio.run(story())
    assert lived >= LIMIT
    assert passed >= lived + STANDSTILL - timeouts.BEAT_SECONDS


def test_nobody_was_silent_while_this_process_stood_still() -> None:
    async def story() -> list[bool]:
        silence, over = Silence(patience=LIMIT), list[bool]()
        for _ in range(2):
            over.append(silence.is_over(PeerGone("nobody listens")))
            await stands_still()
        return over

    assert asyncio.run(story()) == [False, False]
