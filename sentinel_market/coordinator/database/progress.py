"""Read-only SQL queries that summarize a job's feed.

The web page shows the results, and `services/retention.py` uses the evaluations to keep the best checkpoint.
The messages of an earlier protocol version can have further fields, which are ignored.
"""

import statistics
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, islice
from typing import Any, Final

from sqlalchemy import Select, func, select

from sentinel_market.coordinator.database.engine import Repository
from sentinel_market.coordinator.database.tables import COMPUTE_TIMES, JOBS, MESSAGES, ROUND_NOTES
from sentinel_market.engine.config.metrics import ValidationPoint
from sentinel_market.protocol.history import Round
from sentinel_market.protocol.market import Job, Report
from sentinel_market.protocol.messages import (
    Envelope,
    Finding,
    GenerationMessage,
    Message,
    ReportMessage,
    RoundMessage,
    RulingMessage,
    Signed,
    ValidationLossMessage,
    open_envelope,
)
from sentinel_market.utils.errors import MalformedError

MAX_CURVE_UPDATES: Final = 4096
_MAX_ROUND_MESSAGES: Final = 200
_MAX_ROUND_BYTES: Final = 2 << 20
_REPORTED_JOBS: Final = select(JOBS.c.job).where(JOBS.c.reported_at.is_not(None))


class ProgressRepository(Repository):
    """Reads the losses, rounds and findings of jobs from their feeds. Each method is one transaction."""

    def list_training_curve(self, job_id: str, rounds: Sequence[Round]) -> list[tuple[int, float]]:
        """Return a point per round: the job's steps so far, and the mean loss of the round's updates in millionths."""
        digests = [work.newest_update for entry in rounds for work in entry.work][-MAX_CURVE_UPDATES:]
        query = select(MESSAGES.c.digest, MESSAGES.c.loss).where(
            MESSAGES.c.job == job_id, MESSAGES.c.digest.in_(digests)
        )
        stated = {digest: value for digest, value in self._engine.fetch(query) if value is not None}
        points = []
        for entry in rounds:
            values = [stated[work.newest_update] for work in entry.work if work.newest_update in stated]
            if values:
                points.append((entry.steps, statistics.fmean(values)))
        return points

    def list_validation_points(self, job_id: str, limit: int) -> list[ValidationPoint]:
        """Return a job's evaluations, in the order of their steps. At most `limit` messages are read."""
        points = {}
        for row in self._list_messages(job_id, ["validation_loss"], limit):
            message = ValidationLossMessage.model_validate_json(row.text, extra="ignore")
            points[message.steps] = message.to_point()
        return [points[steps] for steps in sorted(points)]

    def get_newest_generation(self, job_id: str, *, max_steps: int) -> GenerationMessage | None:
        """Return the newest texts of a checkpoint with at most `max_steps`."""
        query = (
            select(MESSAGES.c.text)
            .where(MESSAGES.c.job == job_id, MESSAGES.c.kind == "generation", MESSAGES.c.cursor <= max_steps)
            .order_by(MESSAGES.c.cursor.desc(), MESSAGES.c.position)
            .limit(1)
        )
        texts = self._engine.fetch_column(query)
        return GenerationMessage.model_validate_json(texts[0]) if texts else None

    def list_round_messages(
        self, job_id: str, *, recorded_steps: int, limit: int = _MAX_ROUND_MESSAGES
    ) -> list[RoundMessage]:
        """Return the newest messages of rounds that go no further than the recorded steps, oldest first."""
        newest = (
            _select_sizes(job_id)
            .where(MESSAGES.c.kind == "round", MESSAGES.c.cursor <= recorded_steps)
            .order_by(MESSAGES.c.cursor.desc())
            .limit(limit)
        )
        return list(self._read_rounds(job_id, newest).values())

    def list_findings(self, job_id: str, limit: int) -> dict[Finding, Report | None]:
        """Return the first findings of a job, oldest first. A finding that was reported has its report."""
        oldest = _select_noted(job_id, limit, has_findings=True)
        messages: dict[int, RoundMessage | ReportMessage] = {**self._read_rounds(job_id, oldest)}
        for row in self._list_messages(job_id, ["report"], limit):
            messages[row.position] = ReportMessage.model_validate_json(row.text)
        findings: dict[Finding, Report | None] = {}
        for _, message in sorted(messages.items()):
            report = message.report if isinstance(message, ReportMessage) else None
            for finding in message.findings:  # A round's message repeats the finding of a report.
                findings[finding] = findings.get(finding) or report
        return dict(islice(findings.items(), limit))

    def list_noted_records(self, job_id: str) -> list[str]:
        """Return the digests of the records that `ROUND_NOTES` lists. Some may never reach the chain."""
        return self._engine.fetch_column(select(ROUND_NOTES.c.record).filter_by(job=job_id))

    def get_noted_round(self, job_id: str, record: str) -> RoundMessage | None:
        """Return the first message about one of those records, unless it is deleted or too large."""
        sizes = _select_noted(job_id, 1, record=record)
        return next(iter(self._read_rounds(job_id, sizes).values()), None)

    def list_case_messages(self, job_id: str, limit: int) -> list[Signed[Message]]:
        """Return the first reports and rulings of a job."""
        messages = []
        for row in self._list_messages(job_id, ["report", "ruling"], limit):
            with suppress(MalformedError):  # Skip the messages of an earlier protocol version.
                messages.append(open_envelope(Envelope(text=row.text, signature=row.signature)))
        return messages

    def list_rulings(self, job_id: str) -> list[RulingMessage]:
        """Return all rulings in a job's feed."""
        return [RulingMessage.model_validate_json(row.text) for row in self._list_messages(job_id, ["ruling"], None)]

    def list_judged_jobs(self, account: str) -> set[str]:
        """Return the jobs whose feed has a ruling of this account."""
        query = select(MESSAGES.c.job, MESSAGES.c.text).filter_by(kind="ruling")
        rows = self._engine.fetch(query.where(MESSAGES.c.job.in_(_REPORTED_JOBS)))
        return {row.job for row in rows if RulingMessage.model_validate_json(row.text).verifier == account}

    def list_reports(self, job_id: str | None = None) -> list[Report]:
        """Return the reports in one job's feed, or in all feeds. Those of a job are oldest first."""
        jobs = _REPORTED_JOBS if job_id is None else _REPORTED_JOBS.filter_by(job=job_id)
        query = select(MESSAGES.c.text).where(MESSAGES.c.job.in_(jobs), MESSAGES.c.kind == "report")
        texts = self._engine.fetch_column(query.order_by(MESSAGES.c.position + 0))
        return [ReportMessage.model_validate_json(text).report for text in texts]

    def get_slot_times(self, job: Job) -> dict[int, tuple[int, int]]:
        """Return the compute time and the waiting time of each slot's newest lease, in milliseconds.

        A lease without an update is left out.
        """
        leases = {str(slot.newest.id): slot.newest for slot in job.slots if slot.newest}
        query = select(COMPUTE_TIMES).filter_by(job=job.id).where(COMPUTE_TIMES.c.lease.in_(leases))
        times = {}
        for row in self._engine.fetch(query):
            lease = leases[row.lease]
            held_ms = 1000 * (min(lease.ends_at, job.time) - lease.claimed_at)
            computing_ms = min(row.total_ms, held_ms)  # The worker reports this time, and nobody checks it.
            times[lease.id.slot] = computing_ms, held_ms - computing_ms
        return times

    def _read_rounds(self, job_id: str, sizes: Select[int, Any]) -> dict[int, RoundMessage]:
        """Return the messages that a `_select_sizes` names, by their position. The last may be left out for size."""
        with self._engine.begin() as connection:
            rows = connection.execute(sizes).all()
            totals = accumulate(size for _, size in rows)
            positions = [row.position for row, total in zip(rows, totals, strict=True) if total <= _MAX_ROUND_BYTES]
            query = select(MESSAGES).where(MESSAGES.c.job == job_id, MESSAGES.c.position.in_(positions))
            messages = connection.execute(query.order_by(MESSAGES.c.position)).all()
        return {row.position: RoundMessage.model_validate_json(row.text, extra="ignore") for row in messages}

    def _list_messages(self, job_id: str, kinds: list[str], limit: int | None) -> Sequence[Any]:
        query = (
            select(MESSAGES)
            .filter_by(job=job_id)
            .where(MESSAGES.c.kind.in_(kinds))
            # `+ 0` keeps SQLite from using the primary key for the order, which would scan the whole feed.
            .order_by(MESSAGES.c.position + 0)
            .limit(limit)
        )
        return self._engine.fetch(query)


def _select_noted(job_id: str, limit: int, **filters: object) -> Select[int, Any]:
    """Select the positions and sizes of the oldest round messages whose notes match the filters."""
    notes = select(ROUND_NOTES.c.position).filter_by(job=job_id, **filters)
    return _select_sizes(job_id).where(MESSAGES.c.position.in_(notes)).order_by(MESSAGES.c.position).limit(limit)


def _select_sizes(job_id: str) -> Select[int, Any]:
    return select(MESSAGES.c.position, func.length(MESSAGES.c.text)).where(MESSAGES.c.job == job_id)
