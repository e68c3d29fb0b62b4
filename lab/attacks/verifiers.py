"""Lazy verifiers, which take their pay and skip their audits. Each changes one part of the real verifier."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from sentinel_market.engine.values.codecs.gradients import digest_block_sums
from sentinel_market.protocol.messages import UpdateMessage
from sentinel_market.verification.audit import AuditResult
from sentinel_market.verification.proofs import derive_audit_key
from verifier.steps.checker import StepChecker
from verifier.steps.collector import SignedStepClaim
from verifier.steps.device import ReplayDevice

_UNSEEN = AuditResult(passed=True, reason="it was not replayed", result=None)


class NoReplays(StepChecker):
    """Runs the optimizer, and lets every audit pass."""

    def replay(self, *_: Any, **__: Any) -> AuditResult:
        return _UNSEEN


class ForwardOnly(StepChecker):
    """Runs an audit's forward passes, and guesses the step's secret from the published gradient."""

    def replay(self, claim: SignedStepClaim, device: ReplayDevice, **_: Any) -> AuditResult:
        stage, step, message = device.stages_by_class[claim.class_id][claim.stage], claim.claim, claim.signed.message
        stage.load_weights(step.weights)
        batches = step.batch.local_steps.batches(self._config) if step.batch.local_steps else [step.batch]
        for batch in batches:
            for microbatch in batch.microbatches:
                stage.compute_outputs([replace(microbatch, output_gradient=None)], self._config, None)
        if not isinstance(message, UpdateMessage) or not message.audit_key or step.update.gradient is None:
            return _UNSEEN
        key = derive_audit_key(digest_block_sums(step.update.gradient.dequantize()), message.job, message.worker)
        self.proofs.publish(claim.signed, key)
        return replace(_UNSEEN, key=key)


class PicksCheapest(StepChecker):
    """Replays only a pipeline's first stage. In a swarm, it is honest."""

    def replay(self, claim: SignedStepClaim, device: ReplayDevice, **options: Any) -> AuditResult:
        is_cheap = self._spec.is_swarm or claim.stage == 0
        return super().replay(claim, device, **options) if is_cheap else _UNSEEN
