"""A seat and the escrow: it keeps its newest cheque on disk, stays within the pace cap, and posts records."""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from pathlib import Path

from sentinel_market.cashing import load_cheque, store_cheque
from sentinel_market.domain.cheque import Cheque
from sentinel_market.errors import Rejected, SentinelError
from sentinel_market.ports import Escrow, Money
from sentinel_market.waiting import until_async
from verifier.context import SeatContext

log = logging.getLogger("verifier")

LOOK_SECONDS = 1.0
IDLE_LOOKS = 3
"""While nothing is due, the chain is read only once in this many looks."""
TURN_SECONDS = 15.0
"""How long each seat has to post a record before the next one does. When it is urgent, it has ``LOOK_SECONDS``."""
LAST_POST_SECONDS = 60.0


class Cheques:
    """Each seat has one. ``watch`` must run beside the steps: a step never reads the chain for pay."""

    def __init__(self, context: SeatContext, escrow: Escrow, path: Path) -> None:
        self._context, self._escrow, self._path = context, escrow, path
        self._money = Money(steps_posted=0, allowance=0, closes_at=0, closed=False)
        self._newest = load_cheque(path)  # of a run that was killed
        self._due: Cheque | None = None
        self._waiting_since: float | None = None
        self._wanted = 0

    @property
    def job_closed(self) -> bool:
        """As the chain said at the last look."""
        return self._money.closed

    def store(self, cheque: Cheque) -> None:
        """Store the cheque of a finished step. At the end of an epoch it is due for posting. Raises OSError."""
        self._newest = cheque
        if self._context.ends_epoch(cheque.record.step):
            self._due = cheque
        store_cheque(self._path, cheque)

    async def may_promise(self, total: int) -> bool:
        """Wait until the pace cap admits ``total`` base units. False when the job is closed."""
        self._wanted = total
        while not self.job_closed and total > self._money.allowance:
            await asyncio.sleep(0.05)
        return not self.job_closed

    async def watch(self) -> None:
        """Call ``look`` until cancelled, also after errors of the chain."""
        looks = itertools.count()

        async def look() -> None:
            if next(looks) % IDLE_LOOKS == 0 or self._waits():
                await self.look()

        await until_async(look, LOOK_SECONDS, trouble=(SentinelError, OSError))

    def _waits(self) -> bool:
        """For the pace cap, for a record to be posted, or for the job's end."""
        money, due = self._money, self._due
        if self._wanted > money.allowance or money.closes_at or money.closed:
            return True
        return due is not None and due.record.step >= min(money.steps_posted, self._context.spec.training.steps - 1)

    async def post_newest(self) -> None:
        """Post the newest cheque when the run is over. If that fails, the cheque is still on disk."""
        if self._newest is None:
            return
        try:
            if not await until_async(lambda: self.look(stopping=True), LOOK_SECONDS / 4, seconds=LAST_POST_SECONDS):
                log.error("the newest record is not posted: run `sentinel pay claim` as soon as the chain answers")
        except SentinelError as error:
            log.warning("the newest record is not posted: %s", error)

    async def look(self, *, stopping: bool = False) -> bool:
        """Read the escrow, and post what is due if it is this seat's turn. Returns whether nothing is left to post."""
        c = self._context
        self._money = money = await asyncio.to_thread(self._escrow.money, c.job_id)
        urgent = stopping or money.closed or money.closes_at
        cheque = self._newest if urgent else self._due
        if cheque is not None and cheque.record.step >= money.steps_posted:
            self._waiting_since = self._waiting_since or time.monotonic()
            # Posting costs gas. The record's hash spreads the first turn over the seats.
            turn = (c.me - int.from_bytes(cheque.record.rest)) % len(c.seats)
            if time.monotonic() < self._waiting_since + turn * (LOOK_SECONDS if urgent else TURN_SECONDS):
                return False
            try:
                await asyncio.to_thread(self._escrow.post, cheque)
            except Rejected as error:
                if error.name != "RecordKnown":
                    raise
        self._waiting_since = None
        return True
