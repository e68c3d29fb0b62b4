"""Follow one replica through a round of local steps. Start at `LocalStepsTracker.check_next_step`.

A replica of several stages first takes its steps, which `verifier.steps.pipeline` watches. Each stage then delivers one
update for the steps that count. A stage without an update does not hold up the others: they are merged and paid.
A replica of one stage has no step to agree on, so its update states its own number of steps.
"""

from __future__ import annotations

from collections.abc import Collection
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial

from torch import Tensor

from sentinel_market.engine.steps.inputs import list_shards, read_replica_row, train_batch
from sentinel_market.engine.steps.merge import Contribution
from sentinel_market.engine.steps.payloads import decode_gradient, decode_update, max_update_bytes
from sentinel_market.engine.steps.step import compute_pipeline_updates
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import NO_UPDATE, LeaseId
from sentinel_market.protocol.messages import DivergedMessage, M, Reason, Signed, UpdateMessage
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.periods import RecordedUpdate
from sentinel_market.verification.rules import BrokenRuleError, find_broken_rule, require_signed_claim
from verifier.steps.checker import StageFault
from verifier.steps.collector import SECOND_COPY, require_stated_values
from verifier.steps.context import JobContext
from verifier.steps.ema import EmaChecks
from verifier.steps.inbox import StoredStep, fetch_spooled, store_step
from verifier.steps.pipeline import PipelineWatch, RoundStart, Suspicion
from verifier.steps.replica import SignedReplica, audit_replica
from verifier.steps.tracker import ReplicaTracker, StepStatus


@dataclass(frozen=True)
class _Delivery:
    """A stage's well-formed update. Its pseudo-gradient stays on the disk."""

    signed: Signed[UpdateMessage]
    contribution: Contribution
    step_losses: Tensor | None
    broken_rule: str | None


class LocalStepsTracker(ReplicaTracker):
    """A replica of a job with local steps.

    Attributes:
        contributions: For each stage, its update as an input of the merge, or None if it has delivered none.
        is_flagged: Whether the EMA check has flagged a whole update.
    """

    def __init__(
        self, context: JobContext, start: RoundStart, plan: ReplicaPlan, *, spec: JobSpec, ema_checks: EmaChecks
    ) -> None:
        super().__init__(context, start.snapshot, plan, spec=spec, weights=start.weights)
        self.contributions: list[Contribution | None] = []
        self.is_flagged = False
        self._session = context.session
        self._start = start
        self._ema_checks = ema_checks
        self._watch = None if ema_checks.strikes is None else PipelineWatch(context, start, plan, ema_checks.strikes)
        self._deliveries: dict[int, _Delivery] = {}
        self._refusals: dict[int, StageFault] = {}  # The stages with a malformed update.
        self._given_up: set[int] = set()  # The other stages whose updates are no longer awaited.
        self._nan_reporter: int | None = None  # A stage that says that NaN or Inf has kept it from delivering.
        self._is_finished = False
        self._batch: Batch | None = None
        self._downloading: Future[dict[int, Signed[UpdateMessage]]] = Future()

    @property
    def is_open(self) -> bool:
        return not self._is_finished and not self._is_held_up

    @property
    def is_stepping(self) -> bool:
        """Whether a pipeline is still taking its steps."""
        return self._watch is not None and self._watch.is_stepping

    @property
    def is_relay_full(self) -> bool:
        """Whether a pipeline's steps wait for room in the relay."""
        return self._watch is not None and self.is_stepping and self._watch.is_relay_full

    @property
    def has_counted_steps(self) -> bool:
        """Whether a pipeline has steps that count, so that each stage owes an update."""
        return self._watch is not None and self._watch.counter.num_steps > 0

    @property
    def has_lost_steps(self) -> bool:
        """Whether a pipeline's stages may have counted steps that a new feed lacks, and so wait at a later step."""
        return self._watch is not None and self._start.has_lost_feed

    @property
    def awaited_worker(self) -> LeaseId | None:
        if not self.is_open:
            return None
        if self._watch is not None and self.is_stepping:
            stage, _ = self._watch.find_awaited()
            return self.members[stage]
        return next((self.members[stage] for stage in self._list_owing()), None)

    @property
    def progress_marker(self) -> tuple[int, int]:
        if self._watch is not None and self.is_stepping:
            _, num_arrived = self._watch.find_awaited()
            return self.replica_plan.cursor + self._watch.counter.num_steps, num_arrived
        # An update that is late in one round after the other keeps its marker, and so its clock.
        return self.replica_plan.cursor, -1

    @property
    def suspicion(self) -> Suspicion | None:
        """Why the replica's steps stay out of the merge, or None."""
        watch = self._watch
        return watch.suspicion if watch is not None and self.has_counted_steps and not watch.is_void else None

    def start_download(self, downloader: Executor) -> None:
        """Queue the download of the updates that have arrived. Call this before each `check_next_step`."""
        self._downloading = downloader.submit(self._download)

    def check_next_step(self, must_audit: Collection[LeaseId]) -> StepStatus:  # noqa: ARG002 (pay periods audit later)
        arrived = self._downloading.result()

        # 1. In a pipeline, check the steps until it is final which of them count.
        watch = self._watch
        if watch is not None:
            watch.advance()
            if watch.is_void:
                return self._abandon()
            if not watch.counter.is_final:
                return StepStatus.INCOMPLETE
            if not watch.counter.num_steps:
                self._nan_reporter = watch.diverged_stage
                return self._abandon()

        # 2. Take in the updates.
        for stage, signed in arrived.items():
            try:
                self._take_update(stage, signed)
            except MalformedError as error:
                self._refusals[stage] = StageFault(stage=stage, cursor=self.cursor, reason=str(error))
        for stage in self._list_owing():
            if self._find_message(DivergedMessage, stage) is not None:
                self._given_up.add(stage)
                self._nan_reporter = stage
                if watch is not None:
                    watch.suspect_inputs(stage)
        return StepStatus.INCOMPLETE if self._list_owing() else self._finish()

    def check_late_step(self) -> StepStatus:
        """End the round of a pipeline that has had the time to deliver. Any other replica is only late."""
        return self._finish() if self._watch is not None and self._watch.has_begun_in_time else StepStatus.INCOMPLETE

    def give_up_awaited(self, reason: Reason) -> None:
        """Stop waiting for the worker that holds up a pipeline with counted steps, and let the others deliver."""
        watch, worker = self._watch, self.awaited_worker
        assert watch is not None
        assert worker is not None
        stage = self.members.index(worker)
        malformed = watch.find_malformed_input(stage) if watch.is_stepping else None
        if malformed is not None:
            watch.stop(*malformed)
        else:
            watch.stop(stage, reason)
            self._given_up.add(stage)

    def audit_awaited_inputs(self) -> StepStatus:
        """Abandon a pipeline whose first step is stuck at a malformed tensor, and drop that tensor's sender."""
        watch, worker = self._watch, self.awaited_worker
        if watch is None or worker is None or not watch.is_stepping or self._audited_at == self.progress_marker:
            return StepStatus.INCOMPLETE
        malformed = watch.find_malformed_input(self.members.index(worker))
        self._audited_at = self.progress_marker
        if malformed is None:
            return StepStatus.INCOMPLETE
        watch.stop(*malformed)
        return self._abandon()

    def check_reported_failure(self) -> StepStatus:
        """Test the report of NaN or Inf by computing here. If that works, a worker is dropped."""
        watch = self._watch
        assert self._nan_reporter is not None
        if watch is None:
            return self._check_reported_failure(self._nan_reporter)
        with self._context.checker.device:
            self._check_for_divergence()
        if self.failure:
            return StepStatus.FAILED
        # The steps work here. A neighbour's false tensor may have made them fail there.
        stage, reason = watch.false_tensor or (self._nan_reporter, Reason(cause=Cause.STOPPED_EARLY))
        self.drops[self.members[stage]] = reason
        self.reports_nan = False
        return StepStatus.ABANDONED

    def free_tensors(self) -> None:
        """Free the rows, which are read again if needed."""
        self._batch = None

    def store(self) -> RecordedUpdate:
        """Write the replica's signed messages into the spool for a later replay, and return what identifies them."""
        plan, snapshot, replica = self.replica_plan, self._start.snapshot, self._to_signed_replica()
        first_message = replica.updates[min(replica.updates)] if replica.updates else replica.steps[0][-1]
        stored = StoredStep(
            plan=plan,
            checkpoint=snapshot.plan.checkpoint,
            blobs=list_shards(self._session.spec, self._context.corpus, self._planned_batches),
            updates={stage: signed.envelope for stage, signed in replica.updates.items()},
            steps={stage: [signed.envelope for signed in messages] for stage, messages in replica.steps.items()},
        )
        store_step(self._session, first_message.digest, stored)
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
        done = {*self._deliveries, *self._refusals, *self._given_up}
        return [stage for stage in range(len(self.members)) if stage not in done]

    def _find_message(self, kind: type[M], stage: int) -> Signed[M] | None:
        plan = self.replica_plan
        feed = self._session.feed
        return feed.find_step_message(kind, self.leases[stage], plan.run, replica=plan.replica, cursor=plan.cursor)

    def _download(self) -> dict[int, Signed[UpdateMessage]]:
        """Return the new updates whose blobs are on the disk now, or are too large."""
        arrived = {}
        for stage in range(len(self.members)):
            signed = self._find_message(UpdateMessage, stage)
            if signed is None or stage in self._deliveries or stage in self._refusals:
                continue
            with suppress(MalformedError):  # `_take_update` meets the same error.
                if self._fetch(stage, signed.message.blob) is None:
                    continue
            arrived[stage] = signed
        return arrived

    def _fetch(self, stage: int, digest: str) -> Blob | None:
        return fetch_spooled(self._session, digest, max_bytes=max_update_bytes(self._stages[stage], self._config))

    def _require_blob(self, stage: int, digest: str) -> Blob:
        blob = self._fetch(stage, digest)
        if blob is None:
            raise CoordinatorUnavailableError(f"the coordinator lacks the update {digest[:12]}")
        return blob

    def _read_gradient(self, stage: int, digest: str) -> QuantizedGradient:
        return decode_gradient(self._require_blob(stage, digest), self._stages[stage], self._config)

    def _take_update(self, stage: int, signed: Signed[UpdateMessage]) -> None:
        """Match an update with the verifier's weights and rows. Raises MalformedError."""
        model, message, plan = self._stages[stage], signed.message, self.replica_plan
        if self._watch is None:
            self._require_own_steps(message)
        elif (message.steps, message.previous) != self._find_last_step(stage):
            self._given_up.add(stage)  # It counts as no update.
            return
        batch = self._read_batch().take_steps(message.steps)
        update = decode_update(self._require_blob(stage, message.blob), model, batch, config=self._config)
        claim = StepClaim(self._weights[stage], batch, update)
        require_signed_claim(
            model,
            claim,
            message.claim,
            config=self._config,
            class_id=self.spec.compute_class.id,
            weights_digest=self._start.weights_digests[stage],
        )
        require_stated_values(message, update)

        # The merge reads the update and its rows from the disk, so that memory does not grow with the replicas.
        contribution = replace(
            Contribution.for_batch(batch, update.gradient, self._config),
            load=cache(partial(self._read_gradient, stage, message.blob)),
            read_row=partial(read_replica_row, self._session.spec, self._context.corpus, plan.replica, plan.cursor),
        )
        broken_rule = find_broken_rule(model, claim, self._config)
        self._deliveries[stage] = _Delivery(signed, contribution, update.step_losses, broken_rule)

    def _find_last_step(self, stage: int) -> tuple[int, str]:
        """Return the number of steps that count, and the digest of a stage's message about the last of them."""
        assert self._watch is not None
        counted = self._watch.counter.counted
        return len(counted), counted[-1][stage].digest

    def _require_own_steps(self, message: UpdateMessage) -> None:
        """Check the update of a replica with one stage."""
        if message.previous != self.replica_plan.previous[0]:
            if self._session.feed.has_signed_twice(self.leases[0]):
                raise MalformedError(SECOND_COPY)
            raise MalformedError("the update does not follow the previous one")
        most_steps = len(self._planned_batches)
        if not 1 <= message.steps <= most_steps:
            raise MalformedError(f"the update states {message.steps} steps, and may have 1 to {most_steps}")

    # End the replica's round.

    def _finish(self) -> StepStatus:
        """Accept the updates that have arrived, and wait for no more."""
        fault = next(iter(self._refusals.values()), None)
        is_complete = len(self._deliveries) == len(self.members)
        # The stages may have counted other steps than a new feed does, so a missing update then proves nothing.
        if self._deliveries and (is_complete or not self._start.has_lost_feed):
            try:
                fault = self._audit_before_record() or fault
            except BrokenRuleError as error:
                self.failure = Reason.from_error(error)
                return StepStatus.FAILED
            self._accept_updates()
        elif fault is None:
            return self._abandon()
        self.fault = fault
        self._close()
        return StepStatus.ACCEPTED if fault is None else StepStatus.REFUSED

    def _audit_before_record(self) -> StageFault | None:
        """Replay the replica if an update breaks a rule, or if the job audits every step. Return the fault, or None.

        Raises:
            BrokenRuleError: A true update breaks a rule. Every later one could break it too, and cost a whole replay.
        """
        broken_rule = next(filter(None, (delivery.broken_rule for delivery in self._deliveries.values())), None)
        if broken_rule is None and not self.spec.audits_every_step:
            return None
        checker = self._context.checker
        try:
            failures = audit_replica(checker, self._to_signed_replica(), checker.main_device)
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
        recorded = self.store()
        if self.suspicion is None:
            self._run_ema_check(recorded.digest)
        deliveries = [self._deliveries.get(stage) for stage in range(len(self.members))]
        self.contributions = [delivery.contribution if delivery else None for delivery in deliveries]
        self._newest_updates = tuple(delivery.signed.digest if delivery else NO_UPDATE for delivery in deliveries)
        for stage, delivery in self._deliveries.items():
            self.compute_ms[self.members[stage]] = delivery.signed.message.compute_ms
        self.steps = recorded.steps

    def _run_ema_check(self, digest: str) -> None:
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

    def _abandon(self) -> StepStatus:
        """End the replica's round without any step to record."""
        self.reports_nan = self._nan_reporter is not None  # `SwarmRound` tests the report only if nobody delivers.
        self._close()
        return StepStatus.ABANDONED

    def _close(self) -> None:
        self.drops = {self.members[stage]: reason for stage, reason in self._list_drops().items()}
        self.is_abandoned = not self.steps
        self._is_finished = True

    def _list_drops(self) -> dict[int, Reason]:
        """Return the stages to drop at the end of the replica's round, besides the stage with a `fault`."""
        watch = self._watch
        if watch is None or (self.fault is not None and self.fault.audit is not None):
            return {}  # After a failed audit no step is recorded, so a drop could cost the liar's victim its deposit.
        drops = {stage: fault.to_drop() for stage, fault in self._refusals.items()}
        # The submitter chooses when its job closes, and a new feed has the messages in another order.
        if self._session.snapshot.job.is_closed or (self._start.has_lost_feed and not self.steps):
            return drops
        if self._nan_reporter is not None and not self.steps:
            return drops  # A neighbour's false tensor can cause NaN or Inf, and a drop could cost a deposit.
        if self.has_counted_steps and not watch.is_void:
            missing = [stage for stage in range(len(self.members)) if stage not in self._deliveries]
            drops = dict.fromkeys(missing, Reason(cause=Cause.NO_UPDATE)) | drops
        return drops | watch.drops

    def _to_signed_replica(self) -> SignedReplica:
        counted = [] if self._watch is None else self._watch.counter.counted
        return SignedReplica(
            spec=self.spec,
            weights=self._weights,
            batch=self._read_batch(),
            steps=dict(enumerate(zip(*counted, strict=True))),
            updates={stage: delivery.signed for stage, delivery in self._deliveries.items()},
        )

    @property
    def _planned_batches(self) -> range:
        plan = self.replica_plan
        return self.spec.remaining_batches(plan.replica, plan.cursor)[: self._config.local_steps]

    def _read_batch(self) -> Batch:
        """Return the rows of all steps that the round allows."""
        if self._batch is None:
            plan = self.replica_plan
            self._batch = train_batch(
                self.spec, self._context.corpus, plan.replica, plan.cursor, position=plan.position
            )
        return self._batch

    def _run_step(self) -> None:
        if self._watch is None:
            compute_pipeline_updates(self._stages, self._weights, self._read_batch(), config=self._config)
        else:
            self._watch.compute_steps()
