"""The cases of a job: its published reports, with the other verifiers' rulings and the court's slashes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from sentinel_market.protocol.market import Domain, Report, Slash
from sentinel_market.protocol.messages import Message, ReportMessage, RulingMessage, Signed
from sentinel_market.protocol.signing import is_signed_by

Outcome = Literal["slashed", "open", "refused", "undecided"]


@dataclass(frozen=True)
class Case:
    """A report with its rulings and its slash.

    Attributes:
        id: The report's digest.
        signature: The reporter's signature of `id` in hex, or None if only the chain still has the case.
        rulings: The first ruling of each other verifier, in the order of the feed.
        slash: The slash that the court has executed, or None.
    """

    id: str
    report: Report
    signature: str | None
    rulings: tuple[RulingMessage, ...]
    slash: Slash | None

    @property
    def outcome(self) -> Outcome:
        """The status of the case. It is open until the first ruling, and while an upheld report awaits its slash."""
        outcomes = {ruling.outcome for ruling in self.rulings}
        if self.slash is not None:
            return "slashed"
        if not outcomes or "upheld" in outcomes:
            return "open"
        return "refused" if "refused" in outcomes else "undecided"


def collect_cases(messages: Iterable[Signed[Message]], slashes: Iterable[Slash], domain: Domain) -> list[Case]:
    """Return the cases in a job's feed and on the chain, oldest first.

    A report or a countersignature that the message's own key has not signed is ignored. Whether that key may act for
    the account is not checked here. Several verifiers can report the same lease, and once one report has led
    to a slash, the other reports are left out unless they were refused.
    """
    reports: dict[str, tuple[Report, str | None]] = {}
    rulings: dict[str, dict[str, RulingMessage]] = defaultdict(dict)
    for signed in messages:
        message = signed.message
        if isinstance(message, ReportMessage) and message.report.job == message.job:
            case_id = domain.report_digest(message.report)
            if is_signed_by(signed.signer, case_id, message.signature):
                reports.setdefault(case_id, (message.report, message.signature))
        elif isinstance(message, RulingMessage) and _has_its_countersignature(message, signed.signer):
            rulings[message.case].setdefault(message.verifier, message)

    slashes_by_case = {slash.case: slash for slash in slashes}
    for slash in slashes_by_case.values():
        reports.setdefault(slash.case, (slash.report, None))
    slashed = {slash.report.accused for slash in slashes_by_case.values()}

    cases = []
    for case_id, (report, signature) in reports.items():
        by_others = tuple(ruling for ruling in rulings[case_id].values() if ruling.verifier != report.reporter)
        case = Case(case_id, report, signature, by_others, slashes_by_case.get(case_id))
        if case.outcome in ("slashed", "refused") or report.accused not in slashed:
            cases.append(case)
    return cases


def _has_its_countersignature(ruling: RulingMessage, signer: str) -> bool:
    return ruling.outcome != "upheld" or is_signed_by(signer, ruling.case, ruling.signature or "")
