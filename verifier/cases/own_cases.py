"""A verifier's program looks after the cases against it: beside all that it does, and then until none is open."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from sentinel_market.errors import SentinelError

log = logging.getLogger("verifier")

OWN_CASE = "own case"
"""What the program said of one, in the log of events."""
LOOK_SECONDS = 2.0
CASE_SECONDS = 120.0
"""Whom a quorum has found at fault waits so long for its case."""


@asynccontextmanager
async def own_cases(
    look: Callable[[], tuple[int, int]], say: Callable[[str], None], accused: Callable[[], bool]
) -> AsyncIterator[None]:
    """Around the work of one program. Leaving it waits for open cases, unless somebody interrupts. ``look()`` does what
    is due (``Appeals.look``; blocking). ``accused()``: whether a case is to come, since a quorum has found this seat at
    fault."""
    leaving = asyncio.Event()
    why = "the run is over"

    async def watch() -> None:
        before: int | None = None
        known = left = 0
        until = math.inf
        while True:
            last = leaving.is_set()
            try:
                known, left = await asyncio.to_thread(look)
                before = known if before is None else before
            except (SentinelError, OSError, ValueError) as error:
                log.warning("the cases against this verifier could not be looked at: %s", error)
            if last:
                if not left and not (accused() and known == before and time.monotonic() < until):
                    return
                if until == math.inf:
                    until = time.monotonic() + CASE_SECONDS
                    say(f"{why}; staying for the case against this verifier, Ctrl-C ends that")
                await asyncio.sleep(LOOK_SECONDS)
            else:
                with suppress(TimeoutError):
                    await asyncio.wait_for(leaving.wait(), LOOK_SECONDS)

    watching, failure = asyncio.create_task(watch()), None
    try:
        try:
            yield
        except SentinelError as error:
            failure, why = error, str(error)
        leaving.set()
        await watching
        if failure is not None:
            raise failure
    finally:
        watching.cancel()


def said_in(home: Path) -> list[str]:
    """What the program of a verifier's home said about cases against it, the oldest first."""
    found = []
    for path in home.glob("verifier/job-*-seat-*/events.jsonl"):
        with path.open(encoding="utf-8") as lines:
            found += [json.loads(line) for line in lines if f'"{OWN_CASE}"' in line and line.endswith("\n")]
    return [str(one["said"]) for one in sorted(found, key=lambda one: float(one["at"]))]
