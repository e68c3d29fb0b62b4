"""Read-only SQL queries that summarize a job's feed.

The web page shows the results, and `services/retention.py` uses the evaluations to keep the best checkpoint.
The messages of an earlier protocol version can have further fields, which are ignored.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any, Final

from pydantic import ValidationError
from sqlalchemy import ColumnElement, func, select

from sentinel_market.coordinator.database.engine import Repository
from sentinel_market.coordinator.database.tables import COMPUTE_TIMES, JOBS, MESSAGES
from sentinel_market.engine.config.metrics import ValidationPoint
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.history import Round
from sentinel_market.protocol.market import Job, Report
from sentinel_market.protocol.messages import (
    Envelope,
    FindingMessage,
    GenerationMessage,
    Message,
    ReportMessage,
    RulingMessage,
    SettlementMessage,
    Signed,
    ValidationLossMessage,
    VoteMessage,
    find_agreed_points,
    open_envelope,
)
from sentinel_market.utils.errors import MalformedError

MAX_CURVE_UPDATES: Final = 4096
_MAX_ROWS_PER_POINT: Final = 64
_MAX_VOTES: Final = 300
_MAX_VERDICTS: Final = 64
_MAX_VOTE_BYTES: Final = 2 << 20


class ProgressRepository(Repository):
    """Reads the losses, votes and findings of jobs from their feeds. Each method is one transaction."""

    def list_training_curve(self, job_id: str, max_points: int) -> list[tuple[int, float]]:
        """Return a single replica's training loss, downsampled to evenly spaced points.

        A point is a step's number and its loss in millionths. If a step was done twice, the later loss counts.
        """
        has_loss = (MESSAGES.c.job == job_id, MESSAGES.c.kind == "update", MESSAGES.c.loss.is_not(None))
        with self._engine.begin() as connection:
            newest_cursor = connection.scalar(select(func.max(MESSAGES.c.cursor)).where(*has_loss)) or 0
            sampled_cursors = [*range(0, newest_cursor, newest_cursor // max_points + 1), newest_cursor]
            query = (
                select(MESSAGES.c.cursor, MESSAGES.c.loss)
                .where(*has_loss, MESSAGES.c.cursor.in_(sampled_cursors))
                .order_by(MESSAGES.c.cursor, MESSAGES.c.replica, MESSAGES.c.position)
                .limit(_MAX_ROWS_PER_POINT * max_points)
            )
            return list({cursor + 1: value for cursor, value in connection.execute(query)}.items())

    def list_merged_curve(self, job_id: str, rounds: Sequence[Round]) -> list[tuple[int, float]]:
        """Return a point per round of a swarm: the job's steps so far, and the mean loss of its updates."""
        digests: list[str] = []
        for entry in rounds:
            digests += [work.newest_update for work in entry.work]
        digests = digests[-MAX_CURVE_UPDATES:]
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

    def list_validation_points(self, job: Job, limit: int) -> list[ValidationPoint]:
        """Return the evaluations on which enough verifiers agree. At most `limit` messages per verifier are read."""
        reports = []
        for account in job.terms.verifiers:
            for row in self._list_messages(job.id, ["validation_loss"], limit, MESSAGES.c.party == account):
                reports.append((account, ValidationLossMessage.model_validate_json(row.text, extra="ignore")))
        return find_agreed_points(reports, job.terms.threshold)

    def get_newest_generation(self, job_id: str, *, max_steps: int) -> tuple[str, GenerationMessage] | None:
        """Return the newest texts of a checkpoint with at most `max_steps`, with the account of their verifier."""
        query = (
            select(MESSAGES.c.party, MESSAGES.c.text)
            .where(MESSAGES.c.job == job_id, MESSAGES.c.kind == "generation", MESSAGES.c.cursor <= max_steps)
            .order_by(MESSAGES.c.cursor.desc(), MESSAGES.c.position)
            .limit(1)
        )
        rows = self._engine.fetch(query)
        if not rows:
            return None
        return rows[0].party, GenerationMessage.model_validate_json(rows[0].text)

    def list_newest_votes(self, job_id: str, *, recorded_steps: int, limit: int = _MAX_VOTES) -> list[VoteMessage]:
        """Return the newest votes that go no further than the recorded steps, ordered by their verifier."""
        newest = (
            select(MESSAGES.c.position, func.length(MESSAGES.c.text))
            .where(MESSAGES.c.job == job_id, MESSAGES.c.kind == "vote", MESSAGES.c.cursor <= recorded_steps)
            .order_by(MESSAGES.c.cursor.desc())
            .limit(limit)
        )
        with self._engine.begin() as connection:
            rows = connection.execute(newest).all()
            totals = accumulate(size for _, size in rows)
            positions = [
                position for (position, _), total in zip(rows, totals, strict=True) if total <= _MAX_VOTE_BYTES
            ]
            query = select(MESSAGES.c.text).where(MESSAGES.c.job == job_id, MESSAGES.c.position.in_(positions))
            texts = connection.scalars(query.order_by(MESSAGES.c.party, MESSAGES.c.position)).all()
        return _parse_votes(texts)

    def list_damage_votes(self, job: Job) -> list[VoteMessage]:
        """Return the votes that call a job damaged at its recorded steps."""
        conditions = (MESSAGES.c.cursor == job.recorded_steps, MESSAGES.c.text.contains(f'"{Cause.DAMAGED}"'))
        rows = self._list_messages(job.id, ["vote"], _MAX_VERDICTS, *conditions)
        votes = _parse_votes(row.text for row in rows)
        return [vote for vote in votes if vote.failure is not None and vote.failure.cause is Cause.DAMAGED]

    def list_verdicts(self, job_id: str, sample: int) -> list[SettlementMessage]:
        """Return each verifier's newest message about a sample."""
        rows = self._list_messages(job_id, ["settlement"], _MAX_VERDICTS, MESSAGES.c.cursor == sample)
        newest = {row.party: row.text for row in rows}
        return [SettlementMessage.model_validate_json(text) for text in newest.values()]

    def list_findings(self, job_id: str, limit: int | None) -> list[tuple[str, FindingMessage]]:
        """Return the first findings of a job, each with the account of its verifier."""
        rows = self._list_messages(job_id, ["finding"], limit)
        return [(row.party, FindingMessage.model_validate_json(row.text, extra="ignore")) for row in rows]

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

    def list_reports(self, job_id: str | None = None) -> list[Report]:
        """Return the reports in one job's feed, or in all feeds."""
        jobs = select(JOBS.c.job).where(JOBS.c.reported_at.is_not(None))
        if job_id is not None:
            jobs = jobs.filter_by(job=job_id)
        query = select(MESSAGES.c.text).where(MESSAGES.c.job.in_(jobs), MESSAGES.c.kind == "report")
        return [ReportMessage.model_validate_json(text).report for text in self._engine.fetch_column(query)]

    def get_newest_cursors(self, job_id: str, *, since: int) -> dict[str, int]:
        """Return the cursor of the newest update, by worker's key. Cursors before `since` are left out."""
        query = (
            select(MESSAGES.c.party, func.max(MESSAGES.c.cursor))
            .where(MESSAGES.c.job == job_id, MESSAGES.c.kind == "update", MESSAGES.c.cursor >= since)
            .group_by(MESSAGES.c.party)
        )
        return dict(self._engine.fetch(query))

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

    def _list_messages(
        self, job_id: str, kinds: list[str], limit: int | None, *conditions: ColumnElement[bool]
    ) -> Sequence[Any]:
        query = (
            select(MESSAGES)
            .filter_by(job=job_id)
            .where(MESSAGES.c.kind.in_(kinds), *conditions)
            # `+ 0` keeps SQLite from using the primary key for the order, which would scan the whole feed.
            .order_by(MESSAGES.c.position + 0)
            .limit(limit)
        )
        return self._engine.fetch(query)


def _parse_votes(texts: Iterable[str]) -> list[VoteMessage]:
    votes = []
    for text in texts:
        with suppress(ValidationError):  # A vote of an earlier protocol version can name an unknown cause.
            votes.append(VoteMessage.model_validate_json(text, extra="ignore"))
    return votes
