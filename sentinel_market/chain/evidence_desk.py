"""EvidenceDesk: evidence that speaks for itself."""

from __future__ import annotations

from typing import Any

from sentinel_market.chain.contract import Contract
from sentinel_market.chain.eip712 import members, number
from sentinel_market.chain.transaction import Receipt
from sentinel_market.domain.messages import RoundMessage, SeatSigned, Signed, StageGradient, Work
from sentinel_market.ports import SignedReport


class EvidenceDesk(Contract):
    """Writes of the desk."""

    NAME = "EvidenceDesk"

    def report_equivocation(self, first: Signed[Work], second: Signed[Work], report: SignedReport) -> Receipt:
        """Convict a worker of two messages under one number, by one seat's report."""
        m = first.message
        return self._send(
            "reportEquivocation",
            number(m),
            _of_worker(first),
            _of_worker(second),
            report,
            intent=f"report that slot {m.slot} of job {m.job_id} signed two things under one number",
        )

    def report_seat_equivocation(
        self, job_id: int, seat: int, first: Signed[SeatSigned], second: Signed[SeatSigned], report: SignedReport
    ) -> Receipt:
        """Convict a seat of two messages under one number, by another seat's report."""
        m = first.message
        _, step, round_ = number(m)[:3]
        kind, index = (m.kind, m.index) if isinstance(m, RoundMessage) else (0, 0)
        return self._send(
            "reportSeatEquivocation",
            (job_id, seat, step, round_, kind, index),
            (_rest(first), first.signature),
            (_rest(second), second.signature),
            report,
            intent=f"report that seat {seat} of job {job_id} signed two things under one number",
        )


def _of_worker(signed: Signed[Work]) -> tuple[bool, int, list[bytes], bytes]:
    m = signed.message
    return isinstance(m, StageGradient), m.step, _rest(signed)[1:], signed.signature


def _rest(signed: Signed[Any]) -> list[bytes]:
    """What comes after a message's number, a word each."""
    rest = members(signed.message)[signed.message.NUMBER :]
    return [value if isinstance(value, bytes) else int(value).to_bytes(32, "big") for value in rest]
