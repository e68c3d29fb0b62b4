"""Rebuilds a job's weights from the signed updates, and audits some steps. This is `sentinel model verify --replay`.

It needs a result that was written with `--with-updates`. The optimizer is replayed on each round's updates, and the
checkpoint must have the digest that the round record names. An audit also recomputes the step, which needs a machine of
the job's compute class.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from sentinel_market.node.job_process import JobProcess
from sentinel_market.protocol.market import NO_CHECKPOINT
from sentinel_market.protocol.messages import MAX_INDEX_BYTES, UpdateMessage
from sentinel_market.submitter.receipt import Receipt, read_receipt
from sentinel_market.submitter.records import RecordedRound, StepId, describe_steps
from sentinel_market.submitter.updates import UPDATES_FILE, index_updates, read_update_file, recorded_updates
from sentinel_market.train.compute.device import Devices
from sentinel_market.train.config.manifest import CheckpointManifest, with_manifest
from sentinel_market.train.config.spec import shard_bytes
from sentinel_market.train.engine.checkpoint import Checkpoint, apply_gradient
from sentinel_market.train.engine.codecs.gradients import QuantizedGradient
from sentinel_market.train.engine.inputs import read_corpus, train_batch, training_config
from sentinel_market.train.engine.merge import Contribution, apply_merged, merge_updates
from sentinel_market.train.engine.payloads import decode_gradient, decode_update, encode_merged, max_update_bytes
from sentinel_market.train.engine.stage import Stage, StageLayout
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.train.models.base_model import require_base_model
from sentinel_market.train.models.layout import get_parameter_specs
from sentinel_market.train.output.blobs import read_blob, read_checkpoints
from sentinel_market.train.output.record import read_record
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, MalformedError, RewardError
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.rules import find_false_scores, require_signed_claim


@dataclass(frozen=True)
class ReplayResult:
    """The steps that were computed again, and one sentence for each thing that is wrong."""

    audited: tuple[StepId, ...]
    problems: tuple[str, ...]


def replay_result(folder: Path, *, num_audits: int = 0, device: str = "cpu") -> ReplayResult:
    """Rebuild every recorded checkpoint of a result bit for bit.

    The model's files are not read. `find_changes` compares them with the last checkpoint.

    Args:
        num_audits: The number of random steps to audit. The rebuild alone works on any machine.

    Raises:
        ConfigError: The folder has no updates, a file or the base is missing, a pipeline is to be audited, or
            this machine lacks the compute class for an audit.
    """
    receipt = read_receipt(folder)
    if receipt is None:
        raise ConfigError(f"{folder} is from a local run, which keeps no updates; leave out --replay and --audit")
    if not receipt.with_updates:
        raise ConfigError(
            f"{folder} has no updates; get them with `sentinel job pull {receipt.job_number} FOLDER --with-updates`"
        )
    if num_audits and receipt.spec.parallelism.stages > 1:
        raise ConfigError(
            f"job {receipt.job_number} cannot be audited afterwards, because the activations between its "
            f"{receipt.spec.parallelism.stages} stages were deleted after each round; use --replay without --audit"
        )
    require_base_model(read_record(folder).model)
    spec = receipt.spec
    with ExitStack() as cleanup:
        models: Sequence[StageLayout]
        if num_audits:
            try:
                models = cleanup.enter_context(JobProcess(spec, [0], Devices(device), role="worker")).stages
            except ConfigError as error:
                raise ConfigError(f"job {receipt.job_number} cannot be audited here: {error}") from None
        else:
            stages = spec.parallelism.stages
            models = [
                StageLayout(spec.model, stage, stages, get_parameter_specs(spec.model, stage, stages))
                for stage in range(stages)
            ]
        try:
            replay = _Replay(folder, receipt, models)
            drawn = _draw_steps(replay.rounds, num_audits)
            replay.rebuild_checkpoints(drawn)
        except (MalformedError, NonFiniteError) as error:
            return ReplayResult(audited=(), problems=(str(error),))
    return ReplayResult(audited=tuple(sorted(drawn)), problems=tuple(replay.failed_audits))


def _draw_steps(rounds: Sequence[RecordedRound], count: int) -> set[StepId]:
    """Return up to `count` recorded steps, drawn so that no worker can predict them."""
    steps = [step for round_ in rounds for step in round_.steps()]
    return set(secrets.SystemRandom().sample(steps, min(count, len(steps))))


class _Replay:
    """The inputs of a replay. Its methods raise MalformedError if the weights do not follow from them."""

    def __init__(self, folder: Path, receipt: Receipt, models: Sequence[StageLayout]) -> None:
        self.folder = folder
        self.spec = spec = receipt.spec
        self.config = training_config(spec)
        self.rounds = receipt.rounds()
        self.failed_audits: list[str] = []
        data = read_blob(folder, spec.data.digest, max_bytes=spec.data.size)
        self.corpus = read_corpus(spec, data, partial(read_blob, folder, max_bytes=shard_bytes(spec.model.seq_len)))
        keys = {signer.worker: signer.key for signer in receipt.signers}
        self.updates = index_updates(read_update_file(folder / UPDATES_FILE), self.rounds, keys)
        self.models = models

    def rebuild_checkpoints(self, drawn: Collection[StepId]) -> None:
        """Go through all rounds, and compare the state after each with its record."""
        merged: Sequence[str] = ()
        if start := self.spec.start.checkpoint:
            checkpoints = read_checkpoints(self.folder, self.spec, start)
            merged = CheckpointManifest.from_bytes(read_blob(self.folder, start, max_bytes=MAX_INDEX_BYTES)).updates
        else:
            checkpoints = [Checkpoint.initial(model, self.spec.seed) for model in self.models]
        for round_ in self.rounds:
            if round_.record.checkpoint == NO_CHECKPOINT and not round_.record.work:  # Training has not begun.
                continue
            if round_.record.work:
                results = [self._replay_round(model, checkpoints[model.stage], round_, drawn) for model in self.models]
                checkpoints = [checkpoint for checkpoint, _ in results]
                merged = [digest for _, digest in results if digest is not None]
            manifest = with_manifest([checkpoint.to_bytes() for checkpoint in checkpoints], merged)[-1]
            if digest_blob(manifest) != round_.record.checkpoint:
                raise MalformedError(f"the checkpoint of record {round_.number} does not follow from the updates")

    def _replay_round(
        self, model: StageLayout, checkpoint: Checkpoint, round_: RecordedRound, drawn: Collection[StepId]
    ) -> tuple[Checkpoint, str | None]:
        """Return a stage's state after a round, and in a swarm the digest of its merged update. Audit the `drawn`."""
        config, contributions = self.config, []
        for replica in round_.plan.replicas:
            for signed in recorded_updates(self.updates, round_, replica, stage=model.stage):
                message = signed.message
                if (replica.replica, message.cursor) in drawn:
                    assert isinstance(model, Stage)
                    self._audit(model, checkpoint, message)
                load = partial(self._read_gradient, model, message)
                if self.spec.is_swarm:
                    batch = train_batch(self.spec, self.corpus, replica.replica, message.cursor)
                    contributions.append(Contribution.for_batch(batch, load, config))
                else:
                    checkpoint = apply_gradient(model, checkpoint, load(), config=config, position=message.cursor)
        if not contributions:
            return checkpoint, None
        merged = merge_updates(contributions, config)
        steps = range(round_.plan.recorded_steps, sum(round_.record.cursors))
        return apply_merged(model, checkpoint, merged, config=config, steps=steps), digest_blob(encode_merged(merged))

    def _read_update(self, model: StageLayout, message: UpdateMessage) -> bytes:
        return read_blob(self.folder, message.blob, max_bytes=max_update_bytes(model, self.config))

    def _read_gradient(self, model: StageLayout, message: UpdateMessage) -> QuantizedGradient:
        return decode_gradient(self._read_update(model, message), model, self.config)

    def _audit(self, model: Stage, checkpoint: Checkpoint, message: UpdateMessage) -> None:
        step = (message.replica, message.cursor)
        batch = train_batch(self.spec, self.corpus, *step)
        update = decode_update(self._read_update(model, message), model, batch, config=self.config)
        claim = StepClaim(checkpoint.weights, batch, update)
        require_signed_claim(model, claim, message.claim, config=self.config, class_id=self.spec.compute_class.id)
        if reason := self._find_defect(model, claim):
            name = describe_steps([step], self.spec)
            self.failed_audits.append(f"the update of {name} fails its audit: {reason}")

    def _find_defect(self, model: Stage, claim: StepClaim) -> str | None:
        """Audit a step, grade it again in the sandbox, and return how it differs, or None."""
        audit = audit_claim(model, claim, self.config)
        try:
            return find_false_scores(claim, self.config) if audit.passed else audit.reason
        except RewardError as error:
            return str(error)
