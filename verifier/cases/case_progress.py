"""A case from a seat's own report until it is executed, and the bond is back."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from sentinel_market.domain.messages import ViolationReport
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import Fatal, Rejected
from sentinel_market.ports import CaseInfo, Court, Events, SignedReport
from sentinel_market.waiting import until_async
from verifier.context import SeatContext

log = logging.getLogger("verifier")

_T = TypeVar("_T")
MOST_SECONDS = 24 * 3600
"""Chain seconds after its deadline in which a case must end."""
POLL_SECONDS = 0.5
NEAR_SECONDS = 5
"""Until its deadline is so near, a case is looked at a quarter as often."""
RETRY_SECONDS = 2.0
REPORT_SECONDS = 3600
"""Chain seconds that a signed report stays valid."""

Accused = tuple[int, int, int, ViolationKind, bytes]
"""Job, slot (or a seat's number), nonce, kind, hash of the statement: what a case is about."""
Told = Callable[[str, str], Awaitable[None]]
"""(event, transaction) of each transaction that was sent."""
Upload = Callable[[], Awaitable[bool]]
"""Uploads the evidence to the coordinator; says whether that was possible."""


def tell_verdict(events: Events, kind: str, slot: int, nonce: int, step: int, **more: object) -> None:
    """Log a verdict about the worker that holds this slot under this nonce."""
    events.verdict({"kind": kind, "slot": slot, "nonce": nonce, "step": step, **more})


async def report_equivocation(
    c: SeatContext, court: Court, accused: Accused, send: Callable[[SignedReport], str], told: Told
) -> CaseInfo:
    """Report two contradicting signatures, which needs no quorum, and follow the case to its end. Tries again while the
    chain is away. Rejected where the court took no report, of this seat or another."""
    case_id, evidence_hash = court.case_id(*accused), accused[4]

    async def bring() -> CaseInfo:
        deadline = await asyncio.to_thread(court.now) + REPORT_SECONDS
        report = ViolationReport(case_id, c.account, 0, evidence_hash, deadline)
        signature = c.sign(report).signature
        own = SignedReport(seat=c.me, evidence_hash=evidence_hash, deadline=deadline, signature=signature)
        try:
            await told("reported", await asyncio.to_thread(send, own))
        except Rejected as error:
            if (await asyncio.to_thread(court.case, case_id)).state == "none":
                raise
            # Another seat was faster, or this report is in already: the case goes on as it is.
            log.info("the report in case %s: %s", case_id.hex()[:12], error)
        return await see_through(court, case_id, c.me, told)

    return await until_async(bring, RETRY_SECONDS)


async def see_through(
    court: Court, case_id: bytes, seat: int, told: Told, upload: Upload | None = None, patience: float = 0.0
) -> CaseInfo:
    """Wait the windows out, execute, settle the bond of this seat. ``upload`` is called once arbitrators are asked.
    ``patience``: chain seconds in which others may execute first. Raises Fatal when the case does not end."""
    state, due, uploaded = "", 0.0, False

    async def look() -> CaseInfo | None:
        nonlocal state, due, uploaded
        case = await asyncio.to_thread(court.case, case_id)
        if case.state == "executed":
            return case
        if case.state == "arbitrating" and upload is not None and not uploaded:
            uploaded = await upload()
        now = await asyncio.to_thread(court.now)
        if case.state != state:
            state, due = case.state, max(now, case.deadline) + patience
        if now >= due + MOST_SECONDS:
            raise Fatal(f"case {case_id.hex()} did not end within a day of its deadline")
        if now < due - NEAR_SECONDS:
            await asyncio.sleep(3 * POLL_SECONDS)
        elif now >= due:
            try:
                transaction = await asyncio.to_thread(court.execute, case_id)
            except Rejected as error:
                log.info("execute case %s: %s", case_id.hex()[:12], error)
            else:
                case = await asyncio.to_thread(court.case, case_id)
                # Listeners read "executed" as slashed and banned, so other outcomes go by their own names.
                await told("executed" if case.outcome == "upheld" else case.outcome, transaction)
                return case
        return None

    case = await until_async(look, POLL_SECONDS)
    try:
        if seat in case.voted:
            await told("bond settled", await taken(court.settle_bond, case_id, seat))
    except Rejected as error:
        log.info("bond of seat %d: %s", seat, error)
    return case


async def taken(call: Callable[..., _T], *args: object) -> _T:
    """Call a contract, and try again while its refusal is temporary. Raises Rejected for a final refusal."""
    pause = POLL_SECONDS
    while True:
        try:
            return await asyncio.to_thread(call, *args)
        except Rejected as error:
            if not error.later:
                raise
            log.info("%s", error)
        await asyncio.sleep(pause)
        pause = min(60.0, 2 * pause)
