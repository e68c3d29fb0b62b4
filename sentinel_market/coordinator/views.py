"""What the public page shows. It follows from the chain, the job file and the feed's figures, never from a blob."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from sentinel_market.config.job import JobSpec
from sentinel_market.protocol.market import Case, Job, RoundRecord
from sentinel_market.protocol.messages import FindingMessage


@dataclass(frozen=True, kw_only=True)
class JobSummary:
    """A line of the list of jobs. Name and model are empty without the job file. Amounts are text with the symbol."""

    number: int
    name: str
    model: str
    state: str
    steps: int
    recorded_steps: int
    budget: str
    paid: str


@dataclass(frozen=True, kw_only=True)
class SlotView:
    """A cell of the grid of stages and replicas. `worker` is the account that holds the slot, or held it last."""

    state: str
    worker: str | None
    price: str


@dataclass(frozen=True, kw_only=True)
class FindingView:
    """A failed audit with the state of its case. A case without a finding in the feed has no cursor and no cause."""

    slot: int
    worker: str
    reporter: str
    case: str
    cursor: int | None = None
    cause: str = ""
    details: str = ""
    reason: str = ""


@dataclass(frozen=True, kw_only=True)
class JobView:
    """The page of a job. `grid` has a row for each replica, and the points of a curve are steps and nats."""

    summary: JobSummary
    submitter: str
    verifiers: tuple[str, ...]
    threshold: int
    rounds: int
    waits_for: str
    grid: list[list[SlotView]]
    training_loss: list[tuple[int, float]]
    held_out_loss: list[tuple[int, float]]
    findings: list[FindingView]


def job_state(job: Job, spec: JobSpec | None) -> str:
    """Return one word for how a job stands."""
    if job.recorded_steps >= job.terms.steps:
        return "finished"
    if job.has_ended:
        return "ended"
    if job.is_closed:
        return "closing"
    return "waiting" if spec is None or _empty_stages(job) else "training"


def waits_for(job: Job, spec: JobSpec | None) -> str:
    """Return a sentence that says what holds a job up, or nothing if it trains or is over."""
    if job.has_ended:
        return ""
    if job.is_closed:
        return "The job is closed. It waits for the verifiers' last record."
    if spec is None:
        return "The job waits for a valid job file from its submitter."
    if stages := _empty_stages(job):
        where = "" if job.terms.stages == 1 else f" for stage {', '.join(map(str, stages))}"
        return f"The job waits for a worker{where}."
    if job.rounds == 0:
        return "The job waits for the verifiers' first record."
    return ""


def _empty_stages(job: Job) -> list[int]:
    stages = job.terms.stages
    return sorted(set(range(stages)) - {worker.slot % stages for worker in job.holders})


def arrange_slots(job: Job, record: RoundRecord | None) -> list[list[tuple[int, str]]]:
    """Return the number and the state of each slot, by replica and stage. The roster decides who shares a pipeline."""
    stages, holders = job.terms.stages, job.holders
    roster = record.roster[: len(job.slots)] if record is not None else ()
    placed = {
        worker.slot: index
        for index, worker in enumerate(roster)
        if worker in holders and worker.slot % stages == index % stages
    }
    cells = {index: (slot, "on the roster") for slot, index in placed.items()}
    for stage in range(stages):
        places = range(stage, len(job.slots), stages)
        free_places = [index for index in places if index not in cells]
        other_slots = [slot for slot in places if slot not in placed]
        for index, slot in zip(free_places, other_slots, strict=True):
            cells[index] = (slot, "ended" if job.has_ended else "vacant" if job.slots[slot].vacant else "claimed")
    return [[cells[replica * stages + stage] for stage in range(stages)] for replica in range(job.terms.replicas)]


def finding_view(finding: FindingMessage, verifier: str, worker: str, *, cases: Sequence[Case]) -> FindingView:
    """Return a finding with the state of the case that its verifier has opened against that generation."""
    states = [case.status.name.lower() for case in cases if case.report.reporter == verifier]
    return FindingView(
        slot=finding.accused.slot,
        worker=worker,
        reporter=verifier,
        case=states[0] if states and finding.evidence is not None else "not reported",
        cursor=finding.cursor,
        cause=finding.cause,
        details=finding.details,
        reason=finding.reason,
    )


def case_view(case: Case) -> FindingView:
    """Return a case for which the feed has no finding."""
    report = case.report
    return FindingView(
        slot=report.accused.slot, worker=case.worker, reporter=report.reporter, case=case.status.name.lower()
    )
