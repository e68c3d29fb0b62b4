"""The audits that a job's verifier owes, and the audits that are proven.

The submitter, the coordinator and `sentinel model verify` all count with an `AuditLedger`. The verifier owes:

- with `--audit all`, a proof of each recorded update;
- for a single replica, a proof of one update of each worker in each record;
- in a swarm, a proof of another recorded update of an account for each settlement that has released its pay.

An update without a gradient has no audit key, and is *exempt*. The verifier names it in an `AuditMessage` without a
signature. A single replica's verifier must then choose another update, if any. A swarm's verifier has kept no other.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from sentinel_market.protocol.history import Round
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import NO_UPDATE, Job, LeaseId, RoundRecord
from sentinel_market.protocol.messages import AuditMessage, Signed, UpdateMessage
from sentinel_market.protocol.rounds import make_run_id
from sentinel_market.utils.text import format_count

_Series = tuple[LeaseId, str]
"""A worker's consecutive updates, named by the run. In a swarm: one update at cursor 0, named by its digest."""
_ProofKind = Literal["proven", "exempt"]


def count_due_records(job: Job) -> int:
    """Return the number of records whose proofs must have arrived. While the job runs, the newest gets more time."""
    return job.rounds if job.has_ended else job.rounds - 1


@dataclass(frozen=True, kw_only=True)
class AuditTally:
    """The verifier's audits in one job.

    Attributes:
        proven: The owed audits with a proof. Further audits cannot make up for missing proofs.
        pending: The missing proofs that are not due yet.
        overdue: The missing proofs that call for a warning.
    """

    owed: int
    proven: int
    pending: int
    overdue: int

    def describe(self) -> str:
        """Return the counts as a sentence."""
        text = f"The verifier has proven {self.proven} of {format_count(self.owed, 'owed audit')}"
        if self.overdue:
            text += f", with {self.overdue} overdue"
        return f"{text}."


class _Duty(NamedTuple):
    """The audits for one worker's part of a record, or for one account's passes. See `AuditTally`."""

    owed: int
    proven: int
    is_due: bool


class _RecordedWork(NamedTuple):
    """The updates of one worker in the record with this number."""

    record: int
    series: _Series
    cursors: range


class AuditLedger:
    """Matches a job's proofs with its records. A proof may arrive before its record, and more than once."""

    def __init__(self, job_id: str, spec: JobSpec) -> None:
        self._job_id = job_id
        self._spec = spec
        self._work: list[_RecordedWork] = []
        self._num_records = 0
        self._num_steps = 0  # A single replica's steps. The contract checks the steps, but not a record's cursors.
        self._recorded_until: dict[_Series, int] = {}  # The first cursor that is in no record.
        self._update_steps: dict[_Series, int] = {}  # The steps in one update of each recorded series.
        self._cursors: dict[tuple[_Series, _ProofKind], list[int]] = defaultdict(list)  # Each list is sorted.

    def add_record(self, record: RoundRecord | Round) -> None:
        """Add the job's next record, beginning with its acceptance."""
        self._num_records += 1
        run = make_run_id(self._job_id, "", [work.worker for work in record.work])
        for work in record.work:
            if work.newest_update == NO_UPDATE:  # There is nothing to prove.
                continue
            if self._spec.is_swarm:
                series, cursors = (work.worker, work.newest_update), range(1)
            else:
                series, cursors = (work.worker, run), range(self._num_steps, self._num_steps + work.steps)
            self._work.append(_RecordedWork(self._num_records, series, cursors))
            self._recorded_until[series] = cursors.stop
            self._update_steps[series] = work.steps if self._spec.is_swarm else 1
        if record.work:
            self._num_steps += record.work[0].steps

    def add_proof(self, proof: AuditMessage, update: Signed[UpdateMessage]) -> None:
        """Add a proof of the job's verifier. `update` is from `open_proof`, and must be signed by its lease's key."""
        if proof.signature is None and update.message.audit_key:
            return  # Only an update without a key is exempt.
        series, cursor = self._locate(update)
        cursors = self._cursors[series, "proven" if proof.signature else "exempt"]
        if not _count_within(cursors, range(cursor, cursor + 1)):
            insort(cursors, cursor)

    def is_recorded(self, update: Signed[UpdateMessage]) -> bool:
        """Return whether an update is in one of the records."""
        series, cursor = self._locate(update)
        return cursor < self._recorded_until.get(series, 0)

    def is_proven(self, series: _Series, cursor: int) -> bool:
        """Return whether an update has a proof. Any thread may call this method."""
        return self._count_proofs(series, range(cursor, cursor + 1), "proven") > 0

    def count_replayed_steps(self) -> int:
        """Return the recorded steps that have a proof. In a pipeline, every stage counts each step."""
        return sum(
            self._update_steps[series] * self._count_proofs(series, range(stop), "proven")
            for series, stop in self._recorded_until.items()
        )

    def tally(self, passes: Mapping[str, int], accounts: Mapping[LeaseId, str], *, due_records: int) -> AuditTally:
        """Return the verifier's audits. A proof precedes its settlement, so read the chain before the proofs.

        Args:
            passes: The `Position.passes` of each account. The ledger must have all records up to that block.
            accounts: The account of each lease that has work in the records.
            due_records: The result of `count_due_records`.
        """
        if self._spec.round_kind.has_pay_periods and not self._spec.audits_every_step:
            duties = list(self._iter_pass_duties(passes, accounts))
        else:
            duties = list(self._iter_record_duties(due_records))
        owed = sum(duty.owed for duty in duties)
        proven = sum(duty.proven for duty in duties)
        overdue = sum(duty.owed - duty.proven for duty in duties if duty.is_due)
        return AuditTally(owed=owed, proven=proven, pending=owed - proven - overdue, overdue=overdue)

    def _iter_record_duties(self, due_records: int) -> Iterator[_Duty]:
        for work in self._work:
            with_key = len(work.cursors) - self._count_proofs(work.series, work.cursors, "exempt")
            owed = with_key if self._spec.audits_every_step else min(1, with_key)
            proven = self._count_proofs(work.series, work.cursors, "proven")
            yield _Duty(owed, min(proven, owed), is_due=work.record <= due_records)

    def _iter_pass_duties(self, passes: Mapping[str, int], accounts: Mapping[LeaseId, str]) -> Iterator[_Duty]:
        num_proofs: Counter[tuple[str | None, _ProofKind]] = Counter()
        for series, kind in self._cursors:
            if series in self._recorded_until:
                lease, _ = series
                num_proofs[accounts.get(lease), kind] += 1
        for account, num_passes in passes.items():
            proven = min(num_proofs[account, "proven"], num_passes)
            owed = max(proven, num_passes - num_proofs[account, "exempt"])
            yield _Duty(owed, proven, is_due=True)

    def _locate(self, update: Signed[UpdateMessage]) -> tuple[_Series, int]:
        message = update.message
        if self._spec.is_swarm:
            return (message.worker, update.digest), 0
        return (message.worker, message.run), message.cursor

    def _count_proofs(self, series: _Series, cursors: range, kind: _ProofKind) -> int:
        return _count_within(self._cursors.get((series, kind), ()), cursors)


def _count_within(sorted_cursors: Sequence[int], cursors: range) -> int:
    return bisect_left(sorted_cursors, cursors.stop) - bisect_left(sorted_cursors, cursors.start)
