"""Replay a swarm's update after its round is over, for `verifier.audits.draws`.

The verifier's loop reads the claims, from its disk or from a peer's evidence. `find_false_claim` then runs in another
thread, so that downloads, checks and votes go on meanwhile.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import cast

from sentinel_market.engine.steps.inputs import train_batch, training_config
from sentinel_market.node.session import JobSession
from sentinel_market.protocol.costs.storage import evidence_bytes
from sentinel_market.protocol.market import Lease
from sentinel_market.protocol.messages import StepEvidence, TensorMessage, UpdateMessage, open_envelope
from sentinel_market.utils.errors import MalformedError, StoppedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.verification.evidence import decode_evidence
from sentinel_market.verification.rules import require_signed_claim
from verifier.checkpoints.manager import CheckpointManager
from verifier.steps.checker import FailedAudit
from verifier.steps.collector import (
    ExpectedMessage,
    SignedPart,
    SignedStep,
    SignedStepClaim,
    StepCollector,
    StepSource,
)
from verifier.steps.context import JobContext
from verifier.steps.inbox import StoredStep, fetch_spooled


def read_stored_step(context: JobContext, step: StoredStep, checkpoints: CheckpointManager) -> SignedStep:
    """Build the claims of a step from the disk.

    Raises:
        MalformedError, ShardError: A part of the step is gone.
        CoordinatorUnavailableError: The coordinator does not answer.
    """
    session, plan = context.session, step.plan
    source = _StoredSource(session, step)
    # The update was accepted, so it states the class that its lease had in that round.
    spec = session.spec.in_class(source.find(ExpectedMessage(0, "update")).message.claim.compute_class)
    collector = StepCollector(
        session,
        context.stages,
        source,
        spec=spec,
        batch=train_batch(spec, context.corpus, plan.replica, plan.cursor, position=plan.position),
        weights=checkpoints.read_weights(step.checkpoint),
        previous=plan.previous,
    )
    collector.collect()
    if collector.missing:
        raise MalformedError("one of its blobs is gone")
    return collector.complete_step()


def read_evidence(context: JobContext, evidence: StepEvidence, accused: Lease) -> SignedStepClaim:
    """Download the claim that a peer calls false.

    Raises:
        MalformedError: The evidence is absent, or is not a claim that the accused worker has signed.
        CoordinatorUnavailableError: The coordinator does not answer.
    """
    session = context.session
    signed = open_envelope(evidence.message)
    message = signed.message
    if not isinstance(message, UpdateMessage | TensorMessage):
        raise MalformedError("the evidence is not about a step")
    if (signed.signer, message.job, message.worker) != (accused.key, accused.job, accused.id):
        raise MalformedError("the accused worker has not signed the evidence")
    spec = session.spec.in_class(message.claim.compute_class)
    model = context.stages[accused.id.slot % len(context.stages)]
    config = training_config(spec)
    tensors = session.fetch_blob(evidence.tensors, max_bytes=evidence_bytes(spec))
    claim = decode_evidence(tensors or b"", model, config)
    require_signed_claim(model, claim, message.claim, config=config, class_id=spec.compute_class.id)
    return SignedStepClaim(model.stage, claim, cast("SignedPart", signed))


def find_false_claim(
    context: JobContext, drawn: SignedStepClaim, tensors: Sequence[SignedStepClaim], *, cancelled: threading.Event
) -> FailedAudit | None:
    """Replay a claim. Return None for a true claim, and otherwise the first false claim of the step.

    Args:
        tensors: The claims about the tensors between the stages, in causal order. The first false claim had true
            inputs, so a stage cannot get its neighbour slashed.

    Raises:
        StoppedError: `cancelled` is set, or the verifier is stopping.
        ProcessFailedError, JobUnavailableError: See `JobProcess.call`.
    """
    checker = context.checker
    model = context.process.stages_by_class[drawn.class_id][0]

    def offer_device(_loss: float) -> None:
        if cancelled.is_set():
            raise StoppedError("the replay is cancelled")
        # Pausing is lazy: the replay's state is written to the disk only if the main loop needs its memory.
        model.pause_local_steps()
        checker.device.yield_turn()
        model.resume_local_steps()

    def replay(claim: SignedStepClaim) -> FailedAudit | None:
        audit = checker.replay(claim, after_local_step=offer_device)
        return None if audit.passed else FailedAudit(claim, audit.result, audit.reason)

    failed = replay(drawn)
    if failed is None:
        return None
    for claim in tensors:
        earlier = replay(claim)
        if earlier is not None:
            return earlier
    return failed


class _StoredSource(StepSource):
    """The messages of a stored step, with their blobs in the spool."""

    def __init__(self, session: JobSession, step: StoredStep) -> None:
        super().__init__(session, step.plan, (), step.plan.cursor)
        self._envelopes = dict(step.messages)

    def find(self, expected: ExpectedMessage) -> SignedPart:
        return cast("SignedPart", open_envelope(self._envelopes[expected]))

    def fetch(self, digest: str, max_bytes: int) -> Blob | None:
        return fetch_spooled(self._session, digest, max_bytes=max_bytes)
