"""The storage plan of a job at the coordinator. The storage fee pays for it, and the quotas enforce it.

The plan has room for the slowest workers that accept the job, for a single staffed replica, and for several drops.
Without `keep_history`, only its messages grow with the steps. A later checkpoint replaces other blobs.
A pipeline with local steps stores a message for each stage and step, and no tensors, because those go through a relay.
Sizes are in bytes. All functions are pure, and need no torch.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final

from sentinel_market.engine.config.boundaries import boundary_bytes
from sentinel_market.engine.config.spec import ParallelismSection, shard_rows
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import StorageCaps
from sentinel_market.protocol.messages import MAX_FINDINGS, MAX_MESSAGE_BYTES
from sentinel_market.protocol.relay import max_tensor_bytes
from sentinel_market.protocol.rounds import max_round_steps, max_unrecorded_steps
from sentinel_market.protocol.settlement import OPEN_PERIODS_PER_SLOT
from sentinel_market.utils.errors import Obstacle

MIN_BLOB_BYTES: Final = 4096
"""Each blob uses at least this much of a quota, so the quota also bounds the number of files."""
MESSAGE_BYTES: Final = 2304
"""The size limit of most kinds of message, including those of workers."""
PROOF_BYTES: Final = 3328
"""The size limit of the proof of an audit, which holds a worker's message."""
KEEP_STEPS_SECONDS: Final = 86_400
"""Updates, evidence and intermediate checkpoints stay this long after a job's end, and while a slash is possible."""
KEEP_DATA_SECONDS: Final = 7 * 86_400
"""The training data stays this long after a job's end."""
KEEP_RESULT_SECONDS: Final = 30 * 86_400
"""A job's feed, its file, and its last, best and saved checkpoints stay this long after its end."""
PLANNED_DROPS: Final = 4
"""The plan allows each stage to lose all its unrecorded work this many times, through a drop or a restart."""
_MESSAGES_PER_ROUND: Final = 8
"""The verifier's messages in one round: about the round, and with reports, validation losses and generated texts."""
_CHECKED_UPDATES: Final = 8
"""The updates that a verifier keeps outside the open pay periods: flags, suspects of damage and running replays."""
_SWARM_WINDOW: Final = 2
"""The rounds of blobs that a swarm's worker stores: the current round, and a round whose record is unconfirmed."""
_VERIFIER_MESSAGE_BYTES: Final = 8192
"""A verifier's messages have at most this mean size. The allowance also covers its manifests."""
_ROUND_SLOT_BYTES: Final = 512
"""The bytes that each slot usually adds to the verifier's messages in one round."""
_FINDING_BYTES: Final = 6912
"""The largest `Finding`, with two texts that are all escapes, and a full history of the EMA check."""
_KEPT_MESSAGE_BYTES: Final = MESSAGE_BYTES + 256
"""A step message takes this much with its signature, on the verifier's disk and in evidence."""
_TOKEN_BYTES: Final = 20
"""Evidence has this much for each position of a sequence: the token, its target and its losses."""


@dataclass(frozen=True)
class Usage:
    """An amount of storage: the bytes of blobs and messages, and the number of messages."""

    size: int
    messages: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.size + other.size, self.messages + other.messages)

    def __mul__(self, factor: int) -> Usage:
        return Usage(self.size * factor, self.messages * factor)

    def fits(self, limit: Usage) -> bool:
        """Return whether neither number exceeds the limit."""
        return self.size <= limit.size and self.messages <= limit.messages


@dataclass(frozen=True, kw_only=True)
class StoragePlan:
    """The storage quotas of a job's parties.

    Attributes:
        worker: The limit for one slot. Its worker may do all steps of the job.
        workers: The total of all honest workers, which the fee pays for.
        verifier: The limit for the verifier.
        takeover: The verifier's limit grows by this much whenever a slot is claimed again, which no plan can foresee.
    """

    submitter: Usage
    worker: Usage
    workers: Usage
    verifier: Usage
    takeover: Usage

    @property
    def total(self) -> Usage:
        """The sum over all parties."""
        return self.submitter + self.workers + self.verifier


def plan_storage(spec: JobSpec) -> StoragePlan:
    """Return the storage that an honest job needs at most."""
    # All workers of a mixed job may take the portable class, and its longer time for a step.
    spec = replace(spec, rounds=replace(spec.rounds, step_seconds=spec.by_class[-1].rounds.step_seconds))
    num_replicas = spec.parallelism.replicas
    num_slots = spec.num_slots
    num_updates = spec.training.steps // min_update_steps(spec)
    # After the coordinator has lost its storage, any party may have to upload the data and two checkpoints again.
    restored = Usage(spec.data.size + 2 * checkpoint_bytes(spec))

    one_round = Usage(_VERIFIER_MESSAGE_BYTES, messages=1) * _MESSAGES_PER_ROUND + Usage(_ROUND_SLOT_BYTES * num_slots)
    # Workers may use their whole time limit. Each claim and each drop ends two rounds early.
    num_rounds = count_records(spec, step_seconds=spec.rounds.step_seconds) + 2 * (1 + PLANNED_DROPS) * num_slots
    step_proofs = Usage(PROOF_BYTES, messages=1) * spec.parallelism.stages
    stop = Usage(MESSAGE_BYTES, messages=1) if _has_step_messages(spec) else Usage(0)
    # A lease can cause two records, a report, the upload of an idle job's newest and best checkpoint, and the proofs of
    # a round that is not paid.
    report_bytes = _false_update_bytes(spec) if spec.round_kind.merges_updates else evidence_bytes(spec)
    takeover = one_round * 2 + Usage(report_bytes + 2 * checkpoint_bytes(spec))
    takeover += step_proofs * max_round_steps(spec) + stop * num_replicas
    # The planned takeovers also cover the first and the last records, with their checkpoints.
    verifier = restored + one_round * num_rounds + takeover * PLANNED_DROPS
    # Any update may be flagged and audited. A verifier with a new hot key sends all its proofs once more.
    verifier += step_proofs * 2 * num_updates
    verifier += stop * _count_sent_updates(spec, num_updates)  # It may stop each replica in each round.
    interval = max(_steps_per_record(spec, spec.rounds.step_seconds), spec.rounds.checkpoint_steps)
    verifier += Usage((_count_kept_steps(spec) // interval + spec.num_saves) * checkpoint_bytes(spec))
    if spec.round_kind.merges_updates:
        # If a single replica is staffed, every update becomes a merged update.
        num_merged = num_updates + num_replicas  # Each replica's share can end with a shorter update.
        interval_rounds = spec.checkpoint_rounds if spec.round_kind.checkpoints_by_rounds else interval
        if not spec.rounds.keep_history:  # See `_count_kept_steps`.
            num_merged = min(num_merged, 2 * interval_rounds + 3 + count_catch_up_updates(spec))
        elif spec.round_kind.checkpoints_by_rounds:
            verifier += Usage(num_merged // interval_rounds * checkpoint_bytes(spec))
        num_merged += PLANNED_DROPS + spec.num_saves  # A checkpoint is kept with the update that led to it.
        # Each slot may be reported. All reports of a stage and a class share one blob for the qualifying step.
        num_qualifying_steps = min(num_slots, spec.parallelism.stages * len(spec.classes))
        verifier += Usage(num_slots * report_bytes + num_qualifying_steps * _step_evidence_bytes(spec))
        verifier += Usage(num_merged * _merged_bytes(spec))
    return StoragePlan(
        submitter=restored + Usage(sharded_bytes(spec) + spec.tokenizer_bytes),
        worker=_plan_slot(spec, num_updates),
        workers=_plan_slot(spec, math.ceil(num_updates / num_replicas)) * num_slots,
        verifier=verifier,
        takeover=takeover,
    )


def _plan_slot(spec: JobSpec, num_updates: int) -> Usage:
    """Return the storage of a slot that is paid for this many updates."""
    window = _count_window(spec)
    lost = PLANNED_DROPS * window
    sent = _count_sent_updates(spec, num_updates)
    if spec.round_kind.merges_updates:
        # Each record releases the updates of its round, and the verifier restores lost checkpoints.
        kept_updates = sent if spec.rounds.keep_history else 2 * window
        kept_bytes = kept_updates * _update_bytes(spec)
    else:
        kept_bytes = (_count_kept_steps(spec) + lost) * _update_bytes(spec) + 2 * checkpoint_bytes(spec)
    blob_bytes = spec.data.size + kept_bytes
    if _has_step_messages(spec):
        # The lost rounds may be whole. Each round also has an update, a stop, and one step that does not count.
        num_steps = 2 * (num_updates + 1) * min_update_steps(spec) + lost * spec.training.local_steps
        num_messages = num_steps + 3 * sent
    else:
        # Each sequence may need its own message to each neighbour.
        num_messages = sent * (1 + count_neighbours(spec.parallelism) * spec.training.batch_size)
        # Activations are deleted once their step's record is confirmed, so at most two windows of them are stored.
        blob_bytes += 2 * window * _sent_tensor_bytes(spec)
    return Usage(blob_bytes + num_messages * MESSAGE_BYTES, num_messages)


def _count_window(spec: JobSpec) -> int:
    """Return the most updates of a slot that have no confirmed record."""
    return _SWARM_WINDOW if spec.round_kind.merges_updates else max_unrecorded_steps(spec) + 1


def _count_sent_updates(spec: JobSpec, num_paid: int) -> int:
    """Return the most updates that a slot sends for this many paid ones. It may be late in every second round."""
    return 2 * num_paid + PLANNED_DROPS * _count_window(spec)


def _has_step_messages(spec: JobSpec) -> bool:
    return spec.training.has_local_steps and spec.parallelism.stages > 1


def step_messages_bytes(spec: JobSpec) -> int:
    """Return an upper bound on one stage's step messages of a round, as the verifier and its evidence keep them."""
    return spec.training.local_steps * _KEPT_MESSAGE_BYTES if _has_step_messages(spec) else 0


def sharded_bytes(spec: JobSpec) -> int:
    """Return the storage of all shards of the data. Only the submitter uploads them, after the job's acceptance."""
    return spec.data.shards * max(spec.data.shard_bytes, MIN_BLOB_BYTES)


def _count_kept_steps(spec: JobSpec) -> int:
    """Return the most steps whose updates, or a swarm's merged updates, the coordinator holds at a time."""
    if spec.rounds.keep_history:
        return spec.training.steps
    # The verifier waits when its uploads are two intervals behind. By then one more round may be recorded, and
    # the coordinator deletes only when the next record is confirmed. The workers may be another `window` steps ahead.
    window = max_unrecorded_steps(spec)
    round_steps = max_round_steps(spec) * spec.parallelism.replicas
    return min(spec.training.steps, 2 * spec.rounds.checkpoint_steps + 3 * round_steps + window)


def count_records(spec: JobSpec, *, step_seconds: float) -> int:
    """Return how many records pay for all steps, if a single replica works at this pace."""
    return math.ceil(spec.training.steps / _steps_per_record(spec, step_seconds))


def _steps_per_record(spec: JobSpec, step_seconds: float) -> int:
    return min(max_round_steps(spec), max(1, int(spec.rounds.seconds / step_seconds)))


def min_update_steps(spec: JobSpec) -> int:
    """Return the steps in an update of the slowest worker that takes the job. It is 1 without local steps."""
    return min(spec.training.local_steps, _steps_per_record(spec, spec.rounds.step_seconds))


def round_bytes(spec: JobSpec) -> int:
    """Return the bytes that a worker must keep until the record of one round."""
    if _has_step_messages(spec):
        return _update_bytes(spec) + step_messages_bytes(spec)
    num_updates = max_round_steps(spec) // spec.training.local_steps
    return num_updates * (_update_bytes(spec) + _sent_tensor_bytes(spec))


def worker_disk_bytes(spec: JobSpec) -> int:
    """Return the disk that a worker needs beside the base model."""
    return round_bytes(spec) + temporary_disk_bytes(spec, spec.parallelism.stages)


def judge_disk_bytes(spec: JobSpec) -> int:
    """Return the disk that the replay of a report needs beside the base model."""
    # `pull_evidence` downloads the two steps only if as much room remains. The replay can then use that room.
    return evidence_bytes(spec) + max(evidence_bytes(spec), temporary_disk_bytes(spec))


def temporary_disk_bytes(spec: JobSpec, stages: int = 1) -> int:
    """Return the size of the unnamed files of local steps, for the whole model or the largest of `stages` stages.

    The files are in the cache folder. See `utils.mapped`.
    """
    if not spec.training.has_local_steps:
        return 0
    # A late worker has three checkpoints: its last complete one, and those before and after an outer step.
    # Each of these also fits into the space of one checkpoint: the weights after local steps together with their
    # pseudo-gradient, a verifier's merge, and a verifier's evidence.
    return 3 * checkpoint_bytes(spec, stages) + 2 * _merged_bytes(spec, stages)


def verifier_disk_bytes(spec: JobSpec) -> int:
    """Return the disk that a swarm's verifier needs for its blobs, pay periods, checkpoints and qualifying steps."""
    if not spec.round_kind.merges_updates:
        return 0
    # The verifier keeps the blobs of this round, and those of the previous round to audit flagged updates.
    shape = spec.parallelism
    stage_bytes = 2 * shape.replicas * round_bytes(spec)
    stage_bytes += len(spec.classes) * _step_evidence_bytes(spec) + temporary_disk_bytes(spec, shape.stages)
    if spec.training.has_local_steps:  # A paused replay saves its weights and up to two moments, with scales.
        stage_bytes += _tensor_bytes(spec, stages=shape.stages, bits=3 * 16 + 1)
    # There are five more checkpoints: the recorded, the next, the evaluated, the best, and the one being uploaded.
    return shape.stages * stage_bytes + 5 * checkpoint_bytes(spec) + 2 * _merged_bytes(spec) + _periods_bytes(spec)


def _periods_bytes(spec: JobSpec) -> int:
    """Return the disk for the updates that await a replay, each with its whole step, its rows and its weights."""
    training = spec.training
    # Just below the limit, every slot can still get a new account, which opens one more period.
    num_open = (OPEN_PERIODS_PER_SLOT + 1) * spec.num_slots
    num_kept = min(num_open + _CHECKED_UPDATES, training.steps)

    # The replay of a pipeline with local steps needs the messages of the steps and of the update, but no blob.
    stage_bytes = step_messages_bytes(spec) + MESSAGE_BYTES if _has_step_messages(spec) else round_bytes(spec)
    blobs = num_kept * spec.parallelism.stages * stage_bytes
    weights = num_kept * _tensor_bytes(spec, stages=1, bits=32)  # Each update may be from another round.
    shards_per_update = 1 + math.ceil(training.local_steps * training.batch_size / shard_rows(spec.model.seq_len))
    num_shards = min(num_kept * shards_per_update, spec.data.shards)
    return blobs + weights + num_shards * spec.data.shard_bytes


def checkpoint_bytes_per_parameter(local_steps: int) -> int:
    """Return the size of a trained weight with AdamW's two moments, or with the outer momentum of local steps."""
    return 8 if local_steps > 1 else 12


def checkpoint_bytes(spec: JobSpec, stages: int = 1) -> int:
    """Return an upper bound on a checkpoint with its manifest: the whole, or the largest of `stages` stages."""
    return _tensor_bytes(spec, stages=stages, bits=8 * checkpoint_bytes_per_parameter(spec.training.local_steps))


def count_catch_up_updates(spec: JobSpec) -> int:
    """Return how many updates, or merged updates of a swarm, are together no larger than a checkpoint."""
    training = spec.training
    bits = training.merged_bits if spec.round_kind.merges_updates else training.bits
    return 8 * checkpoint_bytes_per_parameter(training.local_steps) // (bits + 1)  # One bit is for scales.


def evidence_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the evidence of a report: the qualifying step and the false update."""
    return _step_evidence_bytes(spec) + _false_update_bytes(spec)


def max_round_message_bytes(num_slots: int) -> int:
    """Return an upper bound on a `RoundMessage`: the EMA check's metrics, entries for each slot, and the findings."""
    return 16_384 + 2400 * num_slots + _FINDING_BYTES * min(num_slots, MAX_FINDINGS)


def count_neighbours(parallelism: ParallelismSection) -> int:
    """Return the most stages to which one stage sends tensors: activations forward, and gradients backward."""
    return min(2, parallelism.stages - 1)


def count_worker_shares(num_slots: int) -> int:
    """Return the number of shares into which the workers' storage is divided.

    Each slot has a share for its holder and a share for its previous holder. All former workers have one more.
    The blobs of former workers can be evicted. So whatever other workers upload, each holder keeps its share.
    """
    return 2 * num_slots + 1


def find_storage_excess(spec: JobSpec, caps: StorageCaps, *, uploads_start: bool = True) -> Obstacle | None:
    """Return an obstacle if the coordinator could refuse an upload of an honest party, so that no record would come.

    Half of a job's cap is for its workers, and half for the submitter and the verifier.

    Args:
        uploads_start: Whether a starting checkpoint has to be uploaded. The coordinator can copy one of any size.
    """
    plan = plan_storage(spec)
    num_slots = spec.num_slots
    inputs = spec.data.size + (checkpoint_bytes(spec) if spec.start.checkpoint and uploads_start else 0)
    stage_checkpoint = checkpoint_bytes(spec, spec.parallelism.stages)
    # A step's evidence holds its gradient, losses and activations, so it bounds every blob of a worker.
    largest_blob = max(spec.data.size, stage_checkpoint, _step_evidence_bytes(spec), _false_update_bytes(spec))
    # The workers' half has at most three shares for each slot, and the other half one share for each party.
    workers = plan.workers * 3
    others = Usage(max(plan.verifier.size, plan.submitter.size), plan.verifier.messages) * 2
    smaller = "less data, --method lora with a low --lora-rank"
    shorter = "fewer --steps or workers, or a coordinator with a higher --max-job-gb"
    needs = (
        (
            inputs,
            caps.max_unaccepted_job_bytes,
            "bytes before its acceptance",
            "less data, or a coordinator with a higher --max-unaccepted-gb",
        ),
        (
            largest_blob,
            caps.max_blob_bytes,
            "bytes for its data, a checkpoint or a step",
            f"{smaller}, a smaller --batch-size, or a coordinator with a higher --max-blob-gb",
        ),
        (
            max_round_message_bytes(num_slots),
            MAX_MESSAGE_BYTES,
            "bytes for the message of a round",
            "fewer workers",
        ),
        (
            2 * max(workers.size, others.size),
            caps.max_job_bytes,
            "bytes",
            f"{smaller}, rarer checkpoints (--save-steps), {shorter}",
        ),
        (
            2 * max(workers.messages, others.messages),
            caps.max_job_messages,
            "messages",
            shorter,
        ),
        (
            2 * _relay_bytes(spec),
            caps.max_relay_bytes,
            "bytes in the relay",
            "a smaller --batch-size, fewer --activation-bits, or a coordinator with a higher --max-relay-gb",
        ),
    )
    for needed, limit, unit, way_out in needs:
        if needed > limit:
            return Obstacle(
                f"the job may need {needed:,} {unit}, and the coordinator allows {limit:,}", f"use {way_out}"
            )
    return None


def _relay_bytes(spec: JobSpec) -> int:
    """Return the tensors of two steps of all replicas. They must fit the job's share, which is half of the relay."""
    if not spec.training.has_local_steps:
        return 0
    step_tensors = 2 * (spec.parallelism.stages - 1) * spec.training.num_microbatches
    return 2 * spec.parallelism.replicas * step_tensors * max_tensor_bytes(spec)


def _tensor_bytes(spec: JobSpec, *, stages: int, bits: int) -> int:
    """Return an upper bound on the files with `bits` for each trained parameter of the largest of `stages` stages."""
    model = spec.model
    num_files = spec.parallelism.stages + 1
    # The estimate of the parameters leaves out norms, biases and the padding of each tensor.
    margin = (model.num_layers + spec.parallelism.stages) * (8192 + model.dim)
    return (model.trained_in_stage(stages) + margin) * bits // 8 + num_files * MIN_BLOB_BYTES


def _update_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the blob of one update: its gradient and its losses."""
    training = spec.training
    gradient = _tensor_bytes(spec, stages=spec.parallelism.stages, bits=training.bits + 1)  # One bit is for scales.
    sequence_bytes = 4 * spec.model.seq_len + 256  # Each position has a loss in fp32.
    step_loss_bytes = 4 * training.local_steps  # Each local step adds one loss in fp32.
    return gradient + training.batch_size * sequence_bytes + step_loss_bytes


def _merged_bytes(spec: JobSpec, stages: int = 1) -> int:
    """Return an upper bound on a swarm's merged updates of one round: all, or the largest of `stages` stages."""
    return _tensor_bytes(spec, stages=stages, bits=spec.training.merged_bits + 1)


def _sent_tensor_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the tensors that a stage sends in a step, if each sequence is a blob of its own."""
    length = spec.model.seq_len
    sequence = boundary_bytes(spec.training, (1, length, spec.model.dim), "forward") + 4 * length + MIN_BLOB_BYTES
    return count_neighbours(spec.parallelism) * spec.training.batch_size * sequence


def _step_evidence_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the evidence of one update, with the tensors that its stage has sent and received."""
    training = spec.training
    # The evidence has the weights in fp32, and the quantized gradient.
    vectors = _tensor_bytes(spec, stages=spec.parallelism.stages, bits=32 + training.bits + 1)
    return vectors + _rows_bytes(spec) + 2 * _sent_tensor_bytes(spec)


def _false_update_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the evidence of the reported update. A whole replica's replay needs all its weights."""
    if not _has_step_messages(spec):
        return _step_evidence_bytes(spec)
    return _tensor_bytes(spec, stages=1, bits=32) + _rows_bytes(spec) + step_messages_bytes(spec)


def _rows_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the rows of an update in evidence."""
    training = spec.training
    return training.batch_size * (training.local_steps * _TOKEN_BYTES * spec.model.seq_len + MIN_BLOB_BYTES)
