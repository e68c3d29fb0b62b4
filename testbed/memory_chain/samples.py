"""The samples and the step counts of one job on the chain in memory. No money moves here."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import replace
from typing import Any

from sentinel_market.protocol.market import Job, Terms
from sentinel_market.protocol.settlement import (
    MAX_SAMPLE_SECONDS,
    NEVER,
    OPEN_SAMPLES_PER_SLOT,
    SAMPLES_PER_JOB,
    Outcome,
    Sample,
)

PAY_STATES = {
    Outcome.PENDING: "held",
    Outcome.PASSED: "released",
    Outcome.FAILED: "frozen",
    Outcome.SPOILED: "burnt",
    Outcome.DAMAGED: "frozen",
    Outcome.RETURNED: "returned",
    Outcome.GRANTED: "released",
}
"""The field of `StepTotals` that counts the steps of a sample with each outcome."""
UNDECIDED = (Outcome.PENDING, Outcome.FAILED, Outcome.DAMAGED)
"""The outcomes of the samples whose pay is still in escrow."""


class SampleQueue:
    """A job's samples, which are closed in the order in which they were opened.

    Attributes:
        num_closed: The samples that records have closed. The job's end closes the others.
        newest: The number of each account's newest sample.
        steps, steps_of: The fields of `StepTotals`, for the job and for each account.
    """

    def __init__(self) -> None:
        self.num_closed = 0
        self.newest: dict[str, int] = {}
        self.steps: Counter[str] = Counter()
        self.steps_of: defaultdict[str, Counter[str]] = defaultdict(Counter)
        # Each sample's states with their blocks, because programs read the samples at the block of their `Job`.
        self._versions: list[list[tuple[int, Sample]]] = []

    def __len__(self) -> int:
        return len(self._versions)

    def get(self, number: int) -> Sample:
        return self._versions[number - 1][-1][1]

    def list_at(self, job: Job, first: int) -> list[Sample]:
        """Return the samples from the number `first` on, as they were when the job was read."""
        samples = []
        for versions in self._versions[first - 1 : job.payroll.num_samples]:
            sample = next(sample for block, sample in reversed(versions) if block <= job.block)
            if job.has_ended and not sample.is_closed:
                sample = replace(sample, last_round=job.rounds)
            samples.append(sample)
        return samples

    def list_undecided(self, worker: str) -> list[Sample]:
        samples = (versions[-1][1] for versions in self._versions)
        return [sample for sample in samples if sample.worker == worker and sample.outcome in UNDECIDED]

    def count(self, worker: str, state: str, steps: int) -> None:
        self.steps[state] += steps
        self.steps_of[worker][state] += steps

    def add(self, new: Sample, block: int) -> None:
        """Add the steps of a new sample to its account's open sample. If there is none, open the new one."""
        self.count(new.worker, PAY_STATES[new.outcome], new.steps)
        number = self.newest.get(new.worker, 0)
        if number > self.num_closed:
            self._change(number, block, steps=self.get(number).steps + new.steps)
        else:
            self._versions.append([(block, new)])
            self.newest[new.worker] = new.number

    def decide(self, sample: Sample, outcome: Outcome, block: int) -> None:
        self.count(sample.worker, PAY_STATES[sample.outcome], -sample.steps)
        self.count(sample.worker, PAY_STATES[outcome], sample.steps)
        self._change(sample.number, block, outcome=outcome)

    def next_closing_at(self, terms: Terms, recorded_steps: int) -> int:
        """Return the time from which the oldest open sample is ripe."""
        if self.num_closed == len(self):
            return NEVER
        oldest = self.get(self.num_closed + 1)
        if (recorded_steps - oldest.opened_steps) * SAMPLES_PER_JOB >= terms.steps:
            return oldest.opened_at
        return oldest.opened_at + MAX_SAMPLE_SECONDS

    def close_due(self, terms: Terms, recorded_steps: int, *, round_number: int, now: int, block: int) -> None:
        """Close the samples that a record closes."""
        for _ in range(terms.samples_per_record):
            if now < self.next_closing_at(terms, recorded_steps):
                break
            self.num_closed += 1
            self._change(self.num_closed, block, last_round=round_number)
        while len(self) - self.num_closed > OPEN_SAMPLES_PER_SLOT * terms.stages * terms.replicas:
            self.num_closed += 1
            self._change(self.num_closed, block, last_round=round_number, is_excess=True)

    def _change(self, number: int, block: int, **changes: Any) -> None:
        self._versions[number - 1].append((block, replace(self.get(number), **changes)))
