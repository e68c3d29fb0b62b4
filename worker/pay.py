"""A worker begins a step only after it has checked and stored the cheque of the step before. Amounts are base units."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from sentinel_market.cashing import load_cheque, store_cheque
from sentinel_market.domain.amounts import format_amount
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.pay import work_pay
from sentinel_market.errors import Fatal, ProtocolError, Recoverable
from sentinel_market.waiting import until
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.records import body_of, check_quorum
from worker.context import WorkerContext

CAP_POLL_SECONDS: Final = 1.0
UNPAID_STEPS: Final = 4
"""The worker counts unpaid steps for each seat. Above this count it does not serve that seat."""
STEPS_TO_FORGIVE: Final = 8
"""The count falls by one after this many steps without unpaid work."""
REFUSAL_SECONDS: Final = 60.0
"""A refusal ends after this time, plus that of a slow step. The step may be unable to end without this worker."""


class PayCheck:
    """Checks step records, and keeps the one that pays this worker most."""

    def __init__(self, context: WorkerContext, stopping: threading.Event) -> None:
        self._context, self._stopping = context, stopping
        self._stored = self._previous = load_cheque(context.cheque_path)
        self._last: tuple[pb.SignedRecord, Cheque] | None = None
        self._allowance = 0

    def take(self, signed: pb.SignedRecord) -> Cheque:
        """Verify a record, wait until the escrow would accept it, and store it. Raises ProtocolError, OSError."""
        if self._last is not None and self._last[0] == signed:  # every seat sends it
            return self._last[1]
        c = self._context
        cheque = check_quorum(c.domain, c.job_id, signed, [seat.hot_key for seat in c.seats], c.quorum)
        self._wait_for_cap(cheque.record.total)
        if self._stored is None or self._rank(cheque) > self._rank(self._stored):
            store_cheque(c.cheque_path, cheque)
            self._stored = cheque
        # A copy: a part of a message keeps the whole of it in memory, with the weights.
        self._last = pb.SignedRecord.FromString(signed.SerializeToString()), cheque
        return cheque

    def require_paid(self, cheque: Cheque, signed: pb.SignedRecord) -> None:
        """Before the next step. Raises Fatal if the leaf has not grown by the work that the record itself lists.
        A quorum signed both, so no single seat can cause this."""
        c, step = self._context, cheque.record.step
        due = work_pay(c.spec, body_of(signed).work)[c.account]
        if self._previous is not None and self._previous.record.step < step:
            due += self._leaf(self._previous)
        if self._leaf(cheque) < due:
            raise Fatal(
                f"the verifiers of job {c.job_id} withhold pay: their record of step {step} gives this worker "
                f"{format_amount(self._leaf(cheque))} tokens, but it has earned {format_amount(due)}. It has stopped "
                "working. Get the earlier pay with `sentinel pay claim`, and leave the job with `sentinel slot exit`"
            )
        self._previous = cheque

    def _leaf(self, cheque: Cheque) -> int:
        return cheque.amounts.get(self._context.account, 0)

    def _rank(self, cheque: Cheque) -> tuple[int, int, int]:
        return self._leaf(cheque), cheque.record.step, len(cheque.signatures)

    def _wait_for_cap(self, total: int) -> None:
        """Closing the job freezes the pace cap, so a record above it may never be paid."""

        def look() -> bool:
            self._allowance = self._context.allowance()
            if total > self._allowance:
                raise Recoverable("the verifiers promise more pay than the job's pace allows so far, so the work waits")
            return True

        if total > self._allowance and not until(look, CAP_POLL_SECONDS, stopping=self._stopping):
            raise ProtocolError("record", "this worker stops")


@dataclass
class UnlistedWork:
    """Work for one seat that the records leave out. That also happens honestly, after a time-out or a dropped sum, and
    a single seat can cause it. So the worker never leaves over it: it only serves that seat less often."""

    microbatches: set[int] = field(default_factory=set)
    """Those of this step whose backward pass the seat has received."""
    _debt: int = 0
    _step_began: float = 0.0

    def is_refused(self, step_seconds: float) -> bool:
        """Whether the seat is not served now. ``step_seconds``: how long a step may take."""
        lapsed = time.monotonic() >= self._step_began + REFUSAL_SECONDS + step_seconds
        return self._debt > UNPAID_STEPS * STEPS_TO_FORGIVE and not lapsed

    def end_step(self, listed: Collection[int]) -> None:
        """``listed``: this worker's microbatches in the step's record. With fewer than half, the step is unpaid."""
        unpaid = 2 * len(self.microbatches.intersection(listed)) < len(self.microbatches)
        self._debt = max(0, self._debt + (STEPS_TO_FORGIVE if unpaid else -1))
        self.microbatches.clear()
        self._step_began = time.monotonic()
