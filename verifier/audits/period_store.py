"""Keep a swarm's pay periods on the disk, in step with the chain. `verification.periods` has their rules.

A period is *open* while it takes new steps. It is *closed* before its replay, and gets the number of its settlement.
The period is deleted once the chain has that number. Outcomes are not stored, so a restart repeats the replays of the
closed periods. The secret and the kept updates stay the same, so no restart gives a cheat a second draw.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

from sentinel_market.node.session import JobSession, find_periods_file
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.market import Job, LeaseId, RoundRecord
from sentinel_market.protocol.messages import Finding, RoundMessage
from sentinel_market.protocol.settlement import Outcome, Settlement
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.verification.periods import PayPeriod, RecordedUpdate, add_update
from verifier.audits.replays import keep_inputs
from verifier.checkpoints.manager import CheckpointManager
from verifier.steps.inbox import find_stored_step

log = logging.getLogger(__name__)


class _PeriodsFile(JsonModel):
    """The periods after the job's first `rounds` records.

    Attributes:
        last_number: The highest number that a closed period has got.
        open: The open periods, by account.
        closed: The closed periods, by the number of their settlement.
        findings: The failed replays whose workers no record has dropped yet.
    """

    secret: str
    rounds: int
    last_number: int
    open: dict[str, PayPeriod] = {}  # noqa: RUF012 (pydantic copies a default)
    closed: dict[int, PayPeriod] = {}  # noqa: RUF012
    findings: tuple[Finding, ...] = ()


class RecordedRound(JsonModel):
    """The updates of a record that this verifier has on its disk. `left_out` has the most harmful update first."""

    record: RoundRecord
    updates: tuple[RecordedUpdate, ...]
    left_out: tuple[RecordedUpdate, ...]


class PeriodStore:
    """The pay periods of one job. Each change is on the disk before its method returns.

    Steps that were recorded before the file was made, or whose update is not on the disk, have missed the draw. They
    are in no period, so the verifier never releases their pay.
    """

    def __init__(self, session: JobSession, checkpoints: CheckpointManager) -> None:
        self._session = session
        self._checkpoints = checkpoints
        self._market = session.participant.chain.market
        self._file = find_periods_file(session.participant, session.job_id)
        self._outcomes: dict[int, Outcome] = {}  # The results of the closed periods' replays, by number.
        self._checked_block = -1  # The closed periods were last compared with the chain at this block.
        try:
            self._saved = _PeriodsFile.from_bytes(self._file.read_bytes())
        except (FileNotFoundError, MalformedError):
            self.delete()  # Then `read_rounds` saves the new file before the next record.
            job = session.snapshot.job
            if job.terms.round_kind.has_pay_periods and job.payroll.steps.held:
                log.warning("Job %d: its pay periods are lost, so only the owner can decide the held pay.", job.number)
            secret = secrets.token_bytes(32).hex()
            self._saved = _PeriodsFile(secret=secret, rounds=job.rounds, last_number=job.payroll.highest_settlement)

    @property
    def open(self) -> Mapping[str, PayPeriod]:
        """The open periods, by account."""
        return self._saved.open

    @property
    def undecided(self) -> dict[int, PayPeriod]:
        """The closed periods whose replays have not ended, by number."""
        return {number: period for number, period in self._saved.closed.items() if number not in self._outcomes}

    @property
    def findings(self) -> dict[LeaseId, Finding]:
        """The workers that have failed a replay, and that the next record drops."""
        return {finding.accused: finding for finding in self._saved.findings}

    def list_kept_updates(self) -> list[RecordedUpdate]:
        """Return the updates whose inputs must stay on the disk."""
        return [period.kept for period in (*self._saved.open.values(), *self._saved.closed.values())]

    def list_settlements(self) -> list[Settlement]:
        """Return the settlements of the decided periods, which the chain lacked when it was last read.

        Passes come last, so that no transaction makes the job's verdict final before a failure is on the chain.
        """
        settlements = []
        for number, outcome in self._outcomes.items():
            period = self._saved.closed[number]
            settlement = Settlement(
                number=number,
                worker=period.account,
                steps=period.steps,
                outcome=outcome,
                first_merged_round=period.first_merged_round,
            )
            settlements.append(settlement)
        return sorted(settlements, key=lambda settlement: settlement.outcome is Outcome.PASSED)

    def delete(self) -> None:
        """Delete the file. While it exists, an ended job's folder is kept."""
        self._file.unlink(missing_ok=True)

    # Follow the chain.

    def read_rounds(self, snapshot: JobSnapshot) -> list[RecordedRound]:
        """Return the records since the last `add_rounds`, oldest first. Raises RecoverableError."""
        job = snapshot.job
        if not self._file.exists() and not job.is_settled:  # The secret must be on the disk before any record has work.
            self._save()
        # Records are counted, so that none is drawn twice if the chain's node falls behind the file.
        num_new = max(0, job.rounds - self._saved.rounds)
        records = list(islice(self._market.iter_records(job), num_new))[::-1]
        numbered = enumerate(records, start=self._saved.rounds + 1)
        return [self._read_round(snapshot, record, number) for number, record in numbered]

    def add_rounds(self, rounds: Sequence[RecordedRound], job: Job) -> None:
        """Draw among the updates from `read_rounds`. Call this before the files of their rounds are deleted."""
        secret = bytes.fromhex(self._saved.secret)
        periods = self._saved.open
        dropped: set[LeaseId] = set()
        for recorded in rounds:
            record = recorded.record.digest()
            dropped.update(recorded.record.dropped)
            for update in recorded.updates:
                periods = add_update(periods, update, secret=secret, record=record, time=job.time)

        newly_kept = {period.kept for period in periods.values()}.difference(self.list_kept_updates())
        for update in newly_kept:
            keep_inputs(self._session, update.digest, self._checkpoints)
        findings = tuple(finding for finding in self._saved.findings if finding.accused not in dropped)
        self._save(rounds=job.rounds, open=periods, findings=findings)

    def forget_settled(self, job: Job) -> None:
        """Delete the closed periods whose settlements are on the chain. Raises RecoverableError.

        The periods of a slashed account stay. No pay depends on their replays, but the job's verdict does.
        """
        if job.block == self._checked_block:
            return
        closed = {}
        for number, period in self._saved.closed.items():
            if not self._market.has_settlement(job.id, number, block=job.block):
                closed[number] = period
        if closed != self._saved.closed:
            self._save(closed=closed)
        self._outcomes = {number: outcome for number, outcome in self._outcomes.items() if number in closed}
        self._checked_block = job.block

    def _read_round(self, snapshot: JobSnapshot, record: RoundRecord, number: int) -> RecordedRound:
        job = snapshot.job
        left_out = self._find_left_out(record)
        updates = {}
        for start in range(0, len(record.work), job.terms.stages):
            stages = record.work[start : start + job.terms.stages]
            step = find_stored_step(self._session, stages[0].newest_update)
            if step is None:
                log.warning("Job %d: an update of record %d is lost, so its pay stays held.", job.number, number)
                continue
            workers = tuple(work.worker for work in stages)
            leases = [
                snapshot.leases.get(worker) or self._market.get_lease(job.id, worker, block=job.block)
                for worker in workers
            ]
            updates[step.plan.replica] = RecordedUpdate(
                round=number,
                replica=step.plan.replica,
                digest=stages[0].newest_update,
                steps=stages[0].steps,
                workers=workers,
                accounts=tuple(lease.worker for lease in leases),
                is_merged=step.plan.replica not in left_out,
            )
        harmful = tuple(updates[replica] for replica in left_out if replica in updates)
        return RecordedRound(record=record, updates=tuple(updates.values()), left_out=harmful)

    def _find_left_out(self, record: RoundRecord) -> Sequence[int]:
        """Return the replicas that a record's merge has left out. If the feed is lost, all count as merged."""
        for signed in self._session.feed.messages(RoundMessage):
            if signed.signer == self._session.participant.key.address and signed.message.record == record:
                return signed.message.left_out
        return ()

    # Close and decide.

    def close(self, update: RecordedUpdate) -> None:
        """Close all periods that keep an update. Call this before its replay, so that later steps start new periods."""
        closing = [period for period in self._saved.open.values() if period.kept == update]
        if closing:
            self._save_closed(closing, self._saved.closed)

    def decide(self, update: RecordedUpdate, outcome: Outcome) -> None:
        """Give the result of a replay to the undecided periods that keep its update."""
        for number, period in self.undecided.items():
            if period.kept == update:
                self._outcomes[number] = outcome

    def fail(self, account: str, update: RecordedUpdate, job: Job, finding: Finding | None) -> None:
        """Fail all held steps of the account that a replay blames, also those of other periods or of none.

        Args:
            job: The job whose records and settlements this store has last taken in.
            finding: The reason to drop the worker, or None if it is dropped already.

        Raises:
            RecoverableError: The chain does not answer.
        """
        if finding is not None:
            self._save(findings=tuple((self.findings | {finding.accused: finding}).values()))
        held = self._market.get_position(job.id, account, block=job.block).steps.held
        # A pass that has not reached the chain is withdrawn. The other outcomes release nothing, and so they stand.
        standing = {item.number: item for item in self.list_settlements() if item.outcome is not Outcome.PASSED}
        decided = sum(item.steps for item in standing.values() if item.worker == account)
        own = {number: period for number, period in self._saved.closed.items() if period.account == account}
        replaced = {number: period for number, period in own.items() if number not in standing}
        periods = [period for period in (*replaced.values(), *self.open.values()) if period.account == account]
        merged_rounds = [update.merged_round, *(period.first_merged_round for period in periods)]
        failed = PayPeriod(
            account=account,
            steps=max(0, held - decided),
            kept=update,
            opened_at=job.time,
            first_merged_round=min(filter(None, merged_rounds), default=0),
        )
        others = {number: period for number, period in self._saved.closed.items() if number not in replaced}
        self._save_closed([failed], others)
        self._outcomes = {number: outcome for number, outcome in self._outcomes.items() if number in others}
        self._outcomes[self._saved.last_number] = Outcome.FAILED

    def mark_damaged(self, update: RecordedUpdate, job: Job) -> None:
        """Add a settlement without steps, which tells the chain that true steps no longer train the model."""
        number = self._saved.last_number + 1
        period = PayPeriod(account=update.accounts[0], steps=0, kept=update, opened_at=job.time, first_merged_round=0)
        self._save(last_number=number, closed=self._saved.closed | {number: period})
        self._outcomes[number] = Outcome.DAMAGED

    def _save_closed(self, closing: Iterable[PayPeriod], others: Mapping[int, PayPeriod]) -> None:
        """Give these periods the next numbers, in place of their accounts' open periods."""
        numbered = dict(enumerate(closing, start=self._saved.last_number + 1))
        accounts = {period.account for period in numbered.values()}
        periods = {account: period for account, period in self.open.items() if account not in accounts}
        self._save(last_number=max(numbered), open=periods, closed={**others, **numbered})

    def _save(self, **changes: object) -> None:
        saved = self._saved.model_copy(update=changes)
        write_atomically(self._file, saved.to_bytes())
        self._saved = saved
