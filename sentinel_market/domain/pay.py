"""What each account has earned: computed from the step records alone. Amounts are base units.

Workers: a microbatch pays the price of its stage once. Workers that computed the same microbatch share that price.
Seats: a fixed price for each microbatch of their own share and for each cross-audit, paid ``SEAT_PAY_LAG`` steps later.
The share of a seat that is away is paid to nobody, so no seat gains by pushing another out.
No amount ever decreases, and the court has no part in this: the escrow caps what a convict can draw.
"""

from __future__ import annotations

import copy
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from sentinel_market.domain import assignment
from sentinel_market.domain.cross_audit import LAG, Fault, effect_of
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.quote import most_audits, split_exactly, stage_prices
from sentinel_market.domain.step_record import WorkDone
from sentinel_market.errors import ProtocolError

SEAT_PAY_LAG: Final = 10
"""Steps. A seat's faults are known before the step is paid, and a seat that leaves loses the pay of these steps."""
KEPT_RECORDS: Final = 32
"""For ``Payroll.keep``: far more steps than an offence can take to be found."""


def last_step(spec: JobSpec) -> int:
    """The step of the job's last record. ``LAG`` records without work come before it, for the last cross-audits."""
    return spec.training.steps + LAG


def work_pay(spec: JobSpec, work: Iterable[WorkDone]) -> Counter[str]:
    """What one step adds for each worker."""
    prices = stage_prices(spec)
    pay: Counter[str] = Counter()
    for (stage, _), accounts in _workers_of(spec, work).items():
        pay.update(dict(zip(sorted(accounts), split_exactly(prices[stage], [1] * len(accounts)), strict=True)))
    return pay


def _workers_of(spec: JobSpec, work: Iterable[WorkDone]) -> dict[tuple[int, int], set[str]]:
    """(stage, microbatch) -> accounts. Only stages and microbatches that the job has."""
    found: dict[tuple[int, int], set[str]] = {}
    for one in work:
        stage = assignment.stage_of(one.slot, spec.parallelism.replicas)
        for microbatch in one.microbatches:
            if stage < spec.parallelism.stages and microbatch < spec.training.microbatches:
                found.setdefault((stage, microbatch), set()).add(one.account)
    return found


def most_stage_pay(spec: JobSpec, stage: int, step: int, since: int = -1) -> int:
    """The most that all workers of a stage can gain from the record of step ``since`` to that of ``step``."""
    steps = min(step + 1, spec.training.steps) - min(since + 1, spec.training.steps)
    return steps * spec.training.microbatches * stage_prices(spec)[stage]


def most_seat_pay(spec: JobSpec, seat: int, step: int, since: int = -1) -> int:
    """The most that one seat can gain from the record of step ``since`` to that of ``step``."""
    paid, before = (min(_paid_steps(spec, one), spec.training.steps) for one in (step, since))
    driven = (paid - before) * len(_microbatches_of(spec, seat))
    return driven * spec.market.relay_price + (step > since) * most_audits(spec, paid) * spec.market.audit_price


def _paid_steps(spec: JobSpec, step: int) -> int:
    """For how many steps the record of ``step`` pays the seats."""
    return step + 1 if step >= last_step(spec) else max(0, step + 1 - SEAT_PAY_LAG)


def _microbatches_of(spec: JobSpec, seat: int) -> tuple[int, ...]:
    return assignment.microbatches_of(seat, spec.training.microbatches, range(spec.seats.num))


class Payroll:
    """Adds up pay. Call ``take`` once for each record, from step 0 on. ``seats``: their accounts, in seat order."""

    def __init__(self, spec: JobSpec, seats: Sequence[str]) -> None:
        self._spec, self._seats = spec, seats
        self._step, self._steps_with_work = -1, 0
        self._worker_pay: Counter[str] = Counter()
        self._seat_pay: Counter[str] = Counter()
        self._driven: Counter[str] = Counter()
        self._counts: deque[tuple[Counter[str], Counter[str]]] = deque(maxlen=SEAT_PAY_LAG + 1)
        self._amounts: dict[int, dict[str, int]] = {-1: {}}

    def copy(self) -> Payroll:
        """One that ``take`` can change without changing this one."""
        other = copy.copy(self)
        other._worker_pay, other._seat_pay = self._worker_pay.copy(), self._seat_pay.copy()
        other._driven, other._counts, other._amounts = self._driven.copy(), self._counts.copy(), self._amounts.copy()
        return other

    def take(
        self,
        work: Collection[WorkDone],
        audited: Mapping[str, int],
        faults: Collection[Fault],
        away: Collection[int] = (),
    ) -> dict[str, int]:
        """The leaves of the next record, which lists ``work``. An account that has earned nothing has none.

        ``audited`` (cross-audits by account) and ``faults``: all that the records show. ``away``: seats."""
        spec, step = self._spec, self._step + 1
        self._worker_pay += work_pay(spec, work)
        self._steps_with_work += bool(work)
        stages = Counter(microbatch for _, microbatch in _workers_of(spec, work))
        for seat, account in enumerate(self._seats):
            share = () if seat in away else _microbatches_of(spec, seat)
            self._driven[account] += sum(stages[one] == spec.parallelism.stages for one in share)
        self._counts.append((Counter(self._driven), Counter(audited)))
        if steps := _paid_steps(spec, step):
            self._pay_seats(steps, *self._counts[-1 if steps > step else 0], faults)
        self._step, self._amounts[step] = step, dict(self._worker_pay + self._seat_pay)
        self._amounts.pop(step - KEPT_RECORDS, None)
        return dict(self._amounts[step])

    def _pay_seats(self, steps: int, driven: Counter[str], audited: Counter[str], faults: Collection[Fault]) -> None:
        spec, market = self._spec, self._spec.market
        for seat, account in enumerate(self._seats):
            own = [fault for fault in faults if fault.seat == account and fault.step < steps]
            effect = effect_of(own, len(_microbatches_of(spec, seat)))
            audits = min(audited[account], most_audits(spec, min(steps, self._steps_with_work))) - effect.charged
            earned = (driven[account] - effect.voided) * market.relay_price + audits * market.audit_price
            # What a fault costs beyond the new pay is taken from later steps.
            self._seat_pay[account] = max(self._seat_pay[account], earned)

    def keep(self, account: str, offence_step: int) -> int:
        """An account's leaf in the record before that step. Raises ProtocolError("step") if that is not kept."""
        if offence_step - 1 not in self._amounts:
            raise ProtocolError("step", f"the pay before step {offence_step} is not known at step {self._step}")
        return self._amounts[offence_step - 1].get(account, 0)
