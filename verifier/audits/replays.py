"""Replay a swarm's update after its round is over, for `verifier.audits.auditor`.

The verifier's loop reads the claims from its disk. `replay_local_steps` or `find_false_claims` then runs in another
thread, so that downloads, checks and records go on meanwhile.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import cast

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.values.tensors import list_file_parts, load_tensors
from sentinel_market.node.outbox import read_blob
from sentinel_market.node.session import JobSession
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.messages import Signed, UpdateMessage, open_envelope
from sentinel_market.protocol.steps import SignedDigests
from sentinel_market.utils.errors import MalformedError, StoppedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.mapped import Blob, read_mapped
from sentinel_market.verification.periods import RecordedUpdate
from sentinel_market.verification.replay import StepTensors
from sentinel_market.verification.strikes import BoundaryTensors, Learner
from sentinel_market.verification.update_check import UpdateResult
from verifier.checkpoints.manager import CheckpointManager
from verifier.steps.checker import FailedAudit, StepChecker
from verifier.steps.collector import (
    ExpectedMessage,
    SignedPart,
    SignedStep,
    SignedStepClaim,
    StepCollector,
    StepSource,
)
from verifier.steps.context import JobContext
from verifier.steps.device import ReplayDevice
from verifier.steps.inbox import StoredStep, find_spool, find_stored_step, sync_stored_step
from verifier.steps.replica import SignedReplica, audit_replica


@dataclass(frozen=True)
class Audit:
    """An update to replay, and why. `flagged` has the stages' updates that the EMA check has flagged."""

    update: RecordedUpdate
    trigger: Trigger
    flagged: Sequence[UpdateResult] = ()


def keep_inputs(session: JobSession, update: str, checkpoints: CheckpointManager) -> None:
    """Prepare the later replay of the update with this digest, and flush its files to the disk. Skip a missing update.

    The weights are copied into the spool, so that their checkpoint with the optimizer's state can be deleted.
    """
    step = find_stored_step(session, update)
    if step is None:
        return
    path = find_spool(session) / step.weights_file
    if not path.exists():
        with suppress(MalformedError):  # The checkpoint is lost, which `read_kept_weights` reports.
            stages = checkpoints.read_weights(step.checkpoint)
            write_atomically(path, *list_file_parts({str(stage): weights for stage, weights in enumerate(stages)}))
    sync_stored_step(session, update, step)


def read_kept_weights(context: JobContext, step: StoredStep) -> list[Tensor]:
    """Return each stage's weights from `keep_inputs`. Raises MalformedError if they are lost."""
    try:
        blob = read_mapped(find_spool(context.session) / step.weights_file)
    except FileNotFoundError:
        raise MalformedError("its weights are gone") from None
    tensors = load_tensors(blob, max_tensors=len(context.stages), max_payload_bytes=len(blob))
    if tensors.keys() != {str(model.stage) for model in context.stages}:
        raise MalformedError("the file with its weights is damaged")
    return [tensors[str(model.stage)] for model in context.stages]


def read_stored_step(context: JobContext, update: str) -> SignedStep | SignedReplica:
    """Build the claims of the whole step that has the update with this digest, from the disk alone.

    Raises:
        MalformedError: A part of the step is gone or damaged.
    """
    session = context.session
    step = find_stored_step(session, update)
    if step is None or any(read_blob(find_spool(session), digest) is None for digest in step.blobs):
        raise MalformedError("this verifier has lost the update or its rows")
    if session.spec.training.has_local_steps:
        return _read_replica(context, step)
    spec, plan = session.spec, step.plan
    collector = StepCollector(
        session,
        context.stages,
        _StoredSource(session, step),
        spec=spec,
        batch=train_batch(spec, context.corpus, plan.replica, plan.cursor, position=plan.position),
        weights=read_kept_weights(context, step),
        previous=plan.previous,
    )
    collector.collect()
    if collector.missing:
        raise MalformedError("one of its blobs is gone")
    return collector.complete_step()


def _read_replica(context: JobContext, step: StoredStep) -> SignedReplica:
    updates = {stage: cast("Signed[UpdateMessage]", open_envelope(update)) for stage, update in step.updates.items()}
    steps = {stage: [cast("SignedDigests", open_envelope(item)) for item in own] for stage, own in step.steps.items()}
    # An accepted update states the class that its lease had in that round. A job of two classes has one stage.
    spec, plan = context.session.spec, step.plan
    if not steps:
        spec = spec.in_class(updates[0].message.claim.compute_class)
    batch = train_batch(spec, context.corpus, plan.replica, plan.cursor, position=plan.position)
    return SignedReplica(spec=spec, weights=read_kept_weights(context, step), batch=batch, steps=steps, updates=updates)


def replay_local_steps(
    checker: StepChecker,
    replica: SignedReplica,
    device: ReplayDevice,
    *,
    cancelled: threading.Event,
    learner: Learner | None = None,
) -> list[FailedAudit]:
    """Run `audit_replica`, and let the verifier's loop use the device between two steps.

    Args:
        learner: Gets one random microbatch of each step.

    Raises:
        StoppedError: `cancelled` is set, or the verifier is stopping.
        ProcessFailedError, JobUnavailableError: See `JobProcess.call`.
    """
    stages = device.stages_by_class[replica.spec.compute_class.id]
    assert replica.batch.local_steps is not None
    batches = replica.batch.local_steps.batches(training_config(replica.spec))

    def offer_device(_loss: float) -> None:
        if cancelled.is_set():
            raise StoppedError("the replay is cancelled")
        # Pausing is lazy: the replay's state is written to the disk only if the main loop needs its memory.
        for model in stages:
            model.pause_local_steps()
        device.lock.yield_turn()
        for model in stages:
            model.resume_local_steps()

    def learn(tensors: StepTensors) -> None:
        if learner is not None:
            microbatches = next(batches).microbatches
            index = secrets.randbelow(len(microbatches))
            activations = [tensors["forward", model.stage][index] for model in stages[:-1]]
            gradients = [tensors["backward", model.stage][index] for model in stages[1:]]
            learner.observe(BoundaryTensors(microbatches[index], activations, gradients), replica.weights[-1])

    return audit_replica(checker, replica, device, after_local_step=offer_device, on_step=learn)


def find_false_claims(checker: StepChecker, step: SignedStep, device: ReplayDevice) -> list[FailedAudit]:
    """Replay a synchronous step in all stages, because one stage's zeros would make its neighbours' true work free.

    Returns:
        The step's first false claim in causal order. That claim had true inputs, so a stage cannot get its neighbour
        slashed. If all claims are true, the list has each update whose audit key is wrong, and is usually empty.

    Raises:
        ProcessFailedError, JobUnavailableError, StoppedError: See `JobProcess.call`.
    """

    def replay(claim: SignedStepClaim) -> FailedAudit | None:
        audit = checker.replay(claim, device)
        return None if audit.passed else FailedAudit(claim, audit.result, audit.reason)

    wrong_keys = []
    for failed in filter(None, map(replay, step.updates)):
        if failed.result is not None:
            false_tensors = filter(None, map(replay, step.tensors))
            return [next(false_tensors, failed)]
        wrong_keys.append(failed)
    return wrong_keys


class _StoredSource(StepSource):
    """The messages of a stored step, with their blobs in the spool."""

    def __init__(self, session: JobSession, step: StoredStep) -> None:
        super().__init__(session, step.plan, (), step.plan.cursor)
        self._envelopes = dict(step.messages)

    def find(self, expected: ExpectedMessage) -> SignedPart:
        return cast("SignedPart", open_envelope(self._envelopes[expected]))

    def fetch(self, digest: str, max_bytes: int) -> Blob | None:  # noqa: ARG002 (the size was checked in its round)
        return read_blob(find_spool(self._session), digest)
