"""Keep the inputs of a replay after its round is over, and read them again, for `verifier.audits.auditor`."""

from contextlib import suppress
from dataclasses import dataclass
from typing import cast

from torch import Tensor

from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.values.tensors import list_file_parts, load_tensors
from sentinel_market.node.job.outbox import read_blob
from sentinel_market.node.job.session import JobSession
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.messages import Signed, UpdateMessage, open_envelope
from sentinel_market.protocol.steps import SignedDigests
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import exists, write_atomically
from sentinel_market.utils.mapped import read_mapped
from sentinel_market.verification.periods import RecordedUpdate
from sentinel_market.verification.strikes import Outlier
from verifier.audits.replica import SignedReplica
from verifier.audits.spool import StoredReplica, find_spool, find_stored_replica, sync_stored_replica
from verifier.checkpoints.manager import CheckpointManager
from verifier.context import JobContext


@dataclass(frozen=True)
class Audit:
    """An update to replay, and why. `outliers` has what the EMA check has seen of its stages."""

    update: RecordedUpdate
    trigger: Trigger
    outliers: tuple[Outlier, ...] = ()


def keep_inputs(session: JobSession, update: str, checkpoints: CheckpointManager) -> None:
    """Prepare the later replay of the update with this digest, and flush the files to the disk. Skip a missing update.

    The weights are copied into the spool, so that their checkpoint with the optimizer's state can be deleted.
    """
    stored = find_stored_replica(session, update)
    if stored is None:
        return
    path = find_spool(session) / stored.weights_file
    if not exists(path):
        with suppress(MalformedError):  # The checkpoint is lost, which `read_kept_weights` reports.
            stages = checkpoints.read_weights(stored.checkpoint)
            write_atomically(path, *list_file_parts({str(stage): weights for stage, weights in enumerate(stages)}))
    sync_stored_replica(session, update, stored)


def read_kept_weights(context: JobContext, stored: StoredReplica) -> list[Tensor]:
    """Return each stage's weights from `keep_inputs`. Raises MalformedError if the weights are lost."""
    try:
        blob = read_mapped(find_spool(context.session) / stored.weights_file)
    except FileNotFoundError:
        raise MalformedError("its weights are gone") from None
    tensors = load_tensors(blob, max_tensors=len(context.stages), max_payload_bytes=len(blob))
    if tensors.keys() != {str(model.stage) for model in context.stages}:
        raise MalformedError("the file with its weights is damaged")
    return [tensors[str(model.stage)] for model in context.stages]


def read_stored_replica(context: JobContext, digest: str) -> SignedReplica:
    """Build the claims of the replica whose `RecordedUpdate` has this digest, from the disk alone.

    Raises:
        MalformedError: The replica's messages, rows or weights are gone or damaged.
    """
    session = context.session
    stored = find_stored_replica(session, digest)
    if stored is None or any(read_blob(find_spool(session), shard) is None for shard in stored.shards):
        raise MalformedError("this verifier has lost the update or its rows")
    updates = {stage: cast("Signed[UpdateMessage]", open_envelope(update)) for stage, update in stored.updates.items()}
    steps = {stage: [cast("SignedDigests", open_envelope(item)) for item in own] for stage, own in stored.steps.items()}
    # An accepted update states the class that its lease had in that round. A job of two classes has one stage.
    spec, plan = session.spec, stored.plan
    if not steps:
        spec = spec.in_class(updates[0].message.claim.compute_class)
    batch = train_batch(spec, context.corpus, plan.replica, plan.cursor, position=plan.position)
    return SignedReplica(
        spec=spec, weights=read_kept_weights(context, stored), batch=batch, steps=steps, updates=updates
    )
