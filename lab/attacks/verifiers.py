"""Lazy verifiers, which take their pay and skip their audits. Each changes one part of the real verifier."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from sentinel_market.engine.values.codecs.gradients import digest_block_sums
from sentinel_market.network.transport.client import RequestRefusedError
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.messages import (
    AuditMessage,
    Message,
    UpdateMessage,
    VoteMessage,
    sign_message,
)
from sentinel_market.verification.audit import AuditResult
from sentinel_market.verification.proofs import derive_audit_key
from verifier.rounds.votes import sign_record
from verifier.steps.checker import StepChecker
from verifier.steps.collector import SignedStepClaim

_UNSEEN = AuditResult(passed=True, reason="it was not replayed", result=None)


class EmaCheckOnly(StepChecker):
    """Runs the EMA check and the optimizer, and lets every audit pass."""

    def replay(self, *_: Any, **__: Any) -> AuditResult:
        return _UNSEEN


class ForwardOnly(StepChecker):
    """Runs an audit's forward passes, and guesses the step's secret from the published gradient."""

    def replay(self, claim: SignedStepClaim, **_: Any) -> AuditResult:
        stage, step, message = self._stages[claim.stage], claim.claim, claim.signed.message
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

    def replay(self, claim: SignedStepClaim, **options: Any) -> AuditResult:
        is_cheap = self._spec.is_swarm or claim.stage == 0
        return super().replay(claim, **options) if is_cheap else _UNSEEN


def copy_messages(copier: Participant, messages: Iterable[Message]) -> None:
    """Sign another verifier's records, and post its proofs: as they are, and under the copier's account."""
    copies: list[Message] = []
    for message in messages:
        if isinstance(message, VoteMessage):
            copies.append(message.model_copy(update={"signature": sign_record(copier, message.record)}))
        elif isinstance(message, AuditMessage):
            copies += [message, message.model_copy(update={"verifier": copier.account})]
    for copy in copies:
        with suppress(RequestRefusedError):
            copier.coordinator.post_message(copy.job, sign_message(copier.key, copy).envelope)
