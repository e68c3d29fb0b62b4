"""How far a run is: its loss curve, and whether it still moves. Neither costs more for a longer run."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from typing import Any, Final

from sentinel_market.coordinator.service import Service, merge_steps
from sentinel_market.store import UnitOfWork
from sentinel_market.wire import dto

MAX_POINTS: Final = 1000
"""Points in the curve of the training loss, and in that of the held-out loss."""
RECENT_STEPS: Final = 20
SILENT_STEPS: Final = 5
"""A run seems stopped after a silence of so many usual steps, and of at least ``SILENT_SECONDS``."""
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


def status(unit: UnitOfWork, job: Mapping[str, Any], now: float) -> dto.RunStatus:
    """Whether the run goes on, and what to do if not. ``job``: as in ``dto.JobSummary``; ``now``: Unix seconds."""
    job_id, last = job["job_id"], job["last_step"]
    pull = f"`sentinel job pull {job_id} DIR`"
    rows = [] if last is None else unit.metrics.at(job_id, range(last - RECENT_STEPS, last + 1))
    # The checkpoint comes after its step. Until then a pull would give an older model.
    if any(row["step"] + 1 == job["steps"] and row["body"].get("checkpoint") for row in rows):
        return dto.RunStatus(kind="finished", text=f"Training is finished. Get the model: {pull}.")
    saved = "" if last is None else f" Get the last checkpoint, if there is one: {pull}."
    if job["state"] not in ("Open", "Active"):
        text = (
            f"The job has stopped before training was finished.{saved} Get pay and refunds: `sentinel pay claim NAME`."
        )
        return dto.RunStatus(kind="stopped", text=text)
    if last is None:
        text = f"No step is done yet. See who has joined: `sentinel job show {job_id}`."
        return dto.RunStatus(kind="waiting", text=text)
    times = sorted({row["step"]: row["issued"] / 1000 for row in rows}.values())
    gaps = sorted(later - earlier for earlier, later in pairwise(times))
    usual = gaps[len(gaps) // 2] if gaps else FIRST_STEP_SECONDS
    silence = int(now - times[-1])
    if silence <= max(SILENT_SECONDS, SILENT_STEPS * usual):
        return dto.RunStatus(kind="running", text="Training is running.")
    return dto.RunStatus(
        kind="silent",
        text=f"The run seems to have stopped: no new step for {_duration(silence)}, so these figures are old. "
        "Check the network: `sentinel doctor`. "
        f"To end the job and free the unspent budget: `sentinel job close NAME {job_id}`.",
    )


def _duration(seconds: int) -> str:
    for unit, length in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}"
    return f"{seconds} seconds"
