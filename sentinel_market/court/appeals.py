"""Cases against an account, as worker or as verifier: look at the evidence, appeal where it does not convict, and do
what else is due until each case is over."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.duties import end_case
from sentinel_market.chain.violation_court import Case
from sentinel_market.court.examine import Examiner
from sentinel_market.court.examined import UNSERVED, UPHELD
from sentinel_market.domain.amounts import show_amount
from sentinel_market.errors import DownloadFailed, Recoverable, Rejected
from sentinel_market.ports import SlotInfo
from sentinel_market.waiting import until
from sentinel_market.wire.http_client import CoordinatorClient, Refused

POLL_SECONDS = 1.0
REPORTED_SECONDS = 600.0
"""How long a worker that was sent away waits for a case to appear."""
LATE_SECONDS = 3.0
"""Seats hear of an acquittal up to two seconds after the worker, so they may send it away once more. It then waits this
long for a new case, and returns."""


class Appeals:
    """Acts for one account, with its hot key. All calls block."""

    def __init__(self, client: ChainClient, coordinator: CoordinatorClient, say: Callable[[str], None]) -> None:
        self._client, self._say = client, say
        self._examiner = Examiner(client, coordinator, needs_data=False)
        self._since: dict[bytes, int] = {}
        """Chain time at which the evidence of a case was first asked for."""
        self._ended: dict[bytes, str] = {}
        """Cases in which nothing more will be due here, with their outcome; "" where this account does not appeal."""
        self._told: dict[bytes, str] = {}

    def is_acquitted(self, job_id: int, slot: SlotInfo, stopping: threading.Event) -> bool:
        """Whether the accusation against the holder of a slot is overturned, so that it is held as before. Waits for
        the case, for days if need be: an accused that gives up loses its stake. False when ``stopping``."""
        accused, log, began = (job_id, slot.slot, slot.nonce), self._examiner.log, time.monotonic()

        def look() -> str:
            """What the cases with a quorum came to; "" while one is open, or may still come."""
            log.poll()
            outcomes = {self._follow(case_id) for case_id in log.against(accused)}
            waited = time.monotonic() - began
            if None in outcomes or waited < (LATE_SECONDS if outcomes else REPORTED_SECONDS):
                return ""
            return "acquitted" if outcomes == {"overturned"} else "not acquitted"

        return until(look, POLL_SECONDS, stopping=stopping, say=self._say) == "acquitted"

    def look_at_slot(self, job_id: int, slot: SlotInfo) -> None:
        """Do what is due now in the reports against a worker. Lying seats can report it without sending it away."""
        if self._client.market.job(job_id).open_cases:  # cheaper than reading the log
            self._examiner.log.poll()
            for case_id in self._examiner.log.against((job_id, slot.slot, slot.nonce)):
                self._follow(case_id)

    def look(self, account: str) -> tuple[int, int]:
        """Do what is due now in the cases against an account's seats, of all jobs. How many cases there ever were, and
        in how many more will be due."""
        log = self._examiner.log
        log.poll()
        known = log.against_seats_of(account)
        return len(known), sum(self._follow(case_id) is None for case_id in known)

    # ---- one case

    def _follow(self, case_id: bytes) -> str | None:
        """Do what is due in a case now. Its outcome; "" where nothing more is done about
        it here; None while it is open."""
        if case_id not in self._ended:
            case = self._client.court.case(case_id)
            outcome = self._answer(case) if case.state == "appealable" else self._end(case)
            if outcome is None:
                return None
            self._ended[case_id] = outcome
        return self._ended[case_id]

    def _end(self, case: Case) -> str | None:
        case, settled = end_case(self._client, case)
        if not settled:
            return None
        self._say(f"case {_short(case)} against {case.accused_name} is over: {case.outcome}")
        return case.outcome

    def _answer(self, case: Case) -> str | None:
        """Appeal, unless the evidence convicts here too. None while it may still be served, and after an appeal."""
        found = self._looked_into(case)
        if found is None:
            return None
        convicts, why = found
        if convicts:
            self._say(f"case {_short(case)}: the recompute on this machine convicts, too ({why}); no appeal")
            return ""
        bond, fee = self._client.court.quote_appeal(case.job_id, case.kind)
        self._say(
            f"case {_short(case)}: appealing, since {why}. The bond is {show_amount(bond)} "
            f"({show_amount(fee)} of it the arbitrators' fee); it is lost only if they uphold the verdict"
        )
        try:
            self._client.court.appeal(case.case_id)
        except Rejected as error:
            if self._client.court.case(case.case_id).state == "appealable":
                self._say(f"the appeal was refused: {error}")
                return ""
        return None

    def _looked_into(self, case: Case) -> tuple[bool, str] | None:
        """Whether the evidence convicts here, and why. For half of the window it may still be served: None."""
        now = self._client.now()
        since = self._since.setdefault(case.case_id, now)
        try:
            found = self._examiner.examine(case)
            if found.ruling != UNSERVED:
                return found.ruling == UPHELD, found.reason
            missing = found.reason
        except (Recoverable, Refused, DownloadFailed) as error:
            missing = f"the evidence cannot be fetched: {error}"
            if self._told.get(case.case_id) != missing:
                self._told[case.case_id] = missing
                self._say(missing)
        return (False, missing) if now - since >= (case.appeal_until - since) // 2 else None


def _short(case: Case) -> str:
    return f"0x{case.case_id.hex()[:12]}"
