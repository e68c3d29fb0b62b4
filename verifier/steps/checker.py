"""Run the EMA check on each step, audit the step if there is a trigger, and find the faulty stage.

A replica's tracker calls `StepChecker.check_step` for each complete step. Before a record, `audit_step` audits one more
random step of a single replica. A swarm's pay periods are replayed later, in `verifier.audits.auditor`.
"""

from __future__ import annotations

import logging
import secrets
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import StepCallback
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import EmaHistory, Reason, StepMessage, UpdateMessage, to_printable
from sentinel_market.protocol.rounds import audit_rate, number_step
from sentinel_market.utils.errors import ProcessFailedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.verification.audit import AuditResult, audit_claim
from sentinel_market.verification.draw import is_drawn
from sentinel_market.verification.ema_check import (
    FALSE_ALARMS_PER_ROUND,
    TARGET_FALSE_POSITIVE_RATE,
    EmaFlag,
    EmaResult,
    run_ema_check,
    update_baselines,
)
from sentinel_market.verification.ema_log import EmaLog, build_history, log_step
from sentinel_market.verification.ema_metrics import Baseline, TensorStream
from sentinel_market.verification.pipeline_metrics import Pipeline, PipelineInputs
from sentinel_market.verification.proofs import derive_audit_key
from sentinel_market.verification.rules import BrokenRuleError, find_broken_rule
from verifier.steps.collector import SignedStep, SignedStepClaim
from verifier.steps.device import ReplayDevice
from verifier.steps.proofs import ProofStore
from verifier.steps.qualifying import QualifyingSteps

log = logging.getLogger(__name__)

Triggers = Mapping[int, tuple[Trigger, str]]
"""For each stage to audit, the trigger and its details."""


@dataclass(frozen=True)
class FailedAudit:
    """A claim that differs from its replay. `result` is the replay's digest, or None for a wrong audit key."""

    claim: SignedStepClaim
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
    """The state of the verifier's checks in one job: the EMA check's baselines, and the secret for the draws.

    Args:
        stages_by_class: See `JobProcess`.

    Attributes:
        proofs: The store to which each replay of an update adds a proof.
        proven: The workers with an update that is proven in this round, before the round's record.
        flagged: The replicas with a step that the EMA check has flagged in this round.
        unaudited_flags: The flagged updates of this round whose audits come after the record, by their digests.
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
        self.flagged: set[int] = set()
        self.unaudited_flags: dict[str, EmaResult] = {}
        self.suspects_divergence = False
        self.main_device = ReplayDevice(stages_by_class)
        self.device = self.main_device.lock
        # Each audit that has begun and not passed leaves an empty file here, so a restart repeats the audit.
        self._folder = folder
        self._spec = spec
        self._stages = stages_by_class[spec.compute_class.id]
        self._qualifying_steps = qualifying_steps
        self._config = training_config(spec)
        # Workers must not know which steps are drawn for an audit, nor which rows the EMA check reads.
        self._secret = secrets.token_bytes(32)
        self._ema_offset = secrets.randbits(31)
        self._pipeline = None
        if len(self._stages) > 1:
            self._pipeline = Pipeline(self._stages, self._config, seed=secrets.randbits(31))
        self._baselines: dict[TensorStream, Baseline] = {}
        self._target_rate = TARGET_FALSE_POSITIVE_RATE
        self._ema_logs: dict[int, EmaLog] = defaultdict(dict)  # The key is the replica.
        # A round is checked again when a worker is accused. So remember the steps that have entered the
        # baselines, and the results of audits. Both are keyed by the digest of the signed message.
        self._learned: set[str] = set()
        self._results: dict[str, AuditResult] = {}

    def begin_round(self, num_replicas: int) -> None:
        """Forget the results of the previous round, and begin a round in which this many replicas work."""
        if self._config.replicas > 1:  # One verifier audits all replicas, so false alarms are limited per round.
            self._target_rate = FALSE_ALARMS_PER_ROUND / max(1, num_replicas)
        self.proven.clear()
        self.flagged.clear()
        self.unaudited_flags.clear()
        self._learned.clear()
        self._results.clear()

    def check_step(self, step: SignedStep, *, must_audit: Collection[LeaseId]) -> StageFault | None:
        """Run the EMA check on a step, audit each stage that has a trigger, and return the fault or None.

        If the job audits only after its records, only a broken rule triggers an audit, and `must_audit` is ignored.

        Args:
            must_audit: The stages of these workers are audited in any case.

        Raises:
            BrokenRuleError: An update of local steps has passed its audit, but breaks a rule.
        """
        ema_result = self._run_ema_check(step)
        ema_log = log_step(self._ema_logs[step.replica], step.cursor, ema_result)
        if self._spec.audits_only_after_records:
            self._ema_logs[step.replica] = ema_log
            return self._check_local_steps(step, ema_result)

        must_audit = set(must_audit)
        for claim in (*step.tensors, *step.updates):
            if (self._folder / claim.signed.digest).exists():  # An earlier audit of this claim began but never passed.
                must_audit.add(claim.signed.message.worker)
        triggers = {}
        for update in step.updates:
            trigger = self._find_trigger(update, ema_result, must_audit)
            if trigger:
                triggers[update.stage] = trigger
        fault = self._audit_stages(step, triggers, ema_log, flags=ema_result.flags)
        if fault:
            return fault

        for update in filter(self.has_passed, step.updates):
            self._qualifying_steps.add(update)
        # The baselines learn from each accepted step once, even if its round is checked again.
        if step.updates[0].signed.digest not in self._learned:
            self._learned.add(step.updates[0].signed.digest)
            self._ema_logs[step.replica] = ema_log
            self.learn(ema_result)
            if ema_result.flags:
                self.flagged.add(step.replica)
                number = number_step(self._spec, step.replica, step.cursor)
                log.info("Step %d: flagged by the EMA check, but passed its audit (%s).", number, ema_result.flags[0])
        return None

    def _run_ema_check(self, step: SignedStep) -> EmaResult:
        claims = [update.claim for update in step.updates]
        inputs = None
        if self._pipeline is not None:
            inputs = PipelineInputs.from_claims(self._pipeline, claims)
        published = [claim.update for claim in claims]
        return run_ema_check(self._baselines, published, offset=self._ema_offset, inputs=inputs)

    def _check_local_steps(self, step: SignedStep, ema_result: EmaResult) -> StageFault | None:
        """Audit an update of local steps if it breaks a rule. Keep a flag of the EMA check for a later audit."""
        (update,) = step.updates
        broken_rule = find_broken_rule(self._stages[0], update.claim, self._config)
        if broken_rule:
            if self._audit(update).passed:  # Every later update could break the rule too, and cost a whole replay.
                raise BrokenRuleError(broken_rule)
            return self._make_fault(update, Trigger.RULE, broken_rule)
        if ema_result.flags:
            self.flagged.add(step.replica)
            self.unaudited_flags[update.signed.digest] = ema_result
        else:
            self.learn(ema_result)
        return None

    def learn(self, ema_result: EmaResult) -> None:
        """Add a step to the EMA check's baselines. A flagged step must have passed its audit."""
        self._baselines = update_baselines(
            self._baselines, ema_result.observations, target_rate=self._target_rate, num_replicas=self._config.replicas
        )

    def replay(
        self, claim: SignedStepClaim, device: ReplayDevice, *, after_local_step: StepCallback = lambda _: None
    ) -> AuditResult:
        """Audit a claim and the address of its audit key. A failed audit is repeated once. Any thread may call this.

        An update that passes gets a proof. The proof has no signature if the update has no audit key.

        Raises:
            ProcessFailedError: The step is not deterministic here, so no worker could have matched the replay.
        """
        model = device.stages_by_class[claim.class_id][claim.stage]
        config = training_config(self._spec.in_class(claim.class_id))
        audit = partial(audit_claim, model, claim.claim, config, after_local_step=after_local_step)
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
        ema_log = self.get_ema_log(step.replica, range(step.cursor + 1))
        return self._audit_stages(step, dict.fromkeys(stages, (Trigger.RANDOM_AUDIT, "")), ema_log)

    def audit_tensors(self, tensors: Sequence[SignedStepClaim]) -> StageFault | None:
        """Audit the tensors of an incomplete step. Return the fault of the first false tensor, or None."""
        first_false = self._find_first_false(tensors)
        if first_false is None:
            return None
        return self._make_fault(first_false, Trigger.FOLLOW_UP, "a later stage could not go on")

    def get_ema_log(self, replica: int, cursors: range) -> EmaLog:
        """Return the EMA check's metrics of these steps of a replica. Steps that are no longer logged are skipped."""
        return {cursor: entry for cursor, entry in self._ema_logs[replica].items() if cursor in cursors}

    def is_drawn(self, message: StepMessage) -> bool:
        """Return whether the secret draw selects a worker's step. A swarm's updates are drawn after the record."""
        if self._spec.round_kind.has_pay_periods:
            return self._spec.audits_every_step
        return is_drawn(
            self._secret, str(message.worker), f"{message.run}/{message.cursor}", rate=audit_rate(self._spec)
        )

    def _find_trigger(
        self, update: SignedStepClaim, ema_result: EmaResult, must_audit: Collection[LeaseId]
    ) -> tuple[Trigger, str] | None:
        """Return the trigger of an update's audit and the details, or None if the update needs no audit."""
        worker = update.signed.message.worker
        if worker not in self._qualifying_steps:
            return Trigger.QUALIFYING_STEP, ""
        broken_rule = find_broken_rule(self._stages[update.stage], update.claim, self._config)
        if broken_rule:
            return Trigger.RULE, broken_rule
        flag = _find_flag(ema_result.flags, update.stage)
        if flag:
            # A flag taints the other stages too. No tainted value may enter the averages without an audit.
            return Trigger.EMA_CHECK, str(flag)
        if self.is_drawn(update.signed.message):
            return Trigger.RANDOM_AUDIT, ""
        return (Trigger.FOLLOW_UP, "") if worker in must_audit else None

    def _audit_stages(
        self, step: SignedStep, triggers: Triggers, ema_log: EmaLog, *, flags: Sequence[EmaFlag] = ()
    ) -> StageFault | None:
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
        history = build_history(ema_log, faulty.stage, _find_flag(flags, faulty.stage)) if ema_log else None
        return self._make_fault(faulty, trigger, details, ema=history)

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

    def _make_fault(
        self, claim: SignedStepClaim, trigger: Trigger, details: str, *, ema: EmaHistory | None = None
    ) -> StageFault:
        result = self._audit(claim)
        return StageFault(
            stage=claim.stage,
            cursor=claim.signed.message.cursor,
            reason=result.reason,
            trigger=trigger,
            details=details,
            audit=FailedAudit(claim, result.result, result.reason),
            ema=ema,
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
    return AuditResult(passed=False, reason="its audit key differs from the replay", result=None, has_wrong_key=True)


def _find_flag(flags: Sequence[EmaFlag], stage: int) -> EmaFlag | None:
    """Return the first flag of a stage, or else the first flag of the step."""
    for flag in flags:
        if flag.stream.stage == stage:
            return flag
    return flags[0] if flags else None
