"""A job's pay and verdict in its receipt, and their checks. Amounts are in base units."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Address, Job, Uint32
from sentinel_market.protocol.settlement import Payroll, Position, StepTotals
from sentinel_market.protocol.verdict import TRAINING_VERDICT_VERSION, Verdict, compute_verdict, derive_verdict
from sentinel_market.submitter.following.books import Books, read_books

_MAX_COUNT: Final = 2**48


@dataclass(frozen=True, kw_only=True)
class AccountPay:
    """The fields of an account's `Position` that are about its pay."""

    steps: StepTotals = field(default_factory=StepTotals)
    passes: int = 0


@dataclass(frozen=True, kw_only=True)
class Statement:
    """The whole job at one block, even if the result holds an earlier checkpoint.

    Attributes:
        price: A worker's pay for one step of one stage.
        recorded_steps, is_over, payroll: As in `Job`.
        positions: The pay of each account that has recorded steps.
    """

    verdict: Verdict
    books: Books
    price: int
    recorded_steps: Uint32
    is_over: bool
    payroll: Payroll
    positions: dict[Address, AccountPay]

    @classmethod
    def from_job(cls, job: Job, spec: JobSpec, positions: Iterable[Position], *, fee_bps: int) -> Statement:
        """Return the statement of a job, whose positions were read with the same payroll."""
        paid = [position for position in positions if position.steps != StepTotals()]
        return cls(
            verdict=compute_verdict(job, spec),
            books=read_books(job, fee_bps),
            price=job.terms.price,
            recorded_steps=job.recorded_steps,
            is_over=job.is_over,
            payroll=job.payroll,
            positions={position.worker: AccountPay(steps=position.steps, passes=position.passes) for position in paid},
        )

    @property
    def passes(self) -> dict[str, int]:
        """The `Position.passes` of each account."""
        return {account: pay.passes for account, pay in self.positions.items()}

    def derive_verdict(self, spec: JobSpec, *, inherited: int = 0) -> Verdict:
        """Return the verdict that follows from the statement's figures. See `compute_verdict`."""
        return derive_verdict(
            self.payroll,
            spec,
            planned_steps=spec.training.steps,
            recorded_steps=self.recorded_steps,
            stages=spec.parallelism.stages,
            is_over=self.is_over,
            inherited=inherited,
        )

    def find_contradictions(self, spec: JobSpec) -> list[str]:
        """Return a phrase for each part of an untrusted statement that does not follow from the others."""
        if not all(0 <= count < _MAX_COUNT for count in self._list_counts()):
            return ["an impossible count of steps or updates"]
        stages = spec.parallelism.stages
        steps = vars(self.payroll.steps)
        verdict = self.derive_verdict(spec)
        has_earlier_wording = spec.version < TRAINING_VERDICT_VERSION

        problems = []
        if not self.books.is_balanced:
            problems.append("books that do not balance")
        if self.books.pay != {state: count * self.price for state, count in steps.items()}:
            problems.append("other pay than its steps have earned")
        if sum(steps.values()) != self.recorded_steps * stages:
            problems.append("another payroll than its recorded steps")
        if sum_steps(pay.steps for pay in self.positions.values()) != self.payroll.steps:
            problems.append("other positions than its payroll")
        if self.payroll.false_updates and not self.payroll.first_suspect_round:
            problems.append("false updates in no record")
        if verdict.state != self.verdict.state or (verdict != self.verdict and not has_earlier_wording):
            problems.append("another verdict than its pay shows")
        return problems

    def is_as_recent_as(self, later: Statement) -> bool:
        """Return whether no step was recorded and no pay was decided between two statements of a job."""
        return (self.is_over, self.payroll, self.positions) == (later.is_over, later.payroll, later.positions)

    def can_precede(self, later: Statement) -> bool:
        """Return whether the job can have come from this statement to a later one.

        Most nodes keep no old state, so the chain cannot be asked about this statement's own block.
        """
        books = self.books
        if (self.price, books.budget) != (later.price, later.books.budget) or books.refunded > later.books.refunded:
            return False
        if self.is_as_recent_as(later):
            return (books.verifier, books.fees) == (later.books.verifier, later.books.fees)
        if books.verifier > later.books.verifier or books.fees > later.books.fees:
            return False
        if self.is_over and not (later.is_over and self.recorded_steps == later.recorded_steps):
            return False
        is_settled = self.is_over and not self.payroll.steps.held
        if not _can_doubts_become(self.payroll, later.payroll, is_settled=is_settled):
            return False
        return all(
            _can_pay_become(self.positions.get(account, AccountPay()), later.positions.get(account, AccountPay()))
            for account in self.positions.keys() | later.positions.keys()
        )

    def _list_counts(self) -> list[int]:
        counts = [self.payroll.false_updates, self.payroll.first_suspect_round, *vars(self.payroll.steps).values()]
        for pay in self.positions.values():
            counts += [pay.passes, *vars(pay.steps).values()]
        return counts


def sum_steps(parts: Iterable[StepTotals]) -> StepTotals:
    """Add up steps, by the state of their pay."""
    totals: Counter[str] = Counter()
    for steps in parts:
        totals.update(vars(steps))
    return StepTotals(**totals)


def _can_doubts_become(payroll: Payroll, later: Payroll, *, is_settled: bool) -> bool:
    """False updates and damage are never taken back, and the last settlement makes them final."""
    if is_settled:
        stated = (payroll.false_updates, payroll.first_suspect_round, payroll.damaged)
        return stated == (later.false_updates, later.first_suspect_round, later.damaged)
    return payroll.false_updates <= later.false_updates and payroll.damaged <= later.damaged


def _can_pay_become(pay: AccountPay, later: AccountPay) -> bool:
    """Records add held pay, held pay goes to any state, and frozen pay is released or returned."""
    gain = StepTotals(**{state: steps - getattr(pay.steps, state) for state, steps in vars(later.steps).items()})
    new_steps = sum(vars(gain).values())
    unfrozen_steps = -gain.frozen
    if min(new_steps, gain.released, gain.burnt, gain.returned) < 0 or unfrozen_steps > gain.released + gain.returned:
        return False
    return 0 <= later.passes - pay.passes <= gain.released  # Each pass releases at least one step.
