"""Lazy verifiers, which take their pay and skip their audits. Each changes one part of the real verifier."""

from typing import Any

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.payloads import decode_gradient, max_update_bytes
from sentinel_market.engine.values.codecs.gradients import digest_block_sums
from sentinel_market.node.job.session import JobSession
from sentinel_market.verification.proofs import derive_audit_key
from verifier.audits.replica import AuditResult, Replayer, SignedReplica
from verifier.device import ReplayDevice


class NoReplays(Replayer):
    """Merges the updates, and lets every audit pass."""

    def audit(self, *_: Any, **__: Any) -> AuditResult:
        return AuditResult(failures=[], substitutes={})


class GuessesSecrets(Replayer):
    """Guesses the secret of each update from its published pseudo-gradient."""

    def __init__(self, session: JobSession) -> None:
        super().__init__(session)
        self._session = session

    def audit(self, replica: SignedReplica, device: ReplayDevice, **_: Any) -> AuditResult:
        config = training_config(replica.spec)
        for stage, signed in replica.updates.items():
            model, message = device.stages_by_class[replica.spec.compute_class.id][stage], signed.message
            blob = self._session.fetch_blob(message.blob, max_bytes=max_update_bytes(model, config))
            if blob is not None and message.audit_key:
                secret = digest_block_sums(decode_gradient(blob, model, config).dequantize())
                self.proofs.publish(signed, derive_audit_key(secret, message.job, message.worker))
        return AuditResult(failures=[], substitutes={})
