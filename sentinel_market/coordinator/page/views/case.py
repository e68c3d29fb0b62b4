"""The JSON for an accusation on the public web page, with sentences on the audit, the ruling and the slash.

When a job's verifier refuses a step, it publishes a finding. If it also reports the step, that is a case, on which
judges rule. `page/reader.py` calls `build_case_view`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from sentinel_market.engine.config.spec import PPM
from sentinel_market.protocol.history import Event
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.protocol.messages import EmaHistory, Finding
from sentinel_market.protocol.rounds import number_step
from sentinel_market.verification.cases import Case
from sentinel_market.verification.events import describe_case, describe_event, describe_finding

EmaPoint = tuple[int, float, float | None, float | None]
"""A step, the value of a metric, and its lower and upper threshold."""

_HEADLINES: Final = {
    "not reported": "The verifier refused a worker's result for {step} of job {job}, and has not reported it.",
    "open": "A worker was reported for {step} of job {job}, and the case is still open.",
    "refused": "A worker was reported for {step} of job {job}, but a judge refused the report.",
    "undecided": "A worker was reported for {step} of job {job}, but a judge's replay was inconclusive.",
    "slashed": "A worker signed a false result for {step} of job {job}, so it was slashed and banned.",
}


@dataclass(frozen=True, kw_only=True)
class Accusation:
    """A finding, a case, or both.

    Attributes:
        id: The case's id. Without a case, it is the numbers of the job and of the finding, such as `7-1`.
        accused: The lease of the accused worker.
        worker: The account of the accused worker.
        reporter: The account of the accuser.
    """

    id: str
    accused: LeaseId
    worker: str
    reporter: str
    finding: Finding | None
    case: Case | None

    @property
    def status(self) -> str:
        """The outcome of its case, or "not reported"."""
        return "not reported" if self.case is None else self.case.outcome

    def find_step(self, spec: JobSpec | None) -> int | None:
        """Return the number of the refused update's first step."""
        if self.finding is None:
            return None
        cursor = self.finding.cursor
        return cursor + 1 if spec is None else number_step(spec, self.finding.replica, cursor)


@dataclass(frozen=True, kw_only=True)
class EmaView:
    """The plot of one metric of the EMA check. Its values are natural logarithms if `is_logarithm`."""

    stage: int
    tensor: str
    metric: str
    is_logarithm: bool
    points: list[EmaPoint]

    @property
    def key(self) -> tuple[int, str, str]:
        """The stage, the tensor and the metric, which identify the curve."""
        return self.stage, self.tensor, self.metric


@dataclass(frozen=True, kw_only=True)
class CaseView:
    """The page of a case or a finding. Its sentences quote the verifier's and the judges' words in parentheses.

    Attributes:
        job: The job's number.
        headline: The outcome in one sentence.
        ema: The plot of the EMA check's metric, if the finding has one.
        audit: Sentences on why the step was checked, and on the result. It is empty without a finding.
        ruling: Sentences on the report, the rulings and the slash. It is empty without a case.
        rewards: A sentence for each verifier that got a share of the slash.
        names: The display names from the machines' listings, by account.
    """

    case_id: str | None
    status: str
    job: int
    worker: str
    reporter: str
    stage: int
    step: int | None
    headline: str
    ema: EmaView | None
    audit: list[str]
    ruling: list[str]
    rewards: list[str]
    names: dict[str, str]


def build_case_view(
    accusation: Accusation, job: Job, rewards: Sequence[Event], *, spec: JobSpec | None, names: dict[str, str]
) -> CaseView:
    """Return the view of an accusation."""
    finding = accusation.finding
    case = accusation.case
    step = accusation.find_step(spec)
    return CaseView(
        case_id=None if case is None else case.id,
        status=accusation.status,
        job=job.number,
        worker=accusation.worker,
        reporter=accusation.reporter,
        stage=accusation.accused.slot % job.terms.stages,
        step=step,
        headline=_HEADLINES[accusation.status].format(step=f"step {step:,}" if step else "a step", job=job.number),
        ema=build_ema_view(finding.ema, job.terms.replicas) if finding and finding.ema else None,
        audit=describe_finding(finding, accusation.worker) if finding else [],
        ruling=describe_case(case, accusation.worker) if case else [],
        rewards=[describe_event(event.kind, event.account, amount=event.amount) for event in rewards],
        names=names,
    )


def build_ema_view(history: EmaHistory, num_replicas: int) -> EmaView:
    """Return the data for a plot, with steps that count from 1. A round is plotted at its first step."""
    points = [
        (cursor * num_replicas + 1, value / PPM, _scale_threshold(lower), _scale_threshold(upper))
        for cursor, value, lower, upper in history.points
    ]
    return EmaView(
        stage=history.stage,
        tensor=history.tensor,
        metric=history.metric,
        is_logarithm=history.is_logarithm,
        points=points,
    )


def _scale_threshold(millionths: int | None) -> float | None:
    return None if millionths is None else millionths / PPM
