"""A job's history, from the chain and its feed. `JobHandle` reads progress and results from it.

Any party of a job can spam its feed, so a message is kept only if the right key signed it, it is consistent with the
records on chain, and it is the first of its kind. That bounds the history's size. The *open round* is the round that
has no record yet.
"""

import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from sentinel_market.engine.config.metrics import StepMetrics, ValidationPoint
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.transport.client import CoordinatorClient, FeedPage
from sentinel_market.node.job.snapshot import read_signing_keys
from sentinel_market.protocol.causes import DIVERGED_MODEL, Cause
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import NO_CHECKPOINT, Job, Lease, LeaseId, RoundRecord, Slash
from sentinel_market.protocol.messages import (
    AuditMessage,
    Finding,
    Message,
    Reason,
    ReportMessage,
    RoundMessage,
    RulingMessage,
    Signed,
    UpdateMessage,
    ValidationLossMessage,
    collect_drops,
)
from sentinel_market.protocol.rounds import ReplicaPlan, RoundPlan, plan_round
from sentinel_market.protocol.settlement import Payroll, Position
from sentinel_market.protocol.verdict import Verdict
from sentinel_market.submitter.following.ancestors import list_tainted_predecessors
from sentinel_market.submitter.following.books import Books, read_books
from sentinel_market.submitter.following.records import RecordedRound, read_recorded_metrics
from sentinel_market.utils.errors import ChainUnavailableError, CoordinatorUnavailableError, MalformedError
from sentinel_market.verification.cases import Case, collect_cases
from sentinel_market.verification.ledger import AuditLedger, AuditTally, count_due_records
from sentinel_market.verification.proofs import open_proof
from sentinel_market.verification.report import JobReport, compile_report
from sentinel_market.verification.unaudited import UnauditedSteps

_MAX_READING_SECONDS: Final = 600
_MAX_READS: Final = 3
# A verifier that restarts may decide a round anew, so several messages can wait for a record.
_MAX_WAITING_MESSAGES: Final = 16
_VERIFIER_MESSAGES: Final = (RoundMessage, ValidationLossMessage, ReportMessage)


@dataclass(frozen=True, kw_only=True)
class RoundNotes:
    """What the verifier says about a record that is on the chain.

    Attributes:
        drops: The reason for each dropped worker.
        failure: The reason why the job cannot go on, or None.
        left_out, struck: The replicas that the merge has left out, as in `RoundMessage`.
    """

    drops: dict[LeaseId, Reason]
    failure: Reason | None
    left_out: Sequence[int]
    struck: Sequence[int]


class _RecordedRun(NamedTuple):
    """The plan of a replica whose update is recorded, and the number of rounds before that update."""

    replica: ReplicaPlan
    rounds_before: int


class JobHistory:
    """The history of one job. Call `refresh` before reading it. One thread at a time may use it.

    If the coordinator has lost messages, no error is raised. Some losses are unknown, and steps count as not audited.

    Args:
        spec: The job file, if the caller has it. Otherwise it is read from the coordinator.

    Attributes:
        job: The job as the chain last showed it.
        rounds: The rounds that have a record, oldest first.
        positions: The pay of each account, as of the last change of the job's payroll.
        passes: The `Position.passes` of each account before the feed was last read. Their proofs are due.
        leases: Every lease so far, with the worker's account and signing key.
        classes: The job's compute classes that each lease states in its updates.
        notes: The verifier's notes on the records, by the record's number.
        cases: The reports against the job's workers, with their rulings and slashes.
    """

    def __init__(
        self, chain: ChainClient, coordinator: CoordinatorClient, job_id: str, spec: JobSpec | None = None
    ) -> None:
        self.chain = chain
        self.coordinator = coordinator
        self.job = chain.market.get_job(job_id)
        self._spec = spec
        self._job_before_feed = self.job  # The job's state before the feed was last read to its end.
        self._reset()

    def _reset(self) -> None:
        """Start with nothing read from the chain or the feed."""
        self.rounds: list[RecordedRound] = []
        self.positions: list[Position] = []
        self.passes: dict[str, int] = {}
        self._payroll = Payroll()  # The payroll when the positions were read.
        self._tainted_predecessors: list[Job] | None = None
        self.leases: dict[LeaseId, Lease] = {}
        self.classes: dict[LeaseId, set[ComputeClass]] = defaultdict(set)
        self.cases: list[Case] = []
        self._slashes: list[Slash] = []
        self._reports: dict[LeaseId, Signed[Message]] = {}  # by the accused
        self._case_ids: set[str] = set()
        self._rulings: dict[tuple[str, str], Signed[Message]] = {}  # by (case, judge)
        # The verifier signs with its cold key, or with a hot key that acts for it. Replaced hot keys stay here.
        self._verifier_keys = {self.job.terms.verifier}
        self._feed_id = ""
        self._feed_position = 0
        self._round_of_parent: dict[str, RecordedRound] = {}
        self._checkpoints: set[tuple[int, str]] = set()  # (steps, digest) of each recorded checkpoint
        self._runs: dict[str, _RecordedRun] = {}
        self._open_plan: RoundPlan | None = None
        self._stated: dict[str, dict[int, StepMetrics]] = {}  # by run, and by stage
        # A cache with the metrics of each round. A late update invalidates its round, and all later ones.
        self._round_metrics: list[dict[int, StepMetrics]] = []
        self._validation: dict[int, ValidationPoint] = {}  # by steps
        self._findings: dict[LeaseId, Finding] = {}  # by the accused
        vars(self).pop("ledger", None)  # It is made at its first use, because it needs the job file.
        self._proofs: dict[object, tuple[AuditMessage, Signed[UpdateMessage]]] = {}
        self.notes: dict[int, RoundNotes] = {}
        self._waiting_messages: deque[RoundMessage] = deque(maxlen=_MAX_WAITING_MESSAGES)

    def refresh(self) -> None:
        """Read the new records and messages. The chain is read even if the coordinator is away.

        Raises:
            ChainUnavailableError, CoordinatorUnavailableError: Nothing is lost, and a later call goes on from there.
        """
        # Messages can arrive between the last page and the record or settlement that they belong to.
        for _ in range(_MAX_READS):
            self._read_feed()
            before = self._job_before_feed
            has_just_ended = self.job.rounds > before.rounds and self.job.has_ended
            has_new_passes = self.passes != _count_passes(self.positions)
            if not has_just_ended and not has_new_passes:
                break
        if self._tainted_predecessors is None and self.rounds:
            self._tainted_predecessors = list_tainted_predecessors(self.chain, self.coordinator, self.job, self.spec)

    def _read_feed(self) -> None:
        job_before_feed = self.job
        passes_before_feed = _count_passes(self.positions)
        try:
            for page in read_pages(self.coordinator, self.job, self._feed_id, position=self._feed_position):
                # The chain is read after the page, so it knows every lease and record that the page refers to.
                self._read_chain()
                self._read_page(page)
                self._feed_id = page.feed_id
                self._feed_position = page.position
        except CoordinatorUnavailableError:
            self._read_chain()
            raise
        self._job_before_feed = job_before_feed
        self.passes = passes_before_feed

    @property
    def spec(self) -> JobSpec:
        """The job file. Raises CoordinatorUnavailableError while the coordinator does not have it."""
        self._spec = self._spec or self.coordinator.get_job_file(self.job)
        if self._spec is None:
            raise CoordinatorUnavailableError(
                f"the coordinator does not have the job file of job {self.job.number}; try again when it is uploaded"
            )
        return self._spec

    @property
    def records(self) -> list[RoundRecord]:
        """The records, oldest first. Record number K has the index K - 1."""
        return [round_.record for round_ in self.rounds]

    @property
    def metrics(self) -> dict[int, StepMetrics]:
        """Each round's mean of the loss and the other metrics that its workers state, at its last step's position."""
        return self.metrics_until(len(self.rounds))

    @property
    def validation(self) -> list[ValidationPoint]:
        """The evaluations of recorded checkpoints, oldest first."""
        return [self._validation[steps] for steps in sorted(self._validation)]

    @property
    def findings(self) -> list[Finding]:
        """The first finding against each lease, oldest first."""
        return list(self._findings.values())

    @property
    def slashes(self) -> dict[LeaseId, Slash]:
        """The slash of each lease that has one."""
        return {slash.report.accused: slash for slash in self._slashes}

    @property
    def checkpoint_records(self) -> list[int]:
        """The numbers of the records that name a checkpoint. The acceptance has none."""
        return [round_.number for round_ in self.rounds if round_.record.checkpoint != NO_CHECKPOINT]

    @property
    def burnt_deposits(self) -> dict[LeaseId, int]:
        """The deposit of each lease whose drop has burnt it, in base units."""
        return {lease.id: self.job.terms.deposit for lease in self.leases.values() if lease.burnt}

    @cached_property
    def ledger(self) -> AuditLedger:
        """The audits that the records call for, and the proofs so far."""
        return AuditLedger(self.spec)

    @property
    def due_records(self) -> int:
        """The number of records whose proofs were due before the feed was last read."""
        return count_due_records(self._job_before_feed)

    @property
    def accounts(self) -> dict[LeaseId, str]:
        """The account of each lease."""
        return {lease.id: lease.worker for lease in self.leases.values()}

    @property
    def books(self) -> Books:
        """Where the job's budget is."""
        return read_books(self.job, self.chain.deployment.coordinator_fee_bps)

    @property
    def tainted_predecessors(self) -> list[Job]:
        """The earlier jobs of its pool whose false updates are in this job's model."""
        return self._tainted_predecessors or []

    @property
    def verdict(self) -> Verdict:
        """Whether the job is a success. The false updates of `tainted_predecessors` count too."""
        return JobReport.from_chain(self.job, self.spec, self.tainted_predecessors).verdict

    @property
    def report(self) -> JobReport:
        """The job's outcome, with the doubts about its newest checkpoint."""
        return self.report_until(len(self.rounds))

    @property
    def recorded_steps(self) -> list[int]:
        """The job's steps after each record."""
        return [round_.record.total_steps for round_ in self.rounds]

    @property
    def audits(self) -> AuditTally:
        """The verifier's owed and proven audits."""
        return self.ledger.tally(self.passes, self.accounts, due_records=self.due_records)

    @property
    def proofs(self) -> list[tuple[AuditMessage, Signed[UpdateMessage]]]:
        """The valid proofs of recorded updates, each with its update."""
        return [(proof, update) for proof, update in self._proofs.values() if self.ledger.is_recorded(update)]

    @property
    def unaudited(self) -> list[UnauditedSteps]:
        """For each worker that failed an audit, its recorded steps without the proof of an audit."""
        return list(self.report.unaudited)

    @property
    def is_training(self) -> bool:
        """Whether the job goes on and some replica has a worker for each stage in the open round."""
        return self._open_plan is not None and bool(self._open_plan.replicas) and not self.job.has_ended

    @property
    def diverged(self) -> bool:
        """Whether the verifier ended the job because of NaN or Inf, or an evaluation has found them."""
        if any(point.error == DIVERGED_MODEL for point in self.validation):
            return True
        return self._failure is not None and self._failure.cause is Cause.DIVERGED

    @property
    def failure(self) -> str:
        """The verifier's reason for ending the job early, or as damaged, as a sentence, or ""."""
        return self._failure.describe() if self._failure else ""

    @property
    def _failure(self) -> Reason | None:
        notes = self.notes.get(len(self.rounds))
        if notes is None or notes.failure is None or not self.rounds[-1].record.last:
            return None
        is_early = self.rounds[-1].record.total_steps < self.job.terms.steps
        return notes.failure if is_early or notes.failure.cause is Cause.DAMAGED else None

    def report_until(self, record: int) -> JobReport:
        """Return the job's outcome, with the doubts about the checkpoint of the record with this number."""
        convicted = [lease for lease in self.leases.values() if lease.id in self._findings or lease.slashed]
        return compile_report(
            self.job,
            self.spec,
            record=record,
            tainted_predecessors=self.tainted_predecessors,
            recorded_steps=self.recorded_steps,
            points=self.validation,
            ledger=self.ledger,
            convicted={lease.id: lease.worker for lease in convicted},
        )

    def list_left_out(self, round_: RecordedRound) -> Sequence[int]:
        """Return the replicas that a round's merge has left out, as far as the feed still says."""
        return self.notes[round_.number].left_out if round_.number in self.notes else ()

    def metrics_until(self, record: int) -> dict[int, StepMetrics]:
        """Return the `metrics` of the first `record` records."""
        for round_ in self.rounds[len(self._round_metrics) :]:
            self._round_metrics.append(read_recorded_metrics(round_, self._stated))
        metrics: dict[int, StepMetrics] = {}
        for round_metrics in self._round_metrics[:record]:
            metrics |= round_metrics
        return metrics

    def find_best_round(self) -> RecordedRound | None:
        """Return the round of the trusted checkpoint with the best validation result, or else the untrained round."""
        best_steps = self.report.best_steps or 0
        rounds = (self.rounds[number - 1] for number in self.checkpoint_records)
        return next((round_ for round_ in rounds if round_.record.total_steps == best_steps), None)

    def describe_missing_checkpoint(self) -> str:
        """Return the error message for a job that has no trained checkpoint."""
        number = self.job.number
        if self.job.is_over:
            return f"job {number} has ended without a checkpoint; `sentinel job list` shows the other jobs"
        return f"job {number} has no checkpoint yet; wait with `sentinel job watch {number}`"

    def drop_reason(self, worker: LeaseId) -> str | None:
        """Return the reason for dropping a lease: "" if no message has it, and None if the lease was not dropped."""
        for round_ in self.rounds:
            if worker in round_.record.dropped:
                drops = self.notes[round_.number].drops if round_.number in self.notes else {}
                return drops[worker].describe() if worker in drops else ""
        return None

    def _read_chain(self) -> None:
        job = self.chain.market.get_job(self.job.id)
        if job.rounds < len(self.rounds):
            self._handle_reorg()
        self.job = job
        self._read_leases()
        self._read_records()
        self._read_positions()
        self._read_slashes()

    def _handle_reorg(self) -> None:
        """Forget everything, because the chain has reorganized and lost a record."""
        self._reset()
        raise ChainUnavailableError(f"the chain has lost a record of job {self.job.number}, so it is read again")

    def _read_leases(self) -> None:
        """Read the leases of each slot. An earlier lease is read again while it may end or be slashed."""
        accused = {*self._findings, *self._reports}
        for slot in self.job.slots:
            if slot.newest is None:
                continue
            for number in range(1, slot.newest.id.lease):
                worker = LeaseId(slot.newest.id.slot, number)
                known = self.leases.get(worker)
                has_ended = known is not None and known.ends_at <= self.job.time
                may_be_slashed = known is not None and worker in accused and not known.slashed
                if not has_ended or may_be_slashed:
                    self._read_lease(worker)
            self.leases[slot.newest.id] = slot.newest

    def _read_lease(self, worker: LeaseId) -> None:
        self.leases[worker] = self.chain.market.get_lease(self.job.id, worker)

    def _read_records(self) -> None:
        """Read the new records, and forget the metrics of steps that can no longer be recorded."""
        parent = self._open_plan.parent if self._open_plan else self.job.id
        if parent == self.job.newest_record:
            return
        for record in self.chain.market.list_records(self.job, after=parent):
            plan = self._open_plan or plan_round(self.job.id, self.spec, None, self.job.id)
            if record.parent != plan.parent:
                self._handle_reorg()
            for worker in record.dropped:  # A record can also name a lease that has left.
                self._read_lease(worker)
            self._open_plan = plan_round(self.job.id, self.spec, record, record.digest())
            self.ledger.add_record(record)
            self._add_round(RecordedRound(len(self.rounds) + 1, plan, record))
        self._stated = {run: stages for run, stages in self._stated.items() if self._find_replica(run)}

    def _add_round(self, round_: RecordedRound) -> None:
        """Add a round that has its record, and read the messages that arrived before that record."""
        self.rounds.append(round_)
        self._round_of_parent[round_.record.parent] = round_
        if round_.record.checkpoint != NO_CHECKPOINT:
            self._checkpoints.add((round_.record.total_steps, round_.record.checkpoint))
        for replica in round_.paid_replicas:
            self._runs[replica.run] = _RecordedRun(replica, round_.number - 1)
        waiting = list(self._waiting_messages)
        self._waiting_messages.clear()
        for message in waiting:
            self._add_round_message(message)

    def _read_positions(self) -> None:
        if self.job.payroll != self._payroll:
            self.positions = self.chain.market.list_job_positions(self.job)
            self._payroll = self.job.payroll

    def _read_slashes(self) -> None:
        num_slashed = sum(lease.slashed for lease in self.leases.values())
        if num_slashed != len(self._slashes):
            self._slashes = self.chain.court.list_slashes(self.job)
            self._collect_cases()

    def _collect_cases(self) -> None:
        messages = [*self._reports.values(), *self._rulings.values()]
        self.cases = collect_cases(messages, self._slashes, self.chain.domain)

    def _read_page(self, page: FeedPage) -> None:
        """Keep the valid messages of one page of the feed."""
        messages = [signed for signed in page.messages if signed.message.job == self.job.id]
        signers = {signed.signer for signed in messages if isinstance(signed.message, _VERIFIER_MESSAGES)}
        # An unknown signer may be the verifier's new hot key, so the keys are read from the chain again.
        if not signers <= self._verifier_keys:
            self._verifier_keys |= read_signing_keys(self.chain, self.job.terms.verifier)
        for signed in messages:
            if isinstance(signed.message, UpdateMessage):
                self._add_update(signed.signer, signed.message)
            elif isinstance(signed.message, AuditMessage):
                self._add_proof(signed.message)
            elif signed.signer in self._verifier_keys:
                self._add_verifier_message(signed)
        if any(isinstance(signed.message, ReportMessage | RulingMessage) for signed in messages):
            self._add_rulings(messages)
            self._collect_cases()

    def _add_rulings(self, messages: Collection[Signed[Message]]) -> None:
        """Keep the first ruling of each admitted verifier on each known report."""
        admitted = self.chain.registry.list_verifiers()
        keys: dict[str, set[str]] = {}
        for signed in messages:
            ruling = signed.message
            if not isinstance(ruling, RulingMessage) or ruling.case not in self._case_ids:
                continue
            if ruling.verifier in admitted and ruling.verifier not in keys:
                keys[ruling.verifier] = read_signing_keys(self.chain, ruling.verifier)
            if signed.signer in keys.get(ruling.verifier, ()):
                self._rulings.setdefault((ruling.case, ruling.verifier), signed)

    def _add_update(self, signer: str, update: UpdateMessage) -> None:
        """Keep an update's metrics if a worker of that step has signed it. Each worker's first version counts."""
        if self._is_from_member(signer, update):
            self.classes[update.worker].update(
                item for item in self.spec.classes if item.id == update.claim.compute_class
            )
            stage = update.worker.slot % self.job.terms.stages
            self._stated.setdefault(update.run, {}).setdefault(stage, update.read_metrics())
            if update.run in self._runs:
                del self._round_metrics[self._runs[update.run].rounds_before :]

    def _add_proof(self, proof: AuditMessage) -> None:
        """Keep a valid proof. Its sender is not checked, so that it still counts after a change of hot keys."""
        try:
            signed = open_proof(proof)
        except MalformedError:
            return
        update = signed.message
        key = (update.worker, update.run, proof.signature is None)
        is_expected = proof.verifier == self.job.terms.verifier and self._is_from_member(signed.signer, update)
        # A worker can sign several versions of an update. Only one is kept, and the recorded one wins.
        if is_expected and (key not in self._proofs or self.ledger.is_recorded(signed)):
            self._proofs[key] = proof, signed
            self.ledger.add_proof(proof, signed)

    def _is_from_member(self, signer: str, update: UpdateMessage) -> bool:
        """Return whether an update fits the plan of its replica, and a worker of that replica has signed it."""
        lease = self.leases.get(update.worker)
        replica = self._find_replica(update.run)
        if lease is None or replica is None:
            return False
        return lease.key == signer and lease.id in replica.members and update.cursor == replica.cursor

    def _find_replica(self, run: str) -> ReplicaPlan | None:
        """Return the plan of a run, or None if the run is neither recorded nor in the open round."""
        if run in self._runs:
            return self._runs[run].replica
        open_replicas = self._open_plan.replicas if self._open_plan else ()
        return next((replica for replica in open_replicas if replica.run == run), None)

    def _add_verifier_message(self, signed: Signed[Message]) -> None:
        message = signed.message
        if isinstance(message, RoundMessage):
            self._add_round_message(message)
        elif isinstance(message, ValidationLossMessage) and (message.steps, message.checkpoint) in self._checkpoints:
            self._validation.setdefault(message.steps, message.to_point())
        elif isinstance(message, ReportMessage):
            report = message.report
            is_valid = report.reporter == self.job.terms.verifier and report.accused in self.leases
            if is_valid and report.accused not in self._reports:
                self._reports[report.accused] = signed
                self._case_ids.add(self.chain.domain.report_digest(report))
                self._add_findings(message.findings)

    def _add_round_message(self, message: RoundMessage) -> None:
        """Keep the notes of a message whose record is on the chain. If its round has no record yet, it waits."""
        round_ = self._round_of_parent.get(message.record.parent)
        if round_ is None:
            self._waiting_messages.append(message)
        elif round_.record == message.record and round_.number not in self.notes:
            self.notes[round_.number] = RoundNotes(
                drops=collect_drops([message]),
                failure=message.failure,
                left_out=message.left_out,
                struck=message.struck,
            )
            self.ledger.add_round_message(round_.number, message)
            self._add_findings(message.findings)

    def _add_findings(self, findings: Sequence[Finding]) -> None:
        for finding in findings:
            if finding.accused in self.leases:
                self._findings.setdefault(finding.accused, finding)


def _count_passes(positions: Sequence[Position]) -> dict[str, int]:
    return {position.worker: position.passes for position in positions if position.passes}


def read_pages(
    coordinator: CoordinatorClient, job: Job, feed_id: str = "", *, position: int = 0, topic: str | None = None
) -> Iterator[FeedPage]:
    """Read a feed from a position to its end. If the coordinator has replaced the feed, start again from 0."""
    deadline = time.monotonic() + _MAX_READING_SECONDS
    while time.monotonic() < deadline:
        page = coordinator.read_feed(job.id, after=position, topic=topic)
        if page.feed_id != feed_id and position > 0:
            position = 0
            continue
        yield page
        if not page.more or page.position <= position:
            return
        feed_id = page.feed_id
        position = page.position
    raise CoordinatorUnavailableError(f"the feed of job {job.number} does not end; try again later")
