"""How far a run is: its loss curve, and whether it still moves. Neither costs more for a longer run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, Final

from sentinel_market.coordinator.service import Service, merge_steps
from sentinel_market.domain.assignment import enough_for_one_honest
from sentinel_market.store import UnitOfWork
from sentinel_market.wire import dto

MAX_POINTS: Final = 1000
"""Points in the curve of the training loss, and in that of the held-out loss."""
RECENT_STEPS: Final = 20
SILENT_STEPS: Final = 10
"""A run seems stopped after a silence of so many usual steps, and of at least ``SILENT_SECONDS``. A step in
which a cheat is convicted can take as long as seven usual ones."""
SILENT_SECONDS: Final = 30
FIRST_STEP_SECONDS: Final = 120
"""Taken for a usual step until two steps are known."""


def curve(service: Service, job_id: int, first: int, last: int) -> dto.CurveView:
    """Evenly spaced steps from ``first`` to ``last``, both included, and ends of epochs: those have a held-out loss."""
    with service.store.read() as unit:
        spec = service.spec_of(unit, service.job_row(unit, job_id))
        last = min(last, unit.metrics.last_step(job_id) or 0)
        steps = _thinned(range(first, last + 1))
        wanted = {*steps, last} if steps else set()
        if spec is not None:
            epoch = spec.training.epoch_steps
            ends = range(first // epoch * epoch + epoch - 1, last + 1, epoch)
            wanted |= {*_thinned(ends), *ends[-2:]}  # the newest may not have its loss yet
        found = merge_steps(unit.metrics.at(job_id, wanted))
    return dto.CurveView(
        every=steps.step,
        steps=[one.step for one in found],
        loss=[one.loss for one in found],
        validation_loss=[one.validation_loss for one in found],
        tokens_per_second=next((one.tokens_per_second for one in reversed(found) if one.tokens_per_second), None),
    )


def _thinned(steps: range) -> range:
    return steps[:: len(steps[1:]) // MAX_POINTS + 1]


def status(unit: UnitOfWork, job: Mapping[str, Any], num_seats: int, now: float) -> tuple[dto.RunStatus, int | None]:
    """Whether the run goes on and what to do if not, and its last trained step. An end counts when f + 1 seats tell it.

    ``job``: as in ``dto.JobSummary``; ``now``: Unix seconds."""
    job_id, last, needed = job["job_id"], job["last_step"], max(1, enough_for_one_honest(num_seats))
    pull, claim = f"`sentinel job pull {job_id} DIR`", "Get pay and refunds: `sentinel pay claim NAME`."
    # A liar can report a step far ahead. So look also where f + 1 seats stood at their last record.
    reached = sorted((row["step"] for row in unit.seat_records.of_job(job_id)), reverse=True)[needed - 1 : needed]
    near = range(-RECENT_STEPS, RECENT_STEPS)
    rows = unit.metrics.at(job_id, {step + offset for step in reached for offset in near} | _recent(last))
    stops = Counter((row["step"], row["body"]["stopped"]) for row in rows if row["body"].get("stopped"))
    for (trained, reason), seats in stops.items():
        if seats >= needed:
            saved = f" Get the last weights: {pull}." if trained else ""
            text = f"Training stopped after {trained} steps: {reason.rstrip('.')}.{saved} {claim}"
            return dto.RunStatus(kind="stopped", text=text, reason=reason), trained - 1 if trained else None
    # The checkpoint comes after its step. Until then a pull would give an older model.
    if sum(row["step"] + 1 == job["steps"] for row in rows if row["body"].get("checkpoint")) >= needed:
        return dto.RunStatus(kind="finished", text=f"Training is finished. Get the model: {pull}."), last
    if job["state"] not in ("Open", "Active"):
        saved = "" if last is None else f" Get the last checkpoint, if there is one: {pull}."
        text = f"The job has stopped before training was finished.{saved} {claim}"
        return dto.RunStatus(kind="stopped", text=text), last
    return _unfinished(job_id, rows, now), last


def _recent(last: int | None) -> set[int]:
    return set() if last is None else set(range(last - RECENT_STEPS, last + 1))


def _unfinished(job_id: int, rows: Sequence[Mapping[str, Any]], now: float) -> dto.RunStatus:
    if not rows:
        text = f"No step is done yet. See who has joined: `sentinel job show {job_id}`."
        return dto.RunStatus(kind="waiting", text=text)
    times = sorted({row["step"]: row["issued"] / 1000 for row in rows}.values())
    gaps = sorted(later - earlier for earlier, later in pairwise(times))
    usual = gaps[len(gaps) // 2] if gaps else FIRST_STEP_SECONDS
    silence = int(now - times[-1])
    if silence <= max(SILENT_SECONDS, SILENT_STEPS * usual):
        return dto.RunStatus(kind="running", text="Training is running.", away=_away(rows))
    return dto.RunStatus(
        kind="silent",
        text=f"The job stands still: no new step for {_duration(silence)}, so these figures are old. "
        "It goes on when enough verifiers answer. Check the network: `sentinel doctor`. "
        f"To end the job and free the stakes and the unspent budget: `sentinel job close NAME {job_id}`.",
        away=_away(rows),
    )


def _away(rows: Sequence[Mapping[str, Any]]) -> list[str]:
    """As of the newest step of which two seats say the same."""
    said = Counter(
        (body["step"], tuple(body["team"]), tuple((one["seat"], one["since"]) for one in body["away"]))
        for body in (row["body"] for row in rows)
        if body.get("team")
    )
    _, team, away = max((one for one, seats in said.items() if seats > 1), default=(0, (), ()))
    others = ", ".join(map(str, team))
    return [f"The verifier in seat {seat} is away since step {at}. Seats {others} do its work." for seat, at in away]


def _duration(seconds: int) -> str:
    for unit, length in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}"
    return f"{seconds} seconds"
