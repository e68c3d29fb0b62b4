"""Follow one replica through a round. Start at `ReplicaTracker.check_work`.

A replica of several stages first takes its steps, which `verifier.rounds.pipeline` watches. Each stage then delivers
one update for the steps that count. A stage without an update does not hold up the others, which are merged and paid.
A replica of one stage has no step to agree on, so its update states its own number of steps.
"""

import enum
from collections.abc import Sequence
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Final

from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.steps.inputs import list_shards, read_replica_row, train_batch
from sentinel_market.engine.steps.merge import Contribution
from sentinel_market.engine.steps.payloads import decode_gradient, decode_update, max_update_bytes
from sentinel_market.engine.steps.round import Update, compute_pipeline_updates
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.job.session import JobSession
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import NO_UPDATE, LeaseId
from sentinel_market.protocol.messages import DivergedMessage, Message, Reason, Signed, UpdateMessage, to_micronats
from sentinel_market.protocol.rounds import ReplicaPlan, ReplicaResult
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.periods import RecordedUpdate
from sentinel_market.verification.rules import BrokenRuleError, find_broken_rule, require_signed_claim
from verifier.audits.replica import SignedReplica
from verifier.audits.spool import StoredReplica, fetch_spooled, store_replica
from verifier.court.faults import StageFault, Suspicion
from verifier.rounds.pipeline import PipelineWatch, RoundStart
from verifier.rounds.state import VerifierState

SECOND_COPY: Final = "its key has signed two versions of one step, so a second copy of the key is running"


class Status(enum.Enum):
    """The result of checking a replica's work.

    REFUSED blames a worker, and FAILED blames the job. ABANDONED means that the replica has nothing to record.
    """

    INCOMPLETE = enum.auto()
    ACCEPTED = enum.auto()
    REFUSED = enum.auto()
    FAILED = enum.auto()
    ABANDONED = enum.auto()


@dataclass(frozen=True)
class _Delivery:
    """A stage's well-formed update. The pseudo-gradient stays on the disk."""

    signed: Signed[UpdateMessage]
    contribution: Contribution
    step_losses: Tensor | None
    broken_rule: str | None


class ReplicaTracker:
    """What a replica has done in a round. `verifier.rounds.drops` decides from these facts who is dropped.

    Attributes:
        spec: The job's settings for the compute class of the replica's workers. See `JobSpec.by_class`.
        plan: The replica's run, its first cursor, and the most steps that this round pays.
        replica: The index of the replica.
        members: The worker of each pipeline stage.
        leases: The lease of each of those workers when the round began.
        watch: The local steps of a pipeline, or None with one stage.
        steps: The number of accepted steps.
        recorded: The accepted update, or None.
        contributions: For each stage, the update as an input of the merge, or None if the stage has delivered none.
        is_flagged: Whether the EMA check has flagged a whole update.
        is_finished: Whether the verifier has stopped taking the replica's updates.
        refusals: The stages with a malformed update.
        fault: The refused step, or None.
        failure: The reason to end the job, if the replica's steps fail or are too slow on this machine too.
        awaits_shard: Whether the replica lacks a shard, so that the round goes on without the replica.
        nan_reporter: A stage that says that NaN or Inf has prevented its delivery.
        nan_cause: In a pipeline, the stage that is to blame for that report, with the reason.
    """

    def __init__(self, state: VerifierState, start: RoundStart, plan: ReplicaPlan, *, spec: JobSpec) -> None:
        context, strikes = state.context, state.ema_checks.strikes
        self.spec = spec
        self.plan = plan
        self.replica = plan.replica
        self.members = plan.members
        self.leases = [start.snapshot.leases[member] for member in plan.members]
        self.watch = None if strikes is None else PipelineWatch(context, start, plan, strikes, state.ema_checks.sampler)
        self.steps = 0
        self.recorded: RecordedUpdate | None = None
        self.contributions: list[Contribution | None] = []
        self.is_flagged = False
        self.is_finished = False
        self.refusals: dict[int, StageFault] = {}
        self.fault: StageFault | None = None
        self.failure: Reason | None = None
        self.awaits_shard = False
        self.nan_reporter: int | None = None
        self.nan_cause: tuple[int, Reason] | None = None
        self._context = context
        self._session = context.session
        self._ema_checks = state.ema_checks
        self._replayer = state.replayer
        self._start = start
        self._config = training_config(spec)
        self._stages = context.process.stages_by_class[spec.compute_class.id]
        self._deliveries: dict[int, _Delivery] = {}
        self._given_up: set[int] = set()  # The stages that have no refusal, and whose updates are no longer awaited.
        self._newest_updates = (plan.parent,) * len(plan.members)
        # The values of `progress_marker` at which the awaited inputs were last checked, and the steps computed here.
        self._checked_at: tuple[int, int] | None = None
        self._tried_at: tuple[int, int] | None = None
        self._batch: LocalSteps | None = None
        self._downloading: Future[dict[int, Signed[UpdateMessage]]] = Future()

    @property
    def batches(self) -> range:
        """The indices of the batches of all steps that the round allows."""
        return self.spec.remaining_batches(self.replica, self.plan.cursor)[: self._config.local_steps]

    @property
    def is_open(self) -> bool:
        """Whether an update could still be accepted in this round."""
        return not self.is_finished and self.failure is None and not self.awaits_shard

    @property
    def is_abandoned(self) -> bool:
        """Whether the replica's round is over, without a step to record."""
        return self.is_finished and not self.steps

    @property
    def reports_nan(self) -> bool:
        """Whether the replica has nothing to record because of a report of NaN or Inf, whose cause is unknown."""
        return self.is_abandoned and self.nan_reporter is not None and not self.refusals and self.nan_cause is None

    @property
    def has_failed_audit(self) -> bool:
        """Whether a replay before the record has found a false output."""
        return self.fault is not None and self.fault.audit is not None

    @property
    def undelivered(self) -> list[int]:
        """The stages without a well-formed update."""
        return [stage for stage in range(len(self.members)) if stage not in self._deliveries]

    @property
    def compute_ms(self) -> dict[LeaseId, int]:
        """The milliseconds that each worker states for its accepted update."""
        accepted = self._deliveries if self.steps else {}
        return {self.members[stage]: delivery.signed.message.compute_ms for stage, delivery in accepted.items()}

    @property
    def is_stepping(self) -> bool:
        """Whether a pipeline is still taking its steps."""
        return self.watch is not None and self.watch.is_stepping

    @property
    def is_relay_full(self) -> bool:
        """Whether a pipeline's steps wait for room in the relay."""
        return self.watch is not None and self.is_stepping and self.watch.is_relay_full

    @property
    def has_counted_steps(self) -> bool:
        """Whether a pipeline has steps that count, so that each stage owes an update."""
        return self.watch is not None and self.watch.counter.num_steps > 0

    @property
    def has_lost_steps(self) -> bool:
        """Whether a pipeline's stages may have counted steps that a new feed lacks, and so wait at a later step."""
        return self.watch is not None and self._start.has_lost_feed

    @property
    def awaited_worker(self) -> LeaseId | None:
        """The worker, if any, that holds up the replica: it has all its inputs, but its output has not arrived."""
        if not self.is_open:
            return None
        if self.watch is not None and self.is_stepping:
            stage, _ = self.watch.find_awaited()
            return self.members[stage]
        return next((self.members[stage] for stage in self._list_owing()), None)

    @property
    def progress_marker(self) -> tuple[int, int]:
        """A value that changes with each tensor and each message of a step that arrives."""
        if self.watch is not None and self.is_stepping:
            _, num_arrived = self.watch.find_awaited()
            return self.plan.cursor + self.watch.counter.num_steps, num_arrived
        # An update that is late in one round after the other keeps its marker, and so its clock.
        return self.plan.cursor, -1

    @property
    def has_tried_awaited_step(self) -> bool:
        """Whether `try_awaited_step` has found that the awaited worker could have sent its message."""
        return self._tried_at == self.progress_marker

    @property
    def suspicion(self) -> Suspicion | None:
        """Why the replica's steps stay out of the merge, or None."""
        watch = self.watch
        return watch.suspicion if watch is not None and self.has_counted_steps and not watch.is_void else None

    def result(self) -> ReplicaResult:
        """Return the accepted steps, as input for the round record. A false output voids all steps.

        The plan's steps are limited to those of the replica's class, so that the round waits for no more.
        """
        plan = replace(self.plan, steps=min(self.plan.steps, self._config.local_steps))
        steps = 0 if self.has_failed_audit else self.steps
        return ReplicaResult(plan=plan, steps=steps, newest_updates=self._newest_updates)

    def start_download(self, downloader: Executor) -> None:
        """Queue the download of the updates that have arrived. Call this before each `check_work`."""
        self._downloading = downloader.submit(self._download)

    def check_work(self) -> Status:
        """Check the steps and the updates that have arrived.

        Raises:
            CoordinatorUnavailableError: The coordinator does not answer.
            ProcessFailedError: The job's process has failed. The call can be repeated.
        """
        arrived = self._downloading.result()

        # 1. In a pipeline, check the steps until it is final which of them count.
        watch = self.watch
        if watch is not None:
            watch.advance()
            if watch.is_void:
                return self._abandon()
            if not watch.counter.is_final:
                return Status.INCOMPLETE
            if not watch.counter.num_steps:
                self.nan_reporter = watch.diverged_stage
                return self._abandon()

        # 2. Take in the updates.
        for stage, signed in arrived.items():
            try:
                self._take_update(stage, signed)
            except MalformedError as error:
                self.refusals[stage] = StageFault(stage=stage, cursor=self.plan.cursor, reason=str(error))
        for stage in self._list_owing():
            if self._find_message(DivergedMessage, stage) is not None:
                self._given_up.add(stage)
                self.nan_reporter = stage
                if watch is not None:
                    watch.suspect_inputs(stage)
        return Status.INCOMPLETE if self._list_owing() else self._finish()

    def check_late_work(self) -> Status:
        """End the round of a pipeline that has had the time to deliver. Any other replica is only late."""
        return self._finish() if self.watch is not None and self.watch.has_begun_in_time else Status.INCOMPLETE

    def give_up_awaited(self, reason: Reason) -> None:
        """Stop waiting for the worker that holds up a pipeline with counted steps, and let the others deliver."""
        watch, worker = self.watch, self.awaited_worker
        assert watch is not None
        assert worker is not None
        stage = self.members.index(worker)
        malformed = watch.find_malformed_input(stage) if watch.is_stepping else None
        if malformed is not None:
            watch.stop(*malformed)
        else:
            watch.stop(stage, reason)
            self._given_up.add(stage)

    def check_awaited_inputs(self) -> Status:
        """Abandon a pipeline whose first step is stuck at a malformed tensor, and blame that tensor's sender."""
        watch, worker = self.watch, self.awaited_worker
        if watch is None or worker is None or not watch.is_stepping or self._checked_at == self.progress_marker:
            return Status.INCOMPLETE
        malformed = watch.find_malformed_input(self.members.index(worker))
        self._checked_at = self.progress_marker
        if malformed is None:
            return Status.INCOMPLETE
        watch.stop(*malformed)
        return self._abandon()

    def try_awaited_step(self) -> Status:
        """Compute the awaited steps here before their worker is blamed, so that a job cannot burn honest deposits.

        Raises:
            ProcessFailedError: The steps make the job's process fail here too.
        """
        worker = self.awaited_worker
        assert worker is not None
        model = self._stages[self.members.index(worker)]
        spec = self._session.spec
        allowed = max(spec.update_seconds, 2 * spec.rounds.audit_seconds)  # A verifier may be slower than the workers.
        with self._context.main_device.lock:
            seconds_before = model.compute_seconds
            self._check_for_divergence()
            seconds = model.compute_seconds - seconds_before
        if self.failure is None and seconds > allowed:
            self.failure = Reason.from_error(
                f"a step takes longer than the {allowed} s that the job allows, also at the verifier"
            )
        if self.failure is not None:
            return Status.FAILED
        self._tried_at = self.progress_marker
        return self.check_awaited_inputs()

    def check_nan_report(self) -> None:
        """Test the report of NaN or Inf by computing here. This sets `failure`, `fault` or `nan_cause`."""
        assert self.nan_reporter is not None
        with self._context.main_device.lock:
            self._check_for_divergence()
        if self.failure is not None:
            return
        if self.watch is None:
            reason = "it said that training has diverged, but the step works"
            self.fault = StageFault(stage=self.nan_reporter, cursor=self.plan.cursor, reason=reason)
        else:  # A neighbour's false tensor may have made the steps fail there.
            self.nan_cause = self.watch.false_tensor or (self.nan_reporter, Reason(cause=Cause.STOPPED_EARLY))

    def run_trial_step(self, weights: Sequence[Tensor]) -> None:
        """Compute the replica's first step of this round from these weights, in the main class.

        Raises:
            NonFiniteError: The step gives NaN or Inf.
        """
        context, plan = self._context, self.plan
        spec = context.session.spec
        batch = train_batch(spec, context.corpus, plan.replica, plan.cursor, steps=1, position=plan.position)
        with context.main_device.lock:
            compute_pipeline_updates(context.stages, weights, batch, config=training_config(spec))

    def free_rows(self) -> None:
        """Free the rows, which are read again if needed."""
        self._batch = None

    def store(self) -> RecordedUpdate:
        """Write the replica's signed messages into the spool for a later replay, and return their identifiers."""
        plan, snapshot, replica = self.plan, self._start.snapshot, self._to_signed_replica()
        first_message = replica.updates[min(replica.updates)] if replica.updates else replica.steps[0][-1]
        stored = StoredReplica(
            plan=plan,
            checkpoint=snapshot.plan.checkpoint,
            shards=list_shards(self._session.spec, self._context.corpus, self.batches),
            updates={stage: signed.envelope for stage, signed in replica.updates.items()},
            steps={stage: [signed.envelope for signed in messages] for stage, messages in replica.steps.items()},
        )
        store_replica(self._session, first_message.digest, stored)
        return RecordedUpdate(
            round=snapshot.job.rounds + 1,
            replica=plan.replica,
            digest=first_message.digest,
            steps=replica.num_steps,
            workers=plan.members,
            accounts=tuple(lease.worker for lease in self.leases),
            is_merged=self.suspicion is None,
        )

    # Take in the updates.

    def _list_owing(self) -> list[int]:
        """Return the stages whose updates are awaited."""
        return [stage for stage in self.undelivered if stage not in self.refusals and stage not in self._given_up]

    def _find_message[M: Message](self, kind: type[M], stage: int) -> Signed[M] | None:
        plan = self.plan
        feed = self._session.feed
        return feed.find_step_message(kind, self.leases[stage], plan.run, replica=plan.replica, cursor=plan.cursor)

    def _download(self) -> dict[int, Signed[UpdateMessage]]:
        """Return the new updates whose blobs are on the disk now, or are too large."""
        arrived = {}
        for stage in range(len(self.members)):
            signed = self._find_message(UpdateMessage, stage)
            if signed is None or stage in self._deliveries or stage in self.refusals:
                continue
            with suppress(MalformedError):  # `_take_update` meets the same error.
                if _fetch_update(self._session, signed.message.blob, self._stages[stage], self._config) is None:
                    continue
            arrived[stage] = signed
        return arrived

    def _take_update(self, stage: int, signed: Signed[UpdateMessage]) -> None:
        """Match an update with the verifier's weights and rows. Raises MalformedError."""
        model, message, plan = self._stages[stage], signed.message, self.plan
        if self.watch is None:
            self._require_own_steps(message)
        elif (message.steps, message.previous) != self._find_last_step(stage):
            self._given_up.add(stage)  # It counts as no update.
            return
        batch = self._read_batch().take_steps(message.steps)
        blob = _require_update(self._session, message.blob, model, self._config)
        update = decode_update(blob, model, batch, config=self._config)
        claim = StepClaim(self._start.weights[stage], batch, update)
        require_signed_claim(
            model,
            claim,
            message.claim,
            config=self._config,
            class_id=self.spec.compute_class.id,
            weights_digest=self._start.weights_digests[stage],
        )
        _require_stated_values(message, update)

        # The merge reads the update and its rows from the disk, so that memory does not grow with the replicas.
        contribution = replace(
            Contribution.for_batch(batch, update.gradient, self._config),
            load=cache(partial(_read_gradient, self._session, message.blob, model, self._config)),
            read_row=partial(read_replica_row, self._session.spec, self._context.corpus, plan.replica, plan.cursor),
        )
        broken_rule = find_broken_rule(model, update)
        self._deliveries[stage] = _Delivery(signed, contribution, update.step_losses, broken_rule)

    def _find_last_step(self, stage: int) -> tuple[int, str]:
        """Return the number of steps that count, and the digest of a stage's message about the last such step."""
        assert self.watch is not None
        counted = self.watch.counter.counted
        return len(counted), counted[-1][stage].digest

    def _require_own_steps(self, message: UpdateMessage) -> None:
        """Check the update of a replica with one stage."""
        if message.previous != self.plan.parent:
            if self._session.feed.has_signed_twice(self.leases[0]):
                raise MalformedError(SECOND_COPY)
            raise MalformedError("the update does not follow the previous one")
        most_steps = len(self.batches)
        if not 1 <= message.steps <= most_steps:
            raise MalformedError(f"the update states {message.steps} steps, and may have 1 to {most_steps}")

    # End the replica's round.

    def _finish(self) -> Status:
        """Accept the updates that have arrived, and wait for no more."""
        fault = next(iter(self.refusals.values()), None)
        is_complete = len(self._deliveries) == len(self.members)
        # The stages may have counted other steps than a new feed does, so a missing update then proves nothing.
        if self._deliveries and (is_complete or not self._start.has_lost_feed):
            try:
                fault = self._audit_before_record() or fault
            except BrokenRuleError as error:
                self.failure = Reason.from_error(error)
                return Status.FAILED
            self._accept_updates()
        elif fault is None:
            return self._abandon()
        self.fault = fault
        self.is_finished = True
        return Status.ACCEPTED if fault is None else Status.REFUSED

    def _audit_before_record(self) -> StageFault | None:
        """Replay the replica if an update breaks a rule, or if the job audits every step. Return the fault, or None.

        Raises:
            BrokenRuleError: A true update breaks a rule. Every later one could break it too, and cost a whole replay.
        """
        broken_rule = next(filter(None, (delivery.broken_rule for delivery in self._deliveries.values())), None)
        if broken_rule is None and not self.spec.audits_every_step:
            return None
        try:
            failures = self._replayer.audit(self._to_signed_replica(), self._context.main_device)
        except MalformedError as error:  # The replay diverges, and blames nobody.
            raise BrokenRuleError(broken_rule or str(error)) from None
        if not failures:
            if broken_rule:
                raise BrokenRuleError(broken_rule)
            return None
        failed = failures[0]
        return StageFault(
            stage=failed.claim.stage,
            cursor=failed.claim.signed.message.cursor,
            reason=failed.reason,
            trigger=Trigger.RULE if broken_rule else Trigger.RANDOM_AUDIT,
            details=broken_rule or "",
            audit=failed,
        )

    def _accept_updates(self) -> None:
        self.recorded = recorded = self.store()
        if self.suspicion is None:
            self._screen_updates(recorded.digest)
        deliveries = [self._deliveries.get(stage) for stage in range(len(self.members))]
        self.contributions = [delivery.contribution if delivery else None for delivery in deliveries]
        self._newest_updates = tuple(delivery.signed.digest if delivery else NO_UPDATE for delivery in deliveries)
        self.steps = recorded.steps

    def _screen_updates(self, digest: str) -> None:
        """Check the whole updates. A flag only leads to a replay after the record."""
        checks = self._ema_checks
        for stage, delivery in self._deliveries.items():
            message = delivery.signed.message
            gradient = delivery.contribution.load()
            result = checks.updates.observe(
                stage, message.worker, message.cursor, gradient, message.steps, delivery.step_losses
            )
            if result.outlier is None:
                continue
            self.is_flagged = True
            if self.spec.audits_every_step:  # The replay has run already.
                checks.updates.learn(result)
            else:
                checks.flagged_updates.setdefault(digest, []).append(result)

    def _abandon(self) -> Status:
        """End the replica's round without any step to record."""
        self.is_finished = True
        return Status.ABANDONED

    def _to_signed_replica(self) -> SignedReplica:
        counted = [] if self.watch is None else self.watch.counter.counted
        return SignedReplica(
            spec=self.spec,
            weights=self._start.weights,
            batch=self._read_batch(),
            steps=dict(enumerate(zip(*counted, strict=True))),
            updates={stage: delivery.signed for stage, delivery in self._deliveries.items()},
        )

    def _read_batch(self) -> LocalSteps:
        """Return the rows of all steps that the round allows."""
        if self._batch is None:
            plan = self.plan
            self._batch = train_batch(
                self.spec, self._context.corpus, plan.replica, plan.cursor, position=plan.position
            )
        return self._batch

    def _check_for_divergence(self) -> None:
        """Compute the awaited steps in all stages, as their workers do, and set `failure` if training has diverged."""
        try:
            if self.watch is None:
                compute_pipeline_updates(self._stages, self._start.weights, self._read_batch(), config=self._config)
            else:
                self.watch.compute_steps()
        except NonFiniteError:
            self.failure = Reason(cause=Cause.DIVERGED)


def _require_stated_values(message: UpdateMessage, update: Update) -> None:
    """Raise MalformedError unless the loss and the audit key in a message fit its update."""
    loss = update.loss
    if message.loss != (None if loss is None else to_micronats(loss)):
        raise MalformedError("the stated loss does not follow from the update")
    # No proof is owed for an update without a key, so every update is checked for a missing key.
    if message.audit_key is None and not update.gradient.is_zero():
        raise MalformedError("the update has a gradient, but states no audit key")


def _fetch_update(session: JobSession, digest: str, model: Stage, config: TrainingConfig) -> Blob | None:
    return fetch_spooled(session, digest, max_bytes=max_update_bytes(model, config))


def _require_update(session: JobSession, digest: str, model: Stage, config: TrainingConfig) -> Blob:
    blob = _fetch_update(session, digest, model, config)
    if blob is None:
        raise CoordinatorUnavailableError(f"the coordinator lacks the update {digest[:12]}")
    return blob


def _read_gradient(session: JobSession, digest: str, model: Stage, config: TrainingConfig) -> QuantizedGradient:
    # As a method, this would make a reference cycle through the contributions, which keeps the round's files open.
    return decode_gradient(_require_update(session, digest, model, config), model, config)
