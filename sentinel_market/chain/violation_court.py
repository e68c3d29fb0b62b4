"""ViolationCourt: reports, complaints, appeals, verdicts, bonds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from sentinel_market.chain.abis import bits, filled
from sentinel_market.chain.contract import Contract
from sentinel_market.chain.eip712 import keccak256
from sentinel_market.chain.reverts import CASE_STATES, RULINGS
from sentinel_market.chain.transaction import Receipt
from sentinel_market.domain.violations import ViolationKind, accused_id, accused_name, accused_number
from sentinel_market.ports import SignedReport


@dataclass(frozen=True, kw_only=True, slots=True)
class Case:
    """A case as the chain has it. Amounts in base units, times in chain seconds."""

    case_id: bytes
    state: str
    accused: str
    """The zero address for a false record: see ``accused_seats``."""
    accused_seats: tuple[int, ...]
    job_id: int
    slot: int
    """A seat's number where ``kind.of_seat``."""
    nonce: int
    kind: ViolationKind
    opened_at: int
    appeal_until: int
    reporters: int
    voted: tuple[int, ...]
    unsettled: tuple[int, ...]
    """Seats that voted, and whose bond and reward are not settled."""
    previous: bytes | None
    """The case that must be executed first."""
    slash_ask: int
    bond: int
    slashed: int
    reward_each: int
    ruling: str
    """The arbitrator's; "none" when there was none."""
    outcome: str
    """upheld, overturned or inconclusive once executed, else "none"."""
    arbitrate_until: int
    """0 while the case is not in arbitration."""
    serve_until: int = 0
    """End of the time in which reporters must serve their evidence to the arbitrators: the first quarter."""

    @property
    def is_complaint(self) -> bool:
        """Whether one party opened it, before the committee."""
        return self.reporters == 0

    @property
    def accused_name(self) -> str:
        """``slot 3`` or ``seat 1``."""
        return accused_name(self.kind, self.slot)

    @property
    def standing(self) -> str:
        """Its state in words: an executed case says what it came to, and what the arbitrators ruled."""
        if self.state != "executed":
            return self.state
        return f"executed ({self.outcome}" + (f", ruled {self.ruling})" if self.ruling != "none" else ")")

    @property
    def deadline(self) -> int:
        """End of the present window; 0 where there is none."""
        return {"appealable": self.appeal_until, "arbitrating": self.arbitrate_until}.get(self.state, 0)


class ViolationCourt(Contract):
    """Reads and writes of the court."""

    NAME = "ViolationCourt"

    # --- reading

    def case_id(self, job_id: int, slot: int, nonce: int, kind: ViolationKind, commitment_hash: bytes) -> bytes:
        """The id of a report, an equivocation or a false record. For the kinds of seats, ``slot`` is a seat's number
        and ``nonce`` 0. For a false record both are 0, and ``commitment_hash`` is the record's id."""
        network = self._client.network
        numbers = (network.chain_id, int(network.contracts[self.NAME], 16), job_id, accused_id(kind, slot), nonce, kind)
        return keccak256(b"".join(number.to_bytes(32, "big") for number in numbers) + commitment_hash)

    def complaint_id(
        self, job_id: int, slot: int, nonce: int, kind: ViolationKind, commitment_hash: bytes, party: str
    ) -> bytes:
        """The id of the complaint of the account ``party``. A false record has one case, whoever complains."""
        return bytes(self._call("complaintIdOf", (job_id, accused_id(kind, slot), nonce, kind, commitment_hash), party))

    def case(self, case_id: bytes) -> Case:
        """A case; state "none" when there is no such case."""
        raw = self._call("getCase", case_id)
        state = CASE_STATES[raw.state]
        until = serve_until = 0
        if state == "arbitrating":
            arbitration = self._call("getArbitration", case_id)
            until, since = arbitration.until, arbitration.since
            serve_until = since + (until - since) // 4
        return filled(
            Case,
            raw,
            case_id=case_id,
            state=state,
            kind=ViolationKind(raw.kind),
            slot=accused_number(raw.accusedId),
            accused_seats=bits(raw.accusedSeats),
            voted=bits(raw.voted),
            unsettled=bits(raw.unsettled),
            previous=raw.previous if any(raw.previous) else None,
            ruling=RULINGS[raw.ruling],
            outcome=CASE_STATES[raw.outcome],
            arbitrate_until=until,
            serve_until=serve_until,
        )

    def cases(self, job_id: int | None = None) -> list[Case]:
        """The cases of a job, or of all jobs, the oldest first. It reads the whole log: do not poll it."""
        opened = self._client.all_events("CaseOpened")
        return [self.case(event.args["caseId"]) for event in opened if job_id in (None, event.args["jobId"])]

    def quote_appeal(self, job_id: int, kind: ViolationKind) -> tuple[int, int]:
        """(bond of an appeal, the fee in it)."""
        bond, fee = self._call("quoteAppeal", job_id, kind)
        return int(bond), int(fee)

    def quote_complaint(self, job_id: int, kind: ViolationKind) -> tuple[int, int]:
        """(bond of a complaint, the fee in it)."""
        bond, fee = self._call("quoteComplaint", job_id, kind)
        return int(bond), int(fee)

    # --- writing

    def report(
        self,
        job_id: int,
        slot: int,
        nonce: int,
        kind: ViolationKind,
        commitment_hash: bytes,
        keep: int,
        votes: Sequence[SignedReport],
    ) -> Receipt:
        """Open a case with the votes of a quorum, or add votes to it. ``keep``: base units, as the votes signed it."""
        return self._send(
            "report",
            (job_id, accused_id(kind, slot), nonce, kind, commitment_hash),
            keep,
            sorted(votes, key=lambda vote: vote.seat),
            intent=f"report {accused_name(kind, slot)} of job {job_id}",
        )

    def execute(self, case_id: bytes) -> Receipt:
        """Execute a decided case. ``duties.end_case`` also ends the earlier cases that it waits for."""
        return self._send("execute", case_id, intent=f"execute case 0x{case_id.hex()}")

    def appeal(self, case_id: bytes) -> Receipt:
        """Appeal a verdict; needs the bond of ``quote_appeal`` free, or enough of the accused's own lock."""
        return self._send("appeal", case_id, intent=f"appeal case 0x{case_id.hex()}")

    def complain(
        self, job_id: int, slot: int, nonce: int, kind: ViolationKind, commitment_hash: bytes, evidence_hash: bytes
    ) -> Receipt:
        """Accuse alone, before the committee; pledges the bond of ``quote_complaint``. CaseOpened names the case."""
        accusation = (job_id, accused_id(kind, slot), nonce, kind, commitment_hash)
        intent = f"complain about {accused_name(kind, slot)} of job {job_id}"
        return self._send("complain", accusation, evidence_hash, intent=intent)

    def settle_bond(self, case_id: bytes, seat: int) -> Receipt:
        """Give a seat its bond back after the end of a case."""
        intent = f"settle the bond of seat {seat} in case 0x{case_id.hex()}"
        return self._send("settleBond", case_id, seat, intent=intent)
