"""Keep one random update for each sample of a swarm's held pay. `protocol.settlement` says what a sample is.

Each recorded update gets a secret ticket from `draw_ticket`, and a sample keeps the update with the lowest ticket.
So a new update replaces the kept one with the probability (its steps) / (all steps so far), which is reservoir
sampling. A ticket never changes, so neither a restart nor a record that is read twice gives a cheat a second draw.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import dataclass

from sentinel_market.node.session import JobSession, find_samples_file
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.market import Job, Lease, LeaseId, RoundRecord
from sentinel_market.protocol.settlement import Outcome, Payroll, Sample
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.verification.draw import draw_ticket
from verifier.audits.replays import keep_inputs
from verifier.checkpoints.manager import CheckpointManager
from verifier.steps.inbox import find_stored_step


class RecordedUpdate(JsonModel):
    """An update in a swarm's record.

    Attributes:
        round: The number of the record, counted from 1.
        sample: The number of the sample that holds its pay, or 0 if that pay is decided already.
        digest: The digest of the update's message, by which `find_stored_step` finds its inputs.
    """

    round: int
    sample: int
    worker: LeaseId
    account: str
    steps: int
    digest: str


@dataclass(frozen=True)
class RecordedRound:
    """A record with its updates."""

    record: RoundRecord
    updates: Sequence[RecordedUpdate]


class _SamplesFile(JsonModel):
    """The kept updates by sample, after all records up to the one with the digest `record`.

    Attributes:
        first_round: The number of the first record after this file was created.
    """

    secret: str
    first_round: int
    record: str
    kept: dict[int, RecordedUpdate]


class Reservoir:
    """The unsettled samples of one job, with the update that this verifier has drawn for each.

    Attributes:
        pending: The samples whose pay is held, by their numbers, oldest first.
    """

    def __init__(self, session: JobSession, checkpoints: CheckpointManager) -> None:
        self.pending: dict[int, Sample] = {}
        self._session = session
        self._checkpoints = checkpoints
        self._market = session.participant.chain.market
        self._file = find_samples_file(session.participant, session.job_id)
        self._payroll = Payroll()  # The job's payroll when `pending` was read.
        try:
            self._saved = _SamplesFile.from_bytes(self._file.read_bytes())
        except (FileNotFoundError, MalformedError):
            next_round = session.snapshot.job.rounds + 1
            secret = secrets.token_bytes(32).hex()
            self._saved = _SamplesFile(secret=secret, first_round=next_round, record=session.job_id, kept={})

    @property
    def closed(self) -> list[Sample]:
        """The pending samples that can be settled, oldest first."""
        return [sample for sample in self.pending.values() if sample.is_closed]

    def find_update(self, sample: Sample) -> RecordedUpdate | None:
        """Return the update that stands for a sample, or None if this verifier has missed all its updates."""
        update = self._saved.kept.get(sample.number)
        # A reorganization of the chain can give a sample's number to another account.
        return update if update and sample.covers(update.account, update.round) else None

    def list_updates(self) -> list[RecordedUpdate]:
        """Return the updates whose inputs must stay on the disk."""
        return [update for number, update in self._saved.kept.items() if number in self.pending]

    def read_chain(self, snapshot: JobSnapshot) -> list[RecordedRound]:
        """Refresh `pending`, and return the records since the last `add`, oldest first. Raises RecoverableError."""
        job = snapshot.job
        self._read_pending(job)
        if job.newest_record == self._saved.record:
            return []
        records = self._market.list_records(job, after=self._saved.record)
        leases = dict(snapshot.leases)
        rounds = []
        for number, record in enumerate(records, start=job.rounds - len(records) + 1):
            updates = []
            for work in record.work:
                if work.worker not in leases:
                    leases[work.worker] = self._market.get_lease(job.id, work.worker, block=job.block)
                lease = leases[work.worker]
                update = RecordedUpdate(
                    round=number,
                    sample=self._find_sample(lease, number),
                    worker=lease.id,
                    account=lease.worker,
                    steps=work.steps,
                    digest=work.newest_update,
                )
                updates.append(update)
            rounds.append(RecordedRound(record, updates))
        return rounds

    def add(self, rounds: Sequence[RecordedRound], job: Job) -> None:
        """Draw among the updates from `read_chain`. Call this before the files of their rounds are deleted."""
        kept = {}
        for sample in self.pending.values():
            previous = self.find_update(sample)
            if previous is not None:
                kept[sample.number] = previous
        for recorded in rounds:
            for update in recorded.updates:
                if not update.sample or self._is_left_to_peers(update, job):
                    continue
                if update.sample not in kept or self._replaces(update, kept[update.sample]):
                    kept[update.sample] = update

        for number, update in kept.items():
            if update != self._saved.kept.get(number):
                keep_inputs(self._session, update.digest, self._checkpoints)
        saved = self._saved.model_copy(update={"record": job.newest_record, "kept": kept})
        write_atomically(self._file, saved.to_bytes())
        self._saved = saved

    def delete(self) -> None:
        """Delete the file of a settled job, which otherwise keeps the job's folder from being deleted."""
        self._file.unlink(missing_ok=True)

    def _replaces(self, update: RecordedUpdate, kept: RecordedUpdate) -> bool:
        secret = bytes.fromhex(self._saved.secret)
        return draw_ticket(secret, update.digest, update.steps) < draw_ticket(secret, kept.digest, kept.steps)

    def _is_left_to_peers(self, update: RecordedUpdate, job: Job) -> bool:
        """Return whether the other verifiers have recorded an update before this verifier had it.

        Such an update takes no part in this verifier's draw. That is safe, because any majority that settles includes
        a verifier that has signed the record. An update that may have been lost with the disk does take part, and the
        pay stays held if that update is drawn.
        """
        signs_every_record = job.terms.threshold == len(job.terms.verifiers)
        if signs_every_record or update.round < self._saved.first_round:
            return False
        return find_stored_step(self._session, update.digest) is None

    def _read_pending(self, job: Job) -> None:
        if job.payroll == self._payroll:
            return
        first = min(self.pending, default=self._payroll.num_samples + 1)
        pending = self._list_pending(job, first)
        if sum(sample.steps for sample in pending) != job.payroll.steps.held:
            pending = self._list_pending(job, 1)  # A reorganization has undone a settlement.
        self.pending = {sample.number: sample for sample in pending}
        self._payroll = job.payroll

    def _list_pending(self, job: Job, first: int) -> list[Sample]:
        return [sample for sample in self._market.list_samples(job, first) if sample.outcome is Outcome.PENDING]

    def _find_sample(self, lease: Lease, round_number: int) -> int:
        for sample in self.pending.values():
            if sample.covers(lease.worker, round_number):
                return sample.number
        return 0
