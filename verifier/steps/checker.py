"""Audit a step if there is a trigger, and find the faulty stage.

A replica's tracker calls `StepChecker.check_step` for each complete step. Before a record, `audit_step` audits one more
random step of a single replica. A swarm's pay periods are replayed later, in `verifier.audits.auditor`.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import EmaHistory, Reason, StepMessage, UpdateMessage, to_printable
from sentinel_market.protocol.rounds import audit_rate
from sentinel_market.utils.errors import ProcessFailedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.verification.audit import AuditResult, audit_claim
from sentinel_market.verification.draw import is_drawn
from sentinel_market.verification.proofs import derive_audit_key
from sentinel_market.verification.rules import find_broken_rule
from verifier.steps.collector import SignedOutput, SignedStep, SignedStepClaim
from verifier.steps.device import ReplayDevice
from verifier.steps.proofs import ProofStore
from verifier.steps.qualifying import QualifyingSteps

WRONG_AUDIT_KEY: Final = "its audit key differs from the replay"

Triggers = Mapping[int, tuple[Trigger, str]]
"""For each stage to audit, the trigger and its details."""


@dataclass(frozen=True)
class FailedAudit:
    """A claim that differs from its replay. `result` is the replay's digest, or None for a wrong audit key."""

    claim: SignedStepClaim | SignedOutput
    result: str | None
    reason: str


@dataclass(frozen=True, kw_only=True)
class StageFault:
    """A refused step, for which the worker of a stage loses its slot.

    Attributes:
        cursor: The step that is refused.
        reason: The defect, as a phrase for logs and findings.
        trigger: The trigger of the check.
        details: The EMA check's figures, or the broken rule.
        audit: The failed audit, or None if the step is refused without an audit.
        ema: The history of the metric that the web page plots.
    """

    stage: int
    cursor: int
    reason: str
    trigger: Trigger = Trigger.RULE
    details: str = ""
    audit: FailedAudit | None = None
    ema: EmaHistory | None = None

    def to_drop(self) -> Reason:
        """Return the reason for dropping the worker."""
        return Reason(cause=Cause.FAULT, details=to_printable(self.reason))


class StepChecker:
    """The state of the verifier's checks in one job: the results of this round's audits, and the secret for the draws.

    Args:
        stages_by_class: See `JobProcess`.

    Attributes:
        proofs: The store to which each replay of an update adds a proof.
        proven: The workers with an update that is proven in this round, before the round's record.
        suspects_divergence: Whether a replay has given NaN or Inf, so that a swarm must test its newest weights.
        main_device: The stages on which the verifier checks, merges and evaluates.
        device: The lock of `main_device`, which every computation on its stages holds.
    """

    def __init__(
        self,
        spec: JobSpec,
        stages_by_class: Mapping[str, Sequence[Stage]],
        qualifying_steps: QualifyingSteps,
        *,
        folder: Path,
        proofs: ProofStore,
    ) -> None:
        self.proofs = proofs
        self.proven: set[LeaseId] = set()
        self.suspects_divergence = False
        self.main_device = ReplayDevice(stages_by_class)
        self.device = self.main_device.lock
        # Each audit that has begun and not passed leaves an empty file here, so a restart repeats the audit.
        self._folder = folder
        self._spec = spec
        self._stages = stages_by_class[spec.compute_class.id]
        self._qualifying_steps = qualifying_steps
        self._config = training_config(spec)
        # Workers must not know which steps are drawn for an audit.
        self._secret = secrets.token_bytes(32)
        # A round is checked again when a worker is accused. So remember the results of audits, by the digest of the
        # signed message.
        self._results: dict[str, AuditResult] = {}

    def begin_round(self) -> None:
        """Forget the results of the previous round."""
        self.proven.clear()
        self._results.clear()

    def check_step(self, step: SignedStep, *, must_audit: Collection[LeaseId]) -> StageFault | None:
        """Audit each stage of a step that has a trigger, and return the fault or None.

        Args:
            must_audit: The stages of these workers are audited in any case.
        """
        must_audit = set(must_audit)
        for claim in (*step.tensors, *step.updates):
            if (self._folder / claim.signed.digest).exists():  # An earlier audit of this claim began but never passed.
                must_audit.add(claim.signed.message.worker)
        triggers = {}
        for update in step.updates:
            trigger = self._find_trigger(update, must_audit)
            if trigger:
                triggers[update.stage] = trigger
        fault = self._audit_stages(step, triggers)
        if fault:
            return fault

        for update in filter(self.has_passed, step.updates):
            self._qualifying_steps.add(update)
        return None

    def replay(self, claim: SignedStepClaim, device: ReplayDevice) -> AuditResult:
        """Audit a claim and the address of its audit key. A failed audit is repeated once. Any thread may call this.

        An update that passes gets a proof. The proof has no signature if the update has no audit key.

        Raises:
            ProcessFailedError: The step is not deterministic here, so no worker could have matched the replay.
        """
        model = device.stages_by_class[claim.class_id][claim.stage]
        config = training_config(self._spec.in_class(claim.class_id))
        audit = partial(audit_claim, model, claim.claim, config)
        with device.lock:
            first = audit()
            result = _check_audit_key(claim.signed.message, first)
            if not result.passed and audit() != first:
                raise ProcessFailedError("two replays of the same step differ")
        if result.has_diverged:
            self.suspects_divergence = True
        if result.passed and isinstance(claim.signed.message, UpdateMessage):
            self.proofs.publish(claim.signed, result.key)
        return result

    def has_passed(self, claim: SignedStepClaim) -> bool:
        """Return whether a claim has passed an audit in this round, even before the round was checked again."""
        result = self._results.get(claim.signed.digest)
        return result is not None and result.passed

    def audit_step(self, step: SignedStep, stages: Iterable[int]) -> StageFault | None:
        """Audit these stages of a step that `check_step` has accepted, and return the fault if a stage fails."""
        return self._audit_stages(step, dict.fromkeys(stages, (Trigger.RANDOM_AUDIT, "")))

    def audit_tensors(self, tensors: Sequence[SignedStepClaim]) -> StageFault | None:
        """Audit the tensors of an incomplete step. Return the fault of the first false tensor, or None."""
        first_false = self._find_first_false(tensors)
        if first_false is None:
            return None
        return self._make_fault(first_false, Trigger.FOLLOW_UP, "a later stage could not go on")

    def is_drawn(self, message: StepMessage) -> bool:
        """Return whether the secret draw selects a worker's step. A swarm's updates are drawn after the record."""
        if self._spec.round_kind.has_pay_periods:
            return self._spec.audits_every_step
        return is_drawn(
            self._secret, str(message.worker), f"{message.run}/{message.cursor}", rate=audit_rate(self._spec)
        )

    def _find_trigger(self, update: SignedStepClaim, must_audit: Collection[LeaseId]) -> tuple[Trigger, str] | None:
        """Return the trigger of an update's audit and the details, or None if the update needs no audit."""
        worker = update.signed.message.worker
        if worker not in self._qualifying_steps:
            return Trigger.QUALIFYING_STEP, ""
        broken_rule = find_broken_rule(self._stages[update.stage], update.claim, self._config)
        if broken_rule:
            return Trigger.RULE, broken_rule
        if self.is_drawn(update.signed.message):
            return Trigger.RANDOM_AUDIT, ""
        return (Trigger.FOLLOW_UP, "") if worker in must_audit else None

    def _audit_stages(self, step: SignedStep, triggers: Triggers) -> StageFault | None:
        """Audit the stages that have a trigger. After a failure, blame the step's first false claim in causal order.

        The blamed claim had true inputs, so a stage cannot get its neighbour slashed by sending false tensors.
        """
        failed = self._find_first_false([update for update in step.updates if update.stage in triggers])
        if failed is None:
            return None
        # A wrong audit key is no violation. So a false claim of the step is blamed before any wrong key.
        # If only keys are wrong, the first wrong key is blamed, whichever stage was drawn.
        suspects = (claim for claim in (*step.tensors, *step.updates) if not self._audit(claim).has_wrong_key)
        faulty = self._find_first_false(suspects) or self._find_first_false(step.updates) or failed
        # The faulty stage has no trigger if only the audit of another stage has revealed the fault.
        trigger, details = triggers.get(faulty.stage, (Trigger.FOLLOW_UP, f"stage {failed.stage} has failed its audit"))
        return self._make_fault(faulty, trigger, details)

    def _find_first_false(self, claims: Iterable[SignedStepClaim]) -> SignedStepClaim | None:
        return next((claim for claim in claims if not self._audit(claim).passed), None)

    def _audit(self, claim: SignedStepClaim) -> AuditResult:
        """Audit a step claim, or return the result from earlier in this round. Raises as `replay` does."""
        digest = claim.signed.digest
        if digest not in self._results:
            write_atomically(self._folder / digest, b"")
            result = self.replay(claim, self.main_device)
            if result.passed:
                (self._folder / digest).unlink()
            if result.key:
                self.proven.add(claim.signed.message.worker)
            self._results[digest] = result
        return self._results[digest]

    def _make_fault(self, claim: SignedStepClaim, trigger: Trigger, details: str) -> StageFault:
        result = self._audit(claim)
        return StageFault(
            stage=claim.stage,
            cursor=claim.signed.message.cursor,
            reason=result.reason,
            trigger=trigger,
            details=details,
            audit=FailedAudit(claim, result.result, result.reason),
        )


def _check_audit_key(message: StepMessage, audit: AuditResult) -> AuditResult:
    """Add the audit key to the result of a true update. Fail the audit if the message states another address."""
    if not audit.passed or not isinstance(message, UpdateMessage):
        return audit
    key = derive_audit_key(audit.secret, message.job, message.worker) if audit.secret else None
    address = key.address if key else None
    if message.audit_key == address:
        return replace(audit, key=key)
    # An honest machine may differ in a last bit that quantization hides. A result of None prevents a report.
    return AuditResult(passed=False, reason=WRONG_AUDIT_KEY, result=None, has_wrong_key=True)
