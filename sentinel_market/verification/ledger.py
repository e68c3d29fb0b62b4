"""The audits that a job's verifiers owe, and the audits that are proven.

The submitter, the coordinator and `sentinel model verify` all count with an `AuditLedger`. An audit releases the pay
for a single replica's work in a record, or for a swarm's passed sample. Each verifier owes a proof of one of the
updates behind that pay, or of all with `--audit all`, because an admitted verifier is paid even without signing.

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
from sentinel_market.protocol.market import Address, Job, LeaseId, RoundRecord
from sentinel_market.protocol.messages import AuditMessage, Signed, UpdateMessage
from sentinel_market.protocol.rounds import make_run_id, max_stall_seconds
from sentinel_market.protocol.settlement import MAX_RECORDS_BEHIND, Outcome, Sample
from sentinel_market.utils.text import format_count, short_address

_Series = tuple[LeaseId, str]
"""A worker's consecutive updates, named by the run. In a swarm: one update at cursor 0, named by its digest."""
_ProofKind = Literal["proven", "exempt"]


def count_due_records(spec: JobSpec, job: Job) -> int:
    """Return the number of records whose proofs must have arrived. The number is negative in the first rounds.

    A sample belongs to the record that has closed it. A verifier whose signature was not needed may be a little behind,
    so it gets one more round.
    """
    if not spec.round_kind.holds_pay:
        return job.rounds if job.time >= job.ends_at else job.rounds - 1
    if job.time >= max(job.ends_at, job.payroll.settled_at) + max_stall_seconds(spec):
        return job.rounds
    return job.rounds - MAX_RECORDS_BEHIND - 1


@dataclass(frozen=True, kw_only=True)
class Duty:
    """A verifier's audits for one release of pay. `record` counts from 1, and `AuditTally` explains the counts."""

    verifier: str
    record: int
    owed: int
    proven: int


@dataclass(frozen=True, kw_only=True)
class AuditTally:
    """A verifier's audits in one job.

    Attributes:
        proven: The owed audits with a proof. Further audits cannot make up for missing proofs.
        pending: The missing proofs that are not due yet.
        overdue: The missing proofs that call for a warning. An absence that is over does not count.
    """

    verifier: Address
    owed: int
    proven: int
    pending: int
    overdue: int

    def describe(self) -> str:
        """Return the counts as a sentence."""
        owed = format_count(self.owed, "owed audit")
        text = f"Verifier {short_address(self.verifier)} has proven {self.proven} of {owed}"
        if self.overdue:
            text += f", with {self.overdue} overdue"
        return f"{text}."


class _RecordedWork(NamedTuple):
    """The updates of one worker in the record with this number."""

    record: int
    series: _Series
    cursors: range


class AuditLedger:
    """Matches a job's proofs with its records. A proof may arrive before its record, and more than once.

    Args:
        verifiers: The accounts of the job's verifiers.
        threshold: The number of verifiers that must sign a record.
    """

    def __init__(self, job_id: str, spec: JobSpec, verifiers: Sequence[str], threshold: int) -> None:
        self._job_id = job_id
        self._spec = spec
        self._verifiers = verifiers
        self._threshold = threshold
        self._work: list[_RecordedWork] = []
        self._num_records = 0
        self._num_steps = 0  # A single replica's steps. The contract checks the steps, but not a record's cursors.
        self._recorded_until: dict[_Series, int] = {}  # The first cursor that is in no record.
        self._update_steps: dict[_Series, int] = {}  # The steps in one update of each recorded series.
        self._cursors: dict[tuple[str, _Series, _ProofKind], list[int]] = defaultdict(list)  # Each list is sorted.

    def add_record(self, record: RoundRecord | Round) -> None:
        """Add the job's next record, beginning with its acceptance."""
        self._num_records += 1
        run = make_run_id(self._job_id, "", [work.worker for work in record.work])
        for work in record.work:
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
        """Add a checked proof. `update` is the result of `open_proof`, and must be signed by its lease's key."""
        if proof.signature is None and update.message.audit_key:
            return  # Only an update without a key is exempt.
        series, cursor = self._locate(update)
        cursors = self._cursors[proof.verifier, series, "proven" if proof.signature else "exempt"]
        if not _count_within(cursors, range(cursor, cursor + 1)):
            insort(cursors, cursor)

    def is_recorded(self, update: Signed[UpdateMessage]) -> bool:
        """Return whether an update is in one of the records."""
        series, cursor = self._locate(update)
        return cursor < self._recorded_until.get(series, 0)

    def is_proven(self, series: _Series, cursor: int) -> bool:
        """Return whether any verifier has proven an update. Any thread may call this method."""
        proven = (self._cursors.get((verifier, series, "proven"), ()) for verifier in self._verifiers)
        return any(_count_within(cursors, range(cursor, cursor + 1)) for cursors in proven)

    def count_replayed_steps(self) -> int:
        """Return the recorded steps that any verifier has proven. In a pipeline, every stage counts each step."""
        proven: set[tuple[_Series, int]] = set()
        for (_, series, kind), cursors in self._cursors.items():
            if kind == "proven":
                proven.update((series, cursor) for cursor in cursors if cursor < self._recorded_until.get(series, 0))
        return sum(self._update_steps[series] for series, _ in proven)

    def list_duties(self, samples: Sequence[Sample], accounts: Mapping[LeaseId, str]) -> list[Duty]:
        """Return all duties, oldest first.

        Args:
            samples: A swarm's samples. Those whose last record is not in the ledger are left out.
            accounts: The account of each lease that has work in a swarm's records.
        """
        duties = []
        for record, released in self._iter_releases(samples, accounts):
            num_updates = sum(len(work.cursors) for work in released)
            for verifier in self._verifiers:
                proven = self._count_proofs(verifier, released, "proven")
                exempt = self._count_proofs(verifier, released, "exempt")
                if self._spec.audits_every_step:
                    owed = num_updates - exempt
                elif self._spec.round_kind.holds_pay:
                    owed = 0 if exempt and not proven else 1
                else:
                    owed = min(1, num_updates - exempt)
                duties.append(Duty(verifier=verifier, record=record, owed=owed, proven=min(proven, owed)))
        return duties

    def tally(
        self, samples: Sequence[Sample], accounts: Mapping[LeaseId, str], *, due_records: int
    ) -> list[AuditTally]:
        """Return the audits of each verifier.

        Args:
            samples, accounts: As in `list_duties`.
            due_records: The result of `count_due_records`, for the job as it was before the proofs were read.
        """
        duties = self.list_duties(samples, accounts)
        # For each verifier, the number of its missing proofs by record.
        missing: dict[str, Counter[int]] = {verifier: Counter() for verifier in self._verifiers}
        for duty in duties:
            missing[duty.verifier][duty.record] += duty.owed - duty.proven

        tallies = []
        for verifier in self._verifiers:
            own = [duty for duty in duties if duty.verifier == verifier]
            owed = sum(duty.owed for duty in own)
            proven = sum(duty.proven for duty in own)
            pending = sum(count for record, count in missing[verifier].items() if record > due_records)
            missed = owed - proven - pending

            # Any machine can be down for a while. So a missed record is excused on three conditions: the verifier has
            # proven most of its audits, the verifier has proven all audits of a later record, and a threshold of other
            # verifiers lack no proof for the missed record.
            excused = 0
            if proven > missed:
                complete = [duty.record for duty in own if duty.proven and not missing[verifier][duty.record]]
                for record in range(min(max(complete, default=0), due_records + 1)):
                    if sum(not counts[record] for counts in missing.values()) >= self._threshold:
                        excused += missing[verifier][record]

            overdue = missed - excused
            tallies.append(AuditTally(verifier=verifier, owed=owed, proven=proven, pending=pending, overdue=overdue))
        return tallies

    def _locate(self, update: Signed[UpdateMessage]) -> tuple[_Series, int]:
        message = update.message
        if self._spec.is_swarm:
            return (message.worker, update.digest), 0
        return (message.worker, message.run), message.cursor

    def _iter_releases(
        self, samples: Sequence[Sample], accounts: Mapping[LeaseId, str]
    ) -> Iterator[tuple[int, list[_RecordedWork]]]:
        """Yield the record's number and the work for each release of pay that needed an audit."""
        if not self._spec.round_kind.holds_pay:
            for work in self._work:
                yield work.record, [work]
            return
        by_account: dict[str | None, list[_RecordedWork]] = defaultdict(list)
        for work in self._work:
            lease, _ = work.series
            by_account[accounts.get(lease)].append(work)
        for sample in samples:
            if sample.outcome is Outcome.PASSED and sample.last_round <= self._num_records:
                own = by_account[sample.worker]
                start = bisect_left(own, sample.first_round, key=lambda work: work.record)
                stop = bisect_left(own, sample.last_round + 1, key=lambda work: work.record)
                yield sample.last_round, own[start:stop]

    def _count_proofs(self, verifier: str, released: Sequence[_RecordedWork], kind: _ProofKind) -> int:
        count = 0
        for work in released:
            cursors = self._cursors.get((verifier, work.series, kind), ())
            count += _count_within(cursors, work.cursors)
        return count


def _count_within(sorted_cursors: Sequence[int], cursors: range) -> int:
    return bisect_left(sorted_cursors, cursors.stop) - bisect_left(sorted_cursors, cursors.start)
