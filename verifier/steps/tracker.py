"""Follow one replica through a round: collect each step, and check it.

Each round makes a tracker for each replica, and calls `check_next_step` on it. `ReplicaTracker` is what a round knows
of it. `verifier.steps.local_steps` has the tracker for local steps, whose "next step" is the replica's whole update.
`GradientTracker` follows a job without them. Its subclasses in `verifier.rounds.solo` and `verifier.rounds.swarm` only
say what becomes of an accepted step, and how a step is computed.
"""

from __future__ import annotations

import enum
from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import replace

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.step import compute_pipeline_updates
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import Reason
from sentinel_market.protocol.rounds import ReplicaPlan, ReplicaResult, max_round_steps
from sentinel_market.utils.errors import MalformedError
from verifier.steps.checker import StageFault
from verifier.steps.collector import ExpectedMessage, SignedStep, StepCollector, StepSource
from verifier.steps.context import JobContext
from verifier.steps.inbox import Inbox


class StepStatus(enum.Enum):
    """The result of checking a replica's next step. REFUSED blames a worker, and FAILED blames the job.

    ABANDONED ends a round of local steps in which the replica has nothing to record.
    """

    INCOMPLETE = enum.auto()
    ACCEPTED = enum.auto()
    REFUSED = enum.auto()
    FAILED = enum.auto()
    ABANDONED = enum.auto()


class ReplicaTracker(ABC):
    """The steps of a replica that the verifier has accepted in a round.

    Args:
        spec: The job's settings for the compute class of the replica's workers. See `JobSpec.by_class`.
        weights: The trained weights of each stage at the start of the round.

    Attributes:
        replica_plan: The replica's run, its first cursor, and the most steps that this round pays.
        replica: The index of the replica.
        members: The worker of each pipeline stage.
        leases: The lease of each of those workers when the round began.
        steps: The number of accepted steps.
        unaudited: The worker and the cursor of each update that was accepted without an audit.
        compute_ms: The milliseconds that each worker states for its newest accepted step.
        fault: The refused step, or None.
        drops: The workers that have ended a pipeline's local steps or failed to deliver, each with the reason.
        failure: The reason to end the job, if the next step fails or is too slow on this machine too.
        awaits_shard: Whether the next step lacks a shard, so that the round goes on without it.
        reports_nan: Whether the replica's worker has reported that the local steps diverged, and so has no update.
        is_abandoned: Whether the replica's round is over, without a step to record.
    """

    def __init__(
        self, context: JobContext, snapshot: JobSnapshot, plan: ReplicaPlan, *, spec: JobSpec, weights: Sequence[Tensor]
    ) -> None:
        self.spec = spec
        self.replica_plan = plan
        self.replica = plan.replica
        self.members = plan.members
        self.leases = [snapshot.leases[member] for member in plan.members]
        self.steps = 0
        self.unaudited: set[tuple[LeaseId, int]] = set()
        self.compute_ms: dict[LeaseId, int] = {}
        self.fault: StageFault | None = None
        self.drops: dict[LeaseId, Reason] = {}
        self.failure: Reason | None = None
        self.awaits_shard = False
        self.reports_nan = False
        self.is_abandoned = False
        # The values of `progress_marker` at which the incomplete step was last audited, and computed here.
        self._audited_at: tuple[int, int] | None = None
        self._tried_at: tuple[int, int] | None = None
        self._context = context
        self._config = training_config(spec)
        self._stages = context.process.stages_by_class[spec.compute_class.id]
        self._newest_updates = plan.previous
        self._weights = weights

    @property
    def cursor(self) -> int:
        """The cursor of the next step."""
        return self.replica_plan.cursor + self.steps

    @property
    def batches(self) -> range:
        """The indices of the batches that the next step reads."""
        return self._context.session.spec.remaining_batches(self.replica, self.cursor)[: self._config.local_steps]

    @property
    @abstractmethod
    def is_open(self) -> bool:
        """Whether a further step could be accepted in this round."""

    @property
    @abstractmethod
    def awaited_worker(self) -> LeaseId | None:
        """The worker, if any, that holds up the next step: it has all its inputs, but its output has not arrived."""

    @property
    @abstractmethod
    def progress_marker(self) -> tuple[int, int]:
        """A value that changes with each message that arrives."""

    @property
    def has_tried_awaited_step(self) -> bool:
        """Whether `try_awaited_step` has found that the awaited worker could have sent its message."""
        return self._tried_at == self.progress_marker

    def result(self) -> ReplicaResult:
        """Return the accepted steps, as input for the round record.

        A false step voids them all. Otherwise skipping the last step of each round would risk only that step's pay.
        The plan's steps are limited to those of the replica's class, so that a swarm's round waits for no more.
        """
        has_failed_audit = self.fault is not None and self.fault.audit is not None
        steps = 0 if has_failed_audit else self.steps
        plan = replace(self.replica_plan, steps=min(self.replica_plan.steps, max_round_steps(self.spec)))
        return ReplicaResult(plan=plan, steps=steps, newest_updates=self._newest_updates)

    @abstractmethod
    def check_next_step(self, must_audit: Collection[LeaseId]) -> StepStatus:
        """Accept or refuse the next step, if it has arrived.

        Args:
            must_audit: Every step of these workers is audited.

        Raises:
            CoordinatorUnavailableError: The coordinator does not answer.
            ProcessFailedError: The job's process has failed. The call can be repeated.
        """

    @abstractmethod
    def check_late_step(self) -> StepStatus:
        """Decide on an incomplete step at the deadline of a swarm's round."""

    @abstractmethod
    def audit_awaited_inputs(self) -> StepStatus:
        """Check the tensors that the stages have sent so far. If a tensor is at fault, blame its sender."""

    def try_awaited_step(self) -> StepStatus:
        """Compute the awaited step here before its worker is blamed, so that a job cannot burn honest deposits.

        Raises:
            ProcessFailedError: The step makes the job's process fail here too.
        """
        worker = self.awaited_worker
        assert worker is not None
        model = self._stages[self.members.index(worker)]
        # A worker takes a job only if the job allows twice its estimated time. A slow verifier gets the same margin.
        allowed = max(self._context.session.spec.update_seconds, round(2 * self._context.audit_seconds))
        with self._context.checker.device:
            seconds_before = model.compute_seconds
            self._check_for_divergence()
            seconds = model.compute_seconds - seconds_before
        if self.failure:
            return StepStatus.FAILED
        if seconds > allowed:
            self.failure = Reason.from_error(
                f"a step takes longer than the {allowed} s that the job allows, also at the verifier"
            )
            return StepStatus.FAILED
        self._tried_at = self.progress_marker
        return self.audit_awaited_inputs()

    def run_trial_step(self, weights: Sequence[Tensor]) -> None:
        """Compute the replica's first step of this round from these weights, in the main class.

        Raises:
            NonFiniteError: The step gives NaN or Inf.
        """
        context, plan = self._context, self.replica_plan
        spec = context.session.spec
        batch = train_batch(spec, context.corpus, plan.replica, plan.cursor, steps=1, position=plan.position)
        with context.checker.device:
            compute_pipeline_updates(context.stages, weights, batch, config=training_config(spec))

    @abstractmethod
    def _run_step(self) -> None:
        """Compute the next step in all stages, as its workers do. Raises NonFiniteError."""

    @property
    def _is_held_up(self) -> bool:
        return self.fault is not None or self.failure is not None or self.awaits_shard or self.reports_nan

    def _check_reported_failure(self, stage: int) -> StepStatus:
        """Test a worker's report of NaN or Inf by computing the whole step here.

        If the step works here, its tensors are audited, because a neighbour's false tensor may be the cause.
        """
        with self._context.checker.device:
            self._check_for_divergence()
        if self.failure:
            return StepStatus.FAILED
        if self.audit_awaited_inputs() is StepStatus.REFUSED:
            return StepStatus.REFUSED
        reason = "it said that training has diverged, but the step works"
        return self._refuse(StageFault(stage=stage, cursor=self.cursor, reason=reason))

    def _refuse(self, fault: StageFault) -> StepStatus:
        self.fault = fault
        return StepStatus.REFUSED

    def _check_for_divergence(self) -> None:
        """Compute the next step in all stages, and set `failure` if training has diverged."""
        try:
            self._run_step()
        except NonFiniteError:
            self.failure = Reason(cause=Cause.DIVERGED)


class GradientTracker(ReplicaTracker):
    """A replica without local steps, which publishes the gradient and the tensors of each step.

    Args:
        inbox: A swarm's messages, which are on the disk. A single replica's messages come straight from the feed.
        weights_digests: See `StepCollector`.
    """

    def __init__(
        self,
        context: JobContext,
        snapshot: JobSnapshot,
        plan: ReplicaPlan,
        *,
        spec: JobSpec,
        weights: Sequence[Tensor],
        inbox: Inbox | None = None,
        weights_digests: dict[int, str] | None = None,
    ) -> None:
        super().__init__(context, snapshot, plan, spec=spec, weights=weights)
        self._decoded_at: tuple[int, int] | None = None  # The `progress_marker` at which the step was last decoded.
        self._inbox = inbox
        self._weights_digests = weights_digests
        self._collector: StepCollector | None = None

    @property
    def is_open(self) -> bool:
        return self.steps < self.replica_plan.steps and not self._is_held_up

    @property
    def awaited_worker(self) -> LeaseId | None:
        stage = self._source.choose_awaited(self._missing) if self.is_open else None
        return None if stage is None else self.members[stage]

    @property
    def progress_marker(self) -> tuple[int, int]:
        return self.cursor, len(self._missing)

    def check_next_step(self, must_audit: Collection[LeaseId]) -> StepStatus:
        if self._inbox and not self._inbox.wait_for_download():
            return StepStatus.INCOMPLETE

        # Collect the messages, and match their signed digests with the verifier's weights and batch.
        step = self._step
        if self._collect() is StepStatus.REFUSED:
            return StepStatus.REFUSED
        if step.awaited_stage is not None:
            if step.awaited_stage_has_failed():
                return self._check_reported_failure(step.awaited_stage)
            return StepStatus.INCOMPLETE

        # Audit the step if there is a trigger.
        signed_step = step.complete_step()
        updates = signed_step.updates
        fault = self._context.checker.check_step(signed_step, must_audit=must_audit)

        # Apply the step, which can still overflow.
        if fault is None:
            fault = self._take_step(signed_step)
        if fault is not None:
            return self._refuse(fault)

        # Accept the step.
        for stage, member in enumerate(self.members):
            self.compute_ms[member] = step.compute_ms[stage]
            if not self._context.checker.has_passed(updates[stage]):
                self.unaudited.add((member, self.cursor))
        self.steps += 1
        self._newest_updates = tuple(update.signed.digest for update in updates)
        self._collector = None
        return StepStatus.ACCEPTED

    def try_awaited_step(self) -> StepStatus:
        if self._inbox and self._collect() is StepStatus.REFUSED:
            return StepStatus.REFUSED
        return super().try_awaited_step()

    def check_late_step(self) -> StepStatus:
        """Refuse the step if a message so far is malformed. The sender is to blame, and not the stage that waits."""
        if self._decoded_at == self.progress_marker:
            return StepStatus.INCOMPLETE
        status = self._collect()
        self._decoded_at = self.progress_marker
        return status

    def audit_awaited_inputs(self) -> StepStatus:
        if self._audited_at == self.progress_marker:
            return StepStatus.INCOMPLETE
        if self._inbox and self._collect() is StepStatus.REFUSED:
            return StepStatus.REFUSED
        fault = self._context.checker.audit_tensors(self._step.tensors)
        self._audited_at = self.progress_marker
        return StepStatus.INCOMPLETE if fault is None else self._refuse(fault)

    def free_tensors(self) -> None:
        """Free the decoded tensors of the next step. An inbox can decode them again."""
        self._collector = None

    @abstractmethod
    def _take_step(self, step: SignedStep) -> StageFault | None:
        """Take in a step that has passed its checks, or return the fault if it cannot be applied."""

    @property
    def _source(self) -> StepSource:
        """The source of the next step's messages."""
        return self._inbox or StepSource(self._context.session, self.replica_plan, self.leases, self.cursor)

    @property
    def _step(self) -> StepCollector:
        """The collector of the next step, which may still be incomplete."""
        if self._collector is None:
            self._collector = self._make_collector(self._newest_updates)
        return self._collector

    @property
    def _missing(self) -> Sequence[ExpectedMessage]:
        """The messages of the next step that have not arrived."""
        return self._inbox.missing if self._inbox else self._step.missing

    def _collect(self) -> StepStatus:
        """Decode the messages that have arrived. Return REFUSED if one is malformed, and otherwise INCOMPLETE."""
        step = self._step
        try:
            step.collect()
        except MalformedError as error:
            assert step.awaited_stage is not None
            return self._refuse(StageFault(stage=step.awaited_stage, cursor=self.cursor, reason=str(error)))
        return StepStatus.INCOMPLETE

    def _make_collector(self, previous: Sequence[str]) -> StepCollector:
        context = self._context
        return StepCollector(
            context.session,
            context.stages,
            self._source,
            spec=self.spec,
            batch=train_batch(
                self.spec,
                context.corpus,
                self.replica,
                self._source.cursor,
                position=self.replica_plan.position,
            ),
            weights=self._weights,
            previous=previous,
            weights_digests=self._weights_digests,
        )
