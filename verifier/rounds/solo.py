"""The round of a job with a single replica. Start at `SoloRound.advance`.

The workers train on without waiting. The verifier follows behind, and applies each accepted gradient. So the verifier
has the workers' weights bit for bit without a download, and one record pays for several steps.

The verifier owes one proof for each worker and record (see `verification.ledger`). The last audit of a round normally
yields that proof.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import cast

from sentinel_market.engine.steps.checkpoint import Checkpoint, apply_gradient
from sentinel_market.engine.steps.step import train_pipeline_step
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.messages import UpdateMessage
from sentinel_market.protocol.rounds import ReplicaPlan
from verifier.rounds.decision import Outlook, RoundEnd, RoundSummary, decide_round_end
from verifier.rounds.round import Round
from verifier.rounds.state import VerifierState
from verifier.steps.checker import StageFault
from verifier.steps.collector import SignedStep, SignedStepClaim
from verifier.steps.context import JobContext
from verifier.steps.tracker import GradientTracker, StepStatus


class SoloRound(Round["SoloTracker"]):
    """One round of a single replica. `trackers` has that replica, or is empty while a stage lacks its worker."""

    def __init__(self, state: VerifierState) -> None:
        self._checkpoint = list(state.checkpoints.load(state.snapshot))
        super().__init__(state, [stage.weights for stage in self._checkpoint])

    def advance(self) -> bool:
        # 1. Check the next step. Audit the step if it breaks a rule or is drawn, and apply its gradient.
        if self._check_steps():
            return True

        # 2. All steps that have arrived are checked. Decide whether a record is due, and whom it pays and drops.
        end = self._update_due()
        if end is None:
            return False

        # 3. Take in a step that has just arrived, and audit one more step at random. Either can change the record.
        self._session.feed.poll()
        if self._check_steps() or not self._passes_last_audit():
            return True

        # 4. Save the state after the paid steps, and publish the round's message. The loop then sends the record.
        checkpoints = self._state.checkpoints
        paid = self._list_paid(end)
        manifest = checkpoints.save(paid[0].states) if paid else checkpoints.newest
        self._publish(end, manifest)
        return False

    @staticmethod
    def is_due(spec: JobSpec, summary: RoundSummary, outlook: Outlook) -> bool:
        """Return whether the workers change, or there are steps to pay and the round is full or its time is over."""
        has_new_workers = outlook.num_staffed > outlook.num_intact
        if outlook.has_drops or has_new_workers:
            return True
        return outlook.steps > 0 and (outlook.all_finished or summary.seconds >= spec.rounds.seconds)

    def _check_steps(self) -> bool:
        """Check the replica's next step, if it has arrived. Return whether anything has changed."""
        return self._begin_checks() and bool(self.trackers) and self._check_replica(0)

    def _find_due_end(self) -> RoundEnd | None:
        snapshot = self._state.snapshot
        return decide_round_end(
            self._session.spec, snapshot.plan, snapshot.job, summary=self._summarize(), is_due=self.is_due
        )

    def _passes_last_audit(self) -> bool:
        """Audit one more step, and return whether the accepted steps still stand."""
        if not self.can_compute:  # The record ends the job, and no audit is possible.
            return True
        for tracker in self.trackers:
            if tracker.run_last_audit() is StepStatus.REFUSED:
                self._accuse(tracker)
                return False
        return True

    def _make_tracker(self, replica: ReplicaPlan) -> SoloTracker:
        return SoloTracker(self._context, self.start, replica, start=self._checkpoint)


class SoloTracker(GradientTracker):
    """A job's only replica.

    Attributes:
        states: The weights and the optimizer's state of each pipeline stage after the accepted steps.
    """

    def __init__(
        self, context: JobContext, snapshot: JobSnapshot, plan: ReplicaPlan, *, start: Sequence[Checkpoint]
    ) -> None:
        super().__init__(context, snapshot, plan, spec=context.session.spec, weights=[state.weights for state in start])
        self.states = list(start)
        # Each step that was not audited in all stages is a candidate for the last audit. Reservoir sampling keeps
        # only the chosen step in memory. Nothing that a worker can observe depends on that choice.
        self._num_candidates = 0
        self._candidate: SignedStep | None = None
        # A step without a gradient has no audit key, so its audit proves nothing. The spare is an unaudited step that
        # has all its keys. The spare takes memory only while the candidate lacks a key.
        self._spare: SignedStep | None = None

    def run_last_audit(self) -> StepStatus:
        """Audit one random step among the accepted steps that have had no audit.

        This happens even if other steps were drawn. A worker can notice those audits by the verifier's delays, and
        would otherwise be safe for the rest of the round.
        """
        candidate = self._candidate
        if candidate is not None and self.result().steps > 0:
            fault = self._context.checker.audit_step(candidate, range(len(self.members)))
            if self._spare and not fault:
                fault = self._audit_unproven(self._spare)
            if fault:
                return self._refuse(fault)
        # The round's message tells the workers that this audit is over. So later steps get an audit of their own.
        self._num_candidates = 0
        self._candidate = None
        self._spare = None
        return StepStatus.ACCEPTED

    def _take_step(self, step: SignedStep) -> StageFault | None:
        """Declare the updates without an audit key, and replay the optimizer with the published gradients."""
        keyless = [update for update in step.updates if not _has_key(update)]
        for update in keyless:  # An unsigned proof tells readers that this update cannot be proven.
            self._context.checker.proofs.publish(update.signed, key=None)
        # A step with a keyless stage cannot be the spare, but may be the only step that proves the other stages.
        if 0 < len(keyless) < len(step.updates):
            fault = self._audit_unproven(step)
            if fault:
                return fault

        states = []
        for model, state, update in zip(self._context.stages, self.states, step.updates, strict=True):
            gradient = update.claim.update.gradient
            assert gradient is not None
            try:
                states.append(apply_gradient(model, state, gradient, config=self._config, position=self.cursor))
            except NonFiniteError as error:
                return StageFault(stage=model.stage, cursor=self.cursor, reason=str(error))
        self.states = states
        self._weights = [state.weights for state in states]
        if not all(map(self._context.checker.has_passed, step.updates)):
            self._num_candidates += 1
            if secrets.randbelow(self._num_candidates) == 0:
                self._candidate = step
            if not keyless and (self._candidate is step or not self._spare):
                self._spare = step
        return None

    def _audit_unproven(self, step: SignedStep) -> StageFault | None:
        """Audit the stages of a step that have an audit key, and whose workers have no proof in this round yet."""
        checker = self._context.checker
        unproven = [update for update in step.updates if self.members[update.stage] not in checker.proven]
        return checker.audit_step(step, [update.stage for update in unproven if _has_key(update)])

    def _run_step(self) -> None:
        batch = self._step.batch
        train_pipeline_step(self._context.stages, self.states, batch, config=self._config, position=self.cursor)


def _has_key(update: SignedStepClaim) -> bool:
    return cast("UpdateMessage", update.signed.message).audit_key is not None
