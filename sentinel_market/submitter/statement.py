"""A job's pay and verdict in its receipt, and their checks. Amounts are in base units."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, Uint32
from sentinel_market.protocol.settlement import UNDECIDED_OUTCOMES, Outcome, Payroll, Sample, StepTotals
from sentinel_market.protocol.verdict import Verdict, judge_payroll
from sentinel_market.submitter.books import Books, read_books

_MAX_SAMPLE_STEPS: Final = 2**48


@dataclass(frozen=True, kw_only=True)
class Statement:
    """The whole job at one block, even if the result holds an earlier checkpoint.

    Attributes:
        price: A worker's pay for one step of one stage.
        recorded_steps, is_over: As in `Job`.
        samples: A swarm's samples, with the outcome of each.
    """

    verdict: Verdict
    books: Books
    price: int
    recorded_steps: Uint32
    is_over: bool
    samples: tuple[Sample, ...]

    @classmethod
    def from_job(cls, job: Job, samples: Iterable[Sample], verdict: Verdict, *, fee_bps: int) -> Statement:
        """Return the statement of a job, whose samples were read at the same block."""
        return cls(
            verdict=verdict,
            books=read_books(job, fee_bps),
            price=job.terms.price,
            recorded_steps=job.recorded_steps,
            is_over=job.is_over,
            samples=tuple(samples),
        )

    def find_contradictions(self, spec: JobSpec) -> list[str]:
        """Return a phrase for each part of an untrusted statement that does not follow from the others."""
        if not all(0 <= sample.steps < _MAX_SAMPLE_STEPS for sample in self.samples):
            return ["a sample with an impossible number of steps"]
        stages = spec.parallelism.stages
        all_steps = self.recorded_steps * stages
        steps = sum_samples(self.samples) if spec.round_kind.holds_pay else StepTotals(released=all_steps)
        is_damaged = any(sample.outcome is Outcome.DAMAGED for sample in self.samples)
        verdict = judge_payroll(
            Payroll(steps=steps, damaged=is_damaged or self.verdict.state == "damaged"),
            planned_steps=spec.training.steps,
            recorded_steps=self.recorded_steps,
            stages=stages,
            is_over=self.is_over,
        )

        problems = []
        if not self.books.is_balanced:
            problems.append("books that do not balance")
        if self.books.pay != {state: count * self.price for state, count in vars(steps).items()}:
            problems.append("other pay than its steps have earned")
        if sum(vars(steps).values()) != all_steps:
            problems.append("other samples than its recorded steps")
        if verdict != self.verdict:
            problems.append("another verdict than its pay shows")
        return problems

    def is_as_recent_as(self, later: Statement) -> bool:
        """Return whether no step was recorded and no pay was decided between two statements of a job."""
        return (self.recorded_steps, self.is_over, self.samples) == (later.recorded_steps, later.is_over, later.samples)

    def can_precede(self, later: Statement) -> bool:
        """Return whether the job can have come from this statement to a later one.

        Most nodes keep no old state, so the chain cannot be asked about this statement's own block.
        """
        books = self.books
        if (self.price, books.budget) != (later.price, later.books.budget) or books.refunded > later.books.refunded:
            return False
        if self.verdict.state == "success" and later.verdict.state != "success":
            return False
        if self.is_as_recent_as(later):
            return (books.verifiers, books.fees) == (later.books.verifiers, later.books.fees)
        if books.verifiers > later.books.verifiers or books.fees > later.books.fees:
            return False
        if self.recorded_steps > later.recorded_steps or len(self.samples) > len(later.samples):
            return False
        had_all_records = later.is_over and self.recorded_steps == later.recorded_steps
        if self.is_over and not (had_all_records and len(self.samples) == len(later.samples)):
            return False
        return all(map(_can_become, self.samples, later.samples))


def sum_samples(samples: Iterable[Sample]) -> StepTotals:
    """Return the steps of some samples, by the state of their pay."""
    steps: Counter[Outcome] = Counter()
    for sample in samples:
        steps[sample.outcome] += sample.steps
    return StepTotals(
        held=steps[Outcome.PENDING],
        released=steps[Outcome.PASSED] + steps[Outcome.GRANTED],
        frozen=steps[Outcome.FAILED] + steps[Outcome.DAMAGED],
        burnt=steps[Outcome.SPOILED],
        returned=steps[Outcome.RETURNED],
    )


def _can_become(sample: Sample, later: Sample) -> bool:
    """An open sample grows and closes, held pay gets any outcome, and frozen pay is returned or granted."""
    is_unsettled = sample.outcome in (Outcome.PENDING, Outcome.RETURNED)
    if is_unsettled and not sample.is_closed and sample.steps <= later.steps:
        sample = replace(sample, steps=later.steps, last_round=later.last_round, is_excess=later.is_excess)
    is_resolved = sample.outcome in UNDECIDED_OUTCOMES and later.outcome in (Outcome.RETURNED, Outcome.GRANTED)
    if sample.outcome is Outcome.PENDING or is_resolved:
        sample = replace(sample, outcome=later.outcome)
    return sample == later
