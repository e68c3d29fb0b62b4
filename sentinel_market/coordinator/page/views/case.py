"""The JSON for an accusation on the public web page, with sentences on the audit, the ruling and the slash.

When a job's verifier refuses a step, it publishes a finding. If it also reports the step, that is a case, on which
judges rule. `page/reader.py` calls `build_case_view`.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from sentinel_market.coordinator.page.views.transactions import TransactionView, build_transaction_view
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
    """The plot of one metric of the EMA check.

    Attributes:
        is_logarithm: Whether the values are natural logarithms.
        flagged: The points outside their thresholds.
    """

    stage: int
    tensor: str
    metric: str
    is_logarithm: bool
    points: list[EmaPoint]
    flagged: list[EmaPoint]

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
        transaction: The transaction of the slash.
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
    transaction: TransactionView | None
    rewards: list[str]
    names: dict[str, str]


def build_case_view(
    accusation: Accusation,
    job: Job,
    rewards: Sequence[Event],
    *,
    spec: JobSpec | None,
    names: dict[str, str],
    chain_id: int,
) -> CaseView:
    """Return the view of an accusation."""
    finding = accusation.finding
    case = accusation.case
    step = accusation.find_step(spec)
    ema = None
    if finding is not None and finding.ema is not None:
        ema = build_ema_view(finding.ema, finding.replica, job.terms.replicas)
    return CaseView(
        case_id=None if case is None else case.id,
        status=accusation.status,
        job=job.number,
        worker=accusation.worker,
        reporter=accusation.reporter,
        stage=accusation.accused.slot % job.terms.stages,
        step=step,
        headline=_HEADLINES[accusation.status].format(step=f"step {step:,}" if step else "a step", job=job.number),
        ema=ema,
        audit=describe_finding(finding, accusation.worker) if finding else [],
        ruling=describe_case(case, accusation.worker) if case else [],
        transaction=build_transaction_view(case.slash.transaction, chain_id) if case and case.slash else None,
        rewards=[describe_event(event.kind, event.account, amount=event.amount) for event in rewards],
        names=names,
    )


def build_ema_view(history: EmaHistory, replica: int, num_replicas: int) -> EmaView:
    """Return the data for a plot, with the steps of `number_step`. An update is plotted at its first step.

    A threshold beyond the metric's range never flags anything, so it is drawn at the end of that range.
    """
    lowest, highest = _get_range(history.metric)
    points, flagged = [], []
    for cursor, value, lower, upper in history.points:
        low = lowest if lower is None else max(lowest, lower / PPM)
        high = highest if upper is None else min(highest, upper / PPM)
        thresholds = (None, None) if lower is upper is None else (_keep_finite(low), _keep_finite(high))
        point = (cursor * num_replicas + replica + 1, value / PPM, *thresholds)
        points.append(point)
        if is_outlier(value, lower, upper):
            flagged.append(point)
    return EmaView(
        stage=history.stage,
        tensor=history.tensor,
        metric=history.metric,
        is_logarithm=history.is_logarithm,
        points=points,
        flagged=flagged,
    )


def is_outlier(value: int, lower: int | None, upper: int | None) -> bool:
    """Return whether a value of an `EmaHistory` is outside its thresholds."""
    return (lower is not None and value < lower) or (upper is not None and value > upper)


def _get_range(metric: str) -> tuple[float, float]:
    if metric.endswith("cosine") or metric == "relative_mean":
        return -1.0, 1.0
    return {"sign_flips": (0.0, 1.0), "l2": (0.0, math.inf)}.get(metric, (-math.inf, math.inf))


def _keep_finite(threshold: float) -> float | None:
    return threshold if math.isfinite(threshold) else None
