"""One member of the arbitrators' committee at work: examine, sign, hand the verdict on, send the ruling when it is due,
and bring to an end what was ruled."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.duties import end_case
from sentinel_market.chain.signing import HotKey
from sentinel_market.chain.violation_court import Case
from sentinel_market.court.examine import Examiner
from sentinel_market.court.examined import UNSERVED, Examined
from sentinel_market.court.panel import Committee
from sentinel_market.court.sources import with_time_limit
from sentinel_market.errors import ConfigError, DownloadFailed, PeerGone, Rejected, SentinelError
from sentinel_market.waiting import MENDED_LATER
from sentinel_market.wire import dto
from sentinel_market.wire.http_client import CoordinatorClient, Refused

TURN_SECONDS = 1.5
"""The parties of a case come first, then each member: whoever comes too late pays for a transaction that fails."""
WARN_AFTER_SHARE = 0.1
"""A member that has signed waits for this part of the time that is left before it warns that no ruling comes."""


@dataclass(frozen=True, kw_only=True)
class Judged:
    """``verdict``: what was signed; None where the evidence cannot decide. ``ruled``: the ruling, where it was sent.
    ``trouble``: why verdicts could not be exchanged at the coordinator."""

    found: Examined
    verdict: dto.VerdictOfMember | None
    ruled: str = ""
    trouble: str = ""


@dataclass(frozen=True)
class _Examination:
    """``votes``: how many the case had then; a new one can bring evidence. ``at``: chain time in seconds."""

    votes: int
    at: int
    judged: Judged


class Arbitrator:
    """``client`` sends as the member's hot key."""

    def __init__(self, client: ChainClient, key: HotKey, coordinator: CoordinatorClient) -> None:
        self.client, self.key, self.coordinator = client, key, coordinator
        self.examiner = Examiner(client, coordinator)
        self._done: set[bytes] = set()
        self._examinations: dict[bytes, _Examination] = {}
        self._warned: set[bytes] = set()
        self._decided: dict[bytes, float] = {}
        self._waits: dict[bytes, str] = {}

    def judge(self, case: Case, handed: Path | None = None) -> Judged:
        """Examine and sign a case that is before the arbitrators. PeerGone while its evidence may still be served,
        ConfigError for a case that is not before them."""
        if case.state != "arbitrating":
            raise ConfigError(f"the case is {case.state}; only one that was appealed, or a complaint, is ruled on")
        committee = Committee.of(self.client, case.case_id)
        committee.seat_of(self.key.address)
        found = self.examiner.examine(case, handed)
        if found.ruling == UNSERVED and self.client.now() < case.serve_until:
            left = case.serve_until - self.client.now()
            raise PeerGone(f"{found.reason}; the reporters have {left} s more for that: try again then")
        if found.ruling is None:
            return Judged(found=found, verdict=None)
        verdict = committee.sign(self.key, found.ruling, found.transcript, case.arbitrate_until)
        return self._exchange(committee, Judged(found=found, verdict=verdict))

    def _exchange(self, committee: Committee, judged: Judged) -> Judged:
        """Leave this member's verdict at the coordinator, and send the ruling if enough members signed the same."""
        own = judged.verdict
        if own is None:
            return judged

        def verdicts() -> list[dto.VerdictOfMember]:
            stored = committee.left_at(self.coordinator)
            if any((one.member, one.ruling) == (own.member, own.ruling) for one in stored):
                return stored
            self.coordinator.put(judged.found.transcript)
            self.coordinator.post_verdict_of_member(own)
            return committee.left_at(self.coordinator)  # of two members who sign at once, one must see both

        try:
            sent = committee.rule(with_time_limit(verdicts), self.client.now())
        except (PeerGone, Refused) as error:  # the verdict can still go from hand to hand
            return replace(judged, trouble=str(error))
        except Rejected:  # another member was faster
            sent = None
        return replace(judged, ruled="" if sent is None else sent[0], trouble="")

    def look(self, say: Callable[[str], None]) -> None:
        """Do what is due now in all cases. One that waits for a coordinator keeps no other waiting."""
        self.examiner.log.poll()
        for case_id in self.examiner.log.disputes:
            if case_id in self._done:
                continue
            try:
                self._advance(self.client.court.case(case_id), say)
            except (*MENDED_LATER, DownloadFailed) as error:
                # Said once, and not again for every second of days.
                waits = "".join(char for char in str(error) if not char.isdigit())
                if self._waits.get(case_id) != waits:
                    say(f"{_short(case_id)}: {error}")
                self._waits[case_id] = waits
            except SentinelError as error:
                say(f"{_short(case_id)} is not for us: {error}")
                self._done.add(case_id)

    def _advance(self, case: Case, say: Callable[[str], None]) -> None:
        short = _short(case.case_id)
        if case.state != "arbitrating":
            self._end(case, say)
            return
        last = self._examinations.get(case.case_id)
        if last is not None and last.votes == case.reporters:
            judged = self._exchange(Committee.of(self.client, case.case_id), last.judged)
        else:
            judged = self.judge(case)
            last = self._examinations[case.case_id] = _Examination(case.reporters, self.client.now(), judged)
            signed = f"signed {judged.found.ruling}" if judged.verdict else "not signed"
            say(f"{short}: {signed}: {judged.found.reason}")
            if judged.trouble:
                say(f"{short}: the verdict is not at the coordinator yet: {judged.trouble}")
        overdue = self.client.now() - last.at >= (case.arbitrate_until - last.at) * WARN_AFTER_SHARE
        if judged.ruled:
            say(f"{short}: ruled {judged.ruled}")
        elif judged.verdict and overdue and case.case_id not in self._warned:
            self._warned.add(case.case_id)
            say(f"{short}: no ruling has come, and the coordinator may hide verdicts, so {by_hand(case.case_id)}")

    def _end(self, case: Case, say: Callable[[str], None]) -> None:
        members, _ = self.client.arbitrator.members(self.client.arbitrator.dispute(case.case_id).set_version)
        mine = members.index(self.key.address) if self.key.address in members else len(members)
        since = self._decided.setdefault(case.case_id, time.monotonic())
        if time.monotonic() - since < (mine + 1) * TURN_SECONDS:
            return
        case, settled = end_case(self.client, case, mine)
        if settled:
            self._done.add(case.case_id)
            say(f"{_short(case.case_id)} is over: {case.outcome}")


def by_hand(case_id: bytes) -> str:
    """How members come to a ruling without the coordinator, as the end of a sentence."""
    case = f"0x{case_id.hex()[:12]}"
    return (
        f"have each member run `sentinel arbitrate NAME {case} --out FILE`, "
        f"and send the files with `sentinel case rule NAME {case} FILE...`"
    )


def _short(case_id: bytes) -> str:
    return f"case 0x{case_id.hex()[:12]}"
