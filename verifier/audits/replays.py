"""Replay a swarm's update after its round is over, for `verifier.audits.auditor`.

The verifier's loop reads the claims, from its disk or from a peer's evidence. `find_false_claim` then runs in another
thread, so that downloads, checks and votes go on meanwhile.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import cast

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.values.tensors import list_file_parts, load_tensors
from sentinel_market.node.outbox import read_blob
from sentinel_market.node.session import JobSession
from sentinel_market.protocol.costs.storage import evidence_bytes
from sentinel_market.protocol.market import Job, Lease, LeaseId
from sentinel_market.protocol.messages import StepEvidence, TensorMessage, UpdateMessage, open_envelope
from sentinel_market.protocol.rounds import make_run_id
from sentinel_market.protocol.settlement import Sample
from sentinel_market.utils.errors import MalformedError, StoppedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.mapped import Blob, read_mapped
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
from verifier.steps.inbox import StoredStep, find_spool, find_stored_step, sync_stored_step


class MissingEvidenceError(MalformedError):
    """The coordinator lacks the tensors that a finding names."""


def keep_inputs(session: JobSession, update: str, checkpoints: CheckpointManager) -> None:
    """Keep the weights of the update with this digest, and flush its files to the disk. Skip a missing update."""
    step = find_stored_step(session, update)
    if step is not None:
        keep_weights(session, step, checkpoints)
        sync_stored_step(session, update, step)


def keep_weights(session: JobSession, step: StoredStep, checkpoints: CheckpointManager) -> None:
    """Copy a step's weights into the spool, so that its checkpoint with the optimizer's state can be deleted."""
    path = find_spool(session) / step.weights_file
    if not path.exists():
        with suppress(MalformedError):  # The checkpoint is lost, which `read_kept_weights` reports.
            stages = checkpoints.read_weights(step.checkpoint)
            write_atomically(path, *list_file_parts({str(stage): weights for stage, weights in enumerate(stages)}))


def read_kept_weights(context: JobContext, step: StoredStep) -> list[Tensor]:
    """Return each stage's weights from `keep_weights`. Raises MalformedError if they are lost."""
    try:
        blob = read_mapped(find_spool(context.session) / step.weights_file)
    except FileNotFoundError:
        raise MalformedError("its weights are gone") from None
    tensors = load_tensors(blob, max_tensors=len(context.stages), max_payload_bytes=len(blob))
    if tensors.keys() != {str(model.stage) for model in context.stages}:
        raise MalformedError("the file with its weights is damaged")
    return [tensors[str(model.stage)] for model in context.stages]


def read_stored_step(context: JobContext, update: str) -> SignedStep:
    """Build the claims of the whole step that has the update with this digest, from the disk alone.

    Raises:
        MalformedError: A part of the step is gone or damaged.
    """
    session = context.session
    step = find_stored_step(session, update)
    if step is None or any(read_blob(find_spool(session), digest) is None for digest in step.blobs):
        raise MalformedError("this verifier has lost the update or its rows")
    plan = step.plan
    source = _StoredSource(session, step)
    # The update was accepted, so it states the class that its lease had in that round.
    spec = session.spec.in_class(source.find(ExpectedMessage(0, "update")).message.claim.compute_class)
    collector = StepCollector(
        session,
        context.stages,
        source,
        spec=spec,
        batch=train_batch(spec, context.corpus, plan.replica, plan.cursor, position=plan.position),
        weights=read_kept_weights(context, step),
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
    if tensors is None:
        raise MissingEvidenceError("the coordinator lacks the evidence")
    claim = decode_evidence(tensors, model, config)
    require_signed_claim(model, claim, message.claim, config=config, class_id=spec.compute_class.id)
    return SignedStepClaim(model.stage, claim, cast("SignedPart", signed))


def require_step_of_sample(
    session: JobSession, job: Job, sample: Sample, *, claim: SignedStepClaim, round_number: int
) -> None:
    """Check that a claim is part of a step that a sample stands for.

    Otherwise one verifier and one worker could burn anybody's pay, and one false step could fail all later samples.

    Raises:
        MalformedError: The claim is not from that record, or not from a replica of the sample's account.
        RecoverableError: The chain does not answer.
    """
    market = session.participant.chain.market
    message = claim.signed.message
    if sample.covers(sample.worker, round_number):
        record = next(islice(market.iter_records(job), job.rounds - round_number, None))
        for start in range(0, len(record.work), job.terms.stages):
            members = [work.worker for work in record.work[start : start + job.terms.stages]]
            if message.worker not in members or message.run != make_run_id(job.id, record.parent, members):
                continue
            if any(market.get_lease(job.id, member).worker == sample.worker for member in members):
                return
    raise MalformedError("the evidence is not about a step of the sample")


def find_false_claim(
    context: JobContext,
    claims: Sequence[SignedStepClaim],
    tensors: Sequence[SignedStepClaim],
    *,
    worker: LeaseId | None,
    cancelled: threading.Event,
) -> FailedAudit | None:
    """Replay claims of one step. Return None if all are true, and otherwise the first false claim of the step.

    Args:
        claims: Usually the updates of all stages, because one stage's zeros would make its neighbours' true work free.
        tensors: The claims about the tensors between the stages, in causal order. The first false claim had true
            inputs, so a stage cannot get its neighbour slashed.
        worker: The worker whose pay is at stake. Another worker's wrong audit key does not spoil a true step.

    Raises:
        StoppedError: `cancelled` is set, or the verifier is stopping.
        ProcessFailedError, JobUnavailableError: See `JobProcess.call`.
    """
    checker = context.checker
    model = context.process.stages_by_class[claims[0].class_id][0]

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

    wrong_key = None
    for claim in claims:
        failed = replay(claim)
        if failed is None:
            continue
        if failed.result is not None:  # Without a result, only the audit key is wrong.
            false_tensors = filter(None, map(replay, tensors))
            return next(false_tensors, failed)
        if claim.signed.message.worker == worker:
            wrong_key = failed
    return wrong_key


class _StoredSource(StepSource):
    """The messages of a stored step, with their blobs in the spool."""

    def __init__(self, session: JobSession, step: StoredStep) -> None:
        super().__init__(session, step.plan, (), step.plan.cursor)
        self._envelopes = dict(step.messages)

    def find(self, expected: ExpectedMessage) -> SignedPart:
        return cast("SignedPart", open_envelope(self._envelopes[expected]))

    def fetch(self, digest: str, max_bytes: int) -> Blob | None:  # noqa: ARG002 (the size was checked in its round)
        return read_blob(find_spool(self._session), digest)
