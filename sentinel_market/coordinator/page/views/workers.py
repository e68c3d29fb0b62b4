"""Derive a job's suspects, a worker's metrics, and the marks on the loss curve from the job's newest rounds.

A worker is a lease here. Its `id` has the numbers of its slot and of its lease, such as `3-1`.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from sentinel_market.coordinator.page.views.case import Accusation, EmaPoint, EmaView, build_ema_view, is_outlier
from sentinel_market.coordinator.page.views.rounds import ExplainedRound
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.costs.rates import measure_hourly_pay
from sentinel_market.protocol.history import AccountHistory, Round
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, LeaseId, Terms
from sentinel_market.protocol.messages import RoundMessage, collect_drops
from sentinel_market.protocol.rounds import number_step
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.utils.amounts import show_amount

_MAX_SUSPECTS: Final = 50
_MAX_CURVES: Final = 6
_MAX_POINTS: Final = 300

SuspectState = Literal["slashed", "rejected", "struck out"]
"""A judge has confirmed a false step, only the verifier has refused a step, or the worker only has three strikes."""

_STORIES: Final[dict[SuspectState, str]] = {
    "slashed": "{account} lied in {step}, as stage {stage}. It was slashed and banned.",
    "rejected": "The verifier refused {step} of {account}, in stage {stage}. No slash has confirmed that.",
    "struck out": "The EMA check struck out {account} by {step}, in stage {stage}. Strikes alone prove no lie.",
}


@dataclass(frozen=True, kw_only=True)
class SuspectView:
    """A worker that has lied, or may have.

    Attributes:
        story: Sentences on who it is, what has happened in which step, and what that has cost the worker.
        case_id: The id of its case or its finding.
    """

    id: str
    slot: int
    account: str
    state: SuspectState
    story: str
    case_id: str | None


@dataclass(frozen=True, kw_only=True)
class WorkerView:
    """One worker of a job.

    Attributes:
        hourly_pay: The result of `measure_hourly_pay`. Only the newest worker of a slot has one.
        curves: Its metrics in the recent rounds. Those with a flag come first.
    """

    id: str
    slot: int
    account: str
    hourly_pay: str | None
    curves: list[EmaView]


@dataclass(frozen=True, kw_only=True)
class LossMarks:
    """The steps with a slash, and the steps of the recent rounds with a flag or a drop."""

    flags: list[int]
    drops: list[int]
    slashes: list[int]


def format_worker_id(worker: LeaseId) -> str:
    """Return a worker's `id`."""
    return f"{worker.slot}-{worker.lease}"


def count_strikes(rounds: Sequence[ExplainedRound]) -> dict[str, int]:
    """Return the strikes of each worker that had any at the end of its newest round, by its `id`."""
    newest: dict[LeaseId, int] = {}
    for explained in rounds:
        if explained.message is not None:
            newest |= {check.worker: check.strikes for check in explained.message.checks}
    return {format_worker_id(worker): strikes for worker, strikes in newest.items() if strikes}


def find_suspects(
    terms: Terms,
    spec: JobSpec | None,
    rounds: Sequence[ExplainedRound],
    *,
    accusations: Sequence[Accusation],
    accounts: Mapping[LeaseId, str],
    totals: Mapping[str, AccountHistory],
) -> dict[LeaseId, SuspectView]:
    """Return the slashed workers, then the rejected ones, and then those that were only struck out.

    Args:
        accounts: The account of each lease.
        totals: The totals in this job of each accused account.
    """
    suspects: dict[LeaseId, SuspectView] = {}

    def add(worker: LeaseId, account: str, state: SuspectState, *, step: int | None, case_id: str | None) -> None:
        when = "a step" if step is None else f"step {step:,}"
        story = _STORIES[state].format(account=account, step=when, stage=worker.slot % terms.stages)
        if account in totals:
            story += _describe_losses(totals[account])
        view = SuspectView(
            id=format_worker_id(worker), slot=worker.slot, account=account, state=state, story=story, case_id=case_id
        )
        if len(suspects) < _MAX_SUSPECTS:
            suspects.setdefault(worker, view)

    for accusation in sorted(accusations, key=lambda accusation: accusation.status != "slashed"):
        if accusation.status == "refused":  # A judge has refused the report, which clears the worker.
            continue
        state: SuspectState = "slashed" if accusation.status == "slashed" else "rejected"
        add(accusation.accused, accusation.worker, state, step=accusation.find_step(spec), case_id=accusation.id)
    for explained in reversed(rounds):
        drops = collect_drops([explained.message] if explained.message else [])
        for worker, reason in drops.items():
            if reason.cause is Cause.STRUCK and worker in accounts:
                add(worker, accounts[worker], "struck out", step=explained.after.steps, case_id=None)
    return suspects


def _describe_losses(totals: AccountHistory) -> str:
    lost_pay = sum(totals.pay[state][0] for state in ("frozen", "burnt", "returned"))
    losses = {"stake": totals.slashed, "deposit": totals.burnt_deposits, "pay": lost_pay}
    parts = [f"{show_amount(amount)} of its {name}" for name, amount in losses.items() if amount]
    if len(parts) > 1:
        parts = [f"{', '.join(parts[:-1])} and {parts[-1]}"]
    return f" In this job it has lost {parts[0]}." if parts else ""


def build_worker_view(
    job: Job,
    rounds: Sequence[ExplainedRound],
    accusations: Sequence[Accusation],
    *,
    worker: LeaseId,
    account: str,
    steps: StepTotals,
) -> WorkerView:
    """Join a worker's curves of the rounds, and those of its findings, into one curve for each tensor and metric.

    Args:
        steps: The steps of the worker's account in this job.
    """
    terms = job.terms
    parts = []
    for explained in rounds:
        if explained.message is None or worker not in explained.before.roster:
            continue
        replica = explained.before.roster.index(worker) // terms.stages
        histories = next((check.curves for check in explained.message.checks if check.worker == worker), ())
        parts += [build_ema_view(history, replica, terms.replicas) for history in histories]
    for accusation in accusations:
        finding = accusation.finding
        if finding is not None and finding.ema is not None and finding.accused == worker:
            parts.append(build_ema_view(finding.ema, finding.replica, terms.replicas))

    keys = sorted({part.key for part in parts})
    curves = [_join_curves([part for part in parts if part.key == key]) for key in keys]
    curves = sorted((curve for curve in curves if curve.points), key=lambda curve: not curve.flagged)
    lease = next((slot.newest for slot in job.slots if slot.newest and slot.newest.id == worker), None)
    hourly_pay = measure_hourly_pay(lease, rounds[-1].after.time, steps) if lease and rounds else None
    return WorkerView(
        id=format_worker_id(worker),
        slot=worker.slot,
        account=account,
        hourly_pay=None if hourly_pay is None else show_amount(hourly_pay),
        curves=curves[:_MAX_CURVES],
    )


def _join_curves(parts: Sequence[EmaView]) -> EmaView:
    by_step: dict[int, EmaPoint] = {}
    flagged: set[EmaPoint] = set()
    for part in parts:
        by_step |= {point[0]: point for point in part.points}
        flagged.update(part.flagged)
    points = [by_step[step] for step in sorted(by_step)[-_MAX_POINTS:]]
    return replace(parts[-1], points=points, flagged=[point for point in points if point in flagged])


def list_marks(spec: JobSpec | None, rounds: Sequence[ExplainedRound], accusations: Sequence[Accusation]) -> LossMarks:
    """Return the marks on the loss curve. A drop is at the last step of its round, whose record makes it."""
    flags: set[int] = set()
    drops = set()
    for explained in rounds:
        message = explained.message
        if message is None:
            continue
        if spec is not None:
            for replica, cursor in _find_flags(explained.before, message, spec.parallelism.stages):
                flags.add(number_step(spec, replica, cursor))
        if message.record.dropped:
            drops.add(explained.after.steps)
    slashes = {accusation.find_step(spec) for accusation in accusations if accusation.status == "slashed"}
    return LossMarks(flags=sorted(flags), drops=sorted(drops), slashes=sorted(filter(None, slashes)))


def _find_flags(before: Round, message: RoundMessage, stages: int) -> Iterator[tuple[int, int]]:
    """Yield the replica and the cursor of each outlier. A flagged update without one is at its first step."""
    unplaced = set(message.flagged)
    for check in message.checks:
        cursors = [point[0] for curve in check.curves for point in curve.points if is_outlier(*point[1:])]
        if cursors and check.worker in before.roster:
            replica = before.roster.index(check.worker) // stages
            unplaced.discard(replica)
            yield from ((replica, cursor) for cursor in cursors)
    yield from ((replica, cursor) for replica, cursor in enumerate(before.cursors) if replica in unplaced)
