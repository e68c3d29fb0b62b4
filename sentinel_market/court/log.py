"""Disputes as the chain's events tell them: who reported with which evidence, which root is objected to, who held
which slot."""

from __future__ import annotations

from dataclasses import dataclass, field

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.logs import ChainEvent, EventCursor, Reorganised
from sentinel_market.domain.violations import ViolationKind

ENDS_COLLECTING = frozenset({"CaseQuorum", "CaseUpheld", "CaseArbitrating", "CaseExpired"})


@dataclass(frozen=True, kw_only=True)
class Report:
    """One seat's report."""

    kind: ViolationKind
    accused: tuple[int, int, int]
    """Job, slot, nonce; of a seat its number and 0."""
    verifier: str
    commitment_hash: bytes
    evidence_hash: bytes


@dataclass
class CourtLog:
    """Grows by ``poll``. ``holders``: (job, slot, nonce) -> the hot key that was copied when the slot was claimed;
    ``accounts``: whose it is; ``records``: (job, epoch) -> hash of the step record that the root names."""

    client: ChainClient
    reports: dict[bytes, list[Report]] = field(default_factory=dict)
    holders: dict[tuple[int, int, int], str] = field(default_factory=dict)
    accounts: dict[tuple[int, int, int], str] = field(default_factory=dict)
    records: dict[tuple[int, int], bytes] = field(default_factory=dict)
    seated: set[tuple[int, str]] = field(default_factory=set)
    """(job, account) of everybody who ever had a seat."""
    accused: dict[bytes, str] = field(default_factory=dict)
    """Case -> the account that it is against."""
    collecting: dict[bytes, int] = field(default_factory=dict)
    """Case without a quorum -> until when seats can join it, in chain seconds."""
    disputes: list[bytes] = field(default_factory=list)
    """Cases and objections that went to arbitration, oldest first."""

    def __post_init__(self) -> None:
        self._cursor = EventCursor(self.client)

    def poll(self) -> None:
        """Everything that happened since the last time. After a reorganisation, everything is read again."""
        read = -1
        while read < self._cursor.next_block:
            read = self._cursor.next_block
            try:
                for event in self._cursor.poll():
                    self._take(event)
            except Reorganised:
                self.client.reconcile()  # an appeal or a ruling of ours may be undone
                vars(self).update(vars(CourtLog(self.client)))
                read = -1

    def against(self, accused: tuple[int, int, int]) -> list[bytes]:
        """Cases against one holder of a slot, the newest first."""
        return [
            case_id
            for case_id, (first, *_) in reversed(self.reports.items())
            if first.accused == accused and not first.kind.of_seat
        ]

    def against_seats_of(self, account: str) -> list[bytes]:
        """Cases against an account as a verifier, of all jobs, the oldest first."""
        return [
            case_id
            for case_id, (first, *_) in self.reports.items()
            if first.kind.of_seat and self.accused[case_id] == account
        ]

    def overdue(self, account: str, now: int) -> list[bytes]:
        """Cases that found no quorum in time, in the jobs that an account ever had a seat of."""
        return [
            case_id
            for case_id, until in self.collecting.items()
            if until <= now and (self.reports[case_id][0].accused[0], account) in self.seated
        ]

    def _take(self, event: ChainEvent) -> None:
        args = event.args
        if event.name in ENDS_COLLECTING:
            self.collecting.pop(args["caseId"], None)
        if event.name == "SlotClaimed":
            held = args["jobId"], args["slot"], args["nonce"]
            self.holders[held], self.accounts[held] = args["hotKey"], args["account"]
        elif event.name == "SeatTaken":
            self.seated.add((args["jobId"], args["account"]))
        elif event.name == "SettlementSubmitted":
            self.records[args["jobId"], args["epoch"]] = args["stepRecordHash"]
        elif event.name == "DisputeCreated":
            self.disputes.append(args["caseId"])
        elif event.name == "CaseOpened":
            self.accused[args["caseId"]], self.collecting[args["caseId"]] = args["accused"], args["collectUntil"]
        elif event.name == "ReportFiled":
            report = Report(
                kind=ViolationKind(args["kind"]),
                accused=(args["jobId"], args["slot"], args["nonce"]),
                verifier=args["verifier"],
                commitment_hash=args["commitmentHash"],
                evidence_hash=args["evidenceHash"],
            )
            self.reports.setdefault(args["caseId"], []).append(report)
