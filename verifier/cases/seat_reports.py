"""From what this seat found out about another one to the court: a false update, or two things signed under one number.

A false update is reported with the votes of a quorum, each of which has recomputed it. Without a quorum this seat
complains. An equivocation proves itself, so one vote is enough.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from functools import partial

from sentinel_market.domain.cross_audit import FaultKind
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import SentinelError
from sentinel_market.evidence.update import UpdateBundle, write_update_bundle
from sentinel_market.ports import Events
from sentinel_market.waiting import until_async
from verifier.agreement.entry_pool import Equivocation
from verifier.cases.case_progress import RETRY_SECONDS, Told, report_equivocation
from verifier.cases.cosigner import Keep, OnFault
from verifier.cases.prosecution import Conviction, NoQuorum, Prosecution
from verifier.context import SeatContext
from verifier.tasks import Tasks

log = logging.getLogger("verifier")

LAST_SECONDS = 120.0
"""How long a seat whose run is over stays for its cases. Windows of days are not waited for."""
TURN_SECONDS = 3.0
"""How long a seat waits for the one before it to report."""


class SeatReports:
    """One a seat."""

    def __init__(
        self, context: SeatContext, prosecution: Prosecution, events: Events, keep: Keep, on_fault: OnFault
    ) -> None:
        """``on_fault`` tells the other seats."""
        self._context, self._prosecution, self._events = context, prosecution, events
        self._keep, self._on_fault = keep, on_fault
        self._index = {seat.account: seat.index for seat in context.seats}
        self.liars: set[int] = set()
        """Seats against which this one holds a proof."""
        self._equivocators: set[str] = set()
        self._cases = Tasks()

    def found(self, bundle: UpdateBundle) -> None:
        """This seat's own recompute says that an update is wrong."""
        seat = self._index[bundle.commitment.message.verifier]
        self._start(self._bad_aggregate(bundle, report=seat not in self.liars))
        self.liars.add(seat)

    def equivocated(self, found: Equivocation) -> None:
        """A seat signed two things under one number: the court hears of it at once, and so do the others."""
        accused, step = found.accused, found.first.message.step
        if accused in self._equivocators:
            return
        self._equivocators.add(accused)
        self.liars.add(self._index[accused])
        log.warning("seat %s signed two things under one number in step %d", accused, step)
        self._start(self._equivocation(found))
        self._on_fault(FaultKind.EQUIVOCATION, accused, step, found.subject, found.packed())

    # ---- the cases

    async def _bad_aggregate(self, bundle: UpdateBundle, *, report: bool) -> None:
        """This seat votes in the case of each false update, and reports only the first: that one ends the seat."""
        message, prosecution, kind = bundle.commitment.message, self._prosecution, ViolationKind.BAD_AGGREGATE
        account, folder = message.verifier, prosecution.evidence_dir
        accused = (self._context.job_id, self._index[account], 0, kind, bundle.commitment.digest)
        keep, told = self._keep(account, message.step), self._told(kind, account, message.step)
        directory = folder / f"step{message.step}-stage{message.stage}-{bundle.commitment.digest.hex()[:12]}"
        evidence = await asyncio.to_thread(write_update_bundle, directory, bundle, weights_directory=folder / "weights")
        prosecution.convict(Conviction(accused, keep, evidence, sure=True))
        try:
            if report:
                await until_async(partial(prosecution.report, accused, keep, [], told, TURN_SECONDS), RETRY_SECONDS)
        except NoQuorum:
            await prosecution.complain(accused)

    async def _equivocation(self, found: Equivocation) -> None:
        c, court, kind = self._context, self._prosecution.court, ViolationKind.VERIFIER_EQUIVOCATION
        seat, told = self._index[found.accused], self._told(kind, found.accused, found.first.message.step)
        send = partial(court.report_seat_equivocation, c.job_id, seat, found.first, found.second)
        await report_equivocation(c, court, (c.job_id, seat, 0, kind, found.subject), send, told)

    def _told(self, kind: ViolationKind, account: str, step: int) -> Told:
        async def told(event: str, transaction: str) -> None:
            log.warning("%s of seat %d in step %d: %s (%s)", kind.label, self._index[account], step, event, transaction)
            self._events.seat(
                {
                    "kind": "case",
                    "violation": kind.label,
                    "seat": account,
                    "step": step,
                    "event": event,
                    "transaction": transaction,
                }
            )

        return told

    # ---- life

    def _start(self, case: Coroutine[None, None, None]) -> None:
        async def run() -> None:
            try:
                await case
            except (SentinelError, OSError) as error:
                log.error("a case against a seat failed: %s", error)

        self._cases.start(run())

    async def ended(self) -> None:
        """Wait for the cases that this seat brought, if they end soon."""
        await self._cases.ended(LAST_SECONDS)
        if late := len(self._cases):
            log.warning("%d cases are still open: `sentinel case list` says who may do what, and when", late)

    def cancel(self) -> None:
        self._cases.cancel()
