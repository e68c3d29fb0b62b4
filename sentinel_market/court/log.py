"""What the chain's events say of cases: who is accused with which evidence, who held which slot, what records pay."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from sentinel_market.chain.abis import bits
from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.job_escrow import posted_amounts
from sentinel_market.chain.logs import ChainEvent, EventCursor, Reorganised
from sentinel_market.domain.false_record import SignedPay
from sentinel_market.domain.violations import ViolationKind


@dataclass(kw_only=True)
class Opened:
    """A case. ``accused``: job, the court's id of the accused, nonce. ``evidence``: the hash that each vote named."""

    kind: ViolationKind
    accused: tuple[int, int, int]
    account: str
    commitment_hash: bytes
    evidence: list[bytes] = field(default_factory=list)
    is_complaint: bool = False


class CourtLog:
    """Grows by ``poll``."""

    def __init__(self, client: ChainClient, first_block: int | None = None) -> None:
        """``first_block``: by default that of the deployment."""
        self._client, self._first_block = client, first_block
        self._start_over()

    def _start_over(self) -> None:
        self._cursor = EventCursor(self._client, self._first_block)
        self.cases: dict[bytes, Opened] = {}
        self.disputes: list[bytes] = []
        """Cases that went to the arbitrators, oldest first."""
        self.holders: dict[tuple[int, int, int], str] = {}
        """(job, slot, nonce) -> the hot key that was copied when the slot was claimed."""
        self.workers: dict[int, frozenset[tuple[str, int]]] = defaultdict(frozenset)
        """Job -> (account, slot) of each claim."""
        self.records: dict[int, dict[bytes, SignedPay]] = defaultdict(dict)
        """Job -> its posted records by id, oldest first."""

    def poll(self) -> None:
        """Read all that happened since the last time. After a reorganisation, everything is read again."""
        last = self._client.confirmed_block()
        while self._cursor.next_block <= last:
            try:
                for event in self._cursor.poll(last):
                    self._take(event)
            except Reorganised:
                self._client.reconcile()  # an appeal or a ruling of ours may be undone
                self._start_over()

    def against(self, accused: tuple[int, int, int]) -> list[bytes]:
        """Cases against the holder of (job, slot, nonce). Complaints are left out: they send no worker away."""
        return [case_id for case_id, one in self.cases.items() if one.accused == accused and not one.is_complaint]

    def against_seats_of(self, account: str) -> list[bytes]:
        """Cases against an account as a verifier, of all jobs, the oldest first."""
        return [case_id for case_id, one in self.cases.items() if one.kind.of_seat and one.account == account]

    def _take(self, event: ChainEvent) -> None:
        args = event.args
        if event.name == "SlotClaimed":
            self.holders[args["jobId"], args["slot"], args["nonce"]] = args["hotKey"]
            self.workers[args["jobId"]] |= {(args["account"], args["slot"])}
        elif event.name == "RecordPosted":
            records, record_id = self.records[args["jobId"]], args["recordId"]
            workers = records[record_id].workers if record_id in records else self.workers[args["jobId"]]
            signers = frozenset(bits(args["signers"]))
            records[record_id] = SignedPay(args["step"], posted_amounts(event), signers, workers)
        elif event.name == "CaseOpened":
            self.cases[args["caseId"]] = Opened(
                kind=ViolationKind(args["kind"]),
                accused=(args["jobId"], args["accusedId"], args["nonce"]),
                account=args["accused"],
                commitment_hash=args["commitmentHash"],
            )
        elif event.name == "ReportFiled" and args["caseId"] in self.cases:
            self.cases[args["caseId"]].evidence.append(args["evidenceHash"])
        elif event.name == "CaseArbitrating" and args["caseId"] in self.cases:
            self.cases[args["caseId"]].is_complaint = args["complaint"]
            self.disputes.append(args["caseId"])
