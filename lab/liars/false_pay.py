"""Verifiers that sign wrong pay. Those that run the same attack compute the same records. Local test chains only."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from sentinel_market.domain.cross_audit import Fault
from sentinel_market.domain.pay import Payroll, last_step, most_stage_pay
from sentinel_market.domain.step_record import WorkDone

ONSET = 4
"""The first step whose pay is withheld."""


class WithholdingPayroll(Payroll):
    """Pays for no more work: so a submitter that owns the seats would cheat its workers."""

    def take(
        self,
        work: Collection[WorkDone],
        audited: Mapping[str, int],
        faults: Collection[Fault],
        away: Collection[int] = (),
    ) -> dict[str, int]:
        return super().take(work if self._step + 1 < ONSET else (), audited, faults, away)


class OverpayingPayroll(Payroll):
    """In the last record, it gives the best-paid worker one step of the first stage beyond what it has earned."""

    def take(
        self,
        work: Collection[WorkDone],
        audited: Mapping[str, int],
        faults: Collection[Fault],
        away: Collection[int] = (),
    ) -> dict[str, int]:
        if self._step + 1 == last_step(self._spec):
            ((friend, _),) = self._worker_pay.most_common(1)
            self._worker_pay[friend] += most_stage_pay(self._spec, 0, 0)
        return super().take(work, audited, faults, away)
