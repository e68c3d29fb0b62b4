"""The storage plan of a job at the coordinator. The storage fee pays for it, and the quotas enforce it.

The plan has room for the slowest workers that accept the job, for a single staffed replica, and for several drops.
Without `keep_history`, only its messages grow with the steps, because a later checkpoint replaces the earlier blobs.
Sizes are in bytes. All functions are pure, and need no torch.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import StorageCaps
from sentinel_market.protocol.messages import MAX_MESSAGE_BYTES
from sentinel_market.protocol.rounds import max_round_steps, max_unrecorded_steps
from sentinel_market.train.config.boundaries import boundary_bytes
from sentinel_market.train.config.objectives import OBJECTIVES
from sentinel_market.train.config.spec import ParallelismSection, layers_per_stage, max_text_bytes, shard_bytes
from sentinel_market.utils.errors import Obstacle

CHECKPOINT_BYTES_PER_PARAMETER: Final = 12
"""A checkpoint holds each trained weight and its two moments in fp32."""
MIN_BLOB_BYTES: Final = 4096
"""A smaller blob counts as this much, which bounds the number of files."""
MESSAGE_BYTES: Final = 2048
"""The size limit of most kinds of message, including those of workers."""
KEEP_STEPS_SECONDS: Final = 86_400
"""Updates, evidence and intermediate checkpoints stay this long after a job's end, and while they can slash."""
KEEP_DATA_SECONDS: Final = 7 * 86_400
"""The training data stays this long after a job's end."""
KEEP_RESULT_SECONDS: Final = 30 * 86_400
"""A job's feed, its file, and its last and best checkpoint stay this long after its end."""
PLANNED_DROPS: Final = 4
"""The plan covers this many drops or restarts of each stage that throw all unrecorded work away."""
_MESSAGES_PER_ROUND: Final = 16
"""A verifier's passes, votes, cut, findings, reports and held-out losses in one round."""
_SWARM_LIVE_ROUNDS: Final = 4
"""A swarm's worker stores the blobs of this many rounds: its own, and those whose records await confirmation."""
_VOTE_SLOT_BYTES: Final = 512
_VERIFIER_MESSAGE_BYTES: Final = 8192


@dataclass(frozen=True)
class Usage:
    """An amount of storage: the bytes of blobs and messages, and the number of messages."""

    size: int
    messages: int

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.size + other.size, self.messages + other.messages)

    def __mul__(self, factor: int) -> Usage:
        return Usage(self.size * factor, self.messages * factor)

    def fits(self, limit: Usage) -> bool:
        """Return whether neither number is above that of the limit."""
        return self.size <= limit.size and self.messages <= limit.messages


@dataclass(frozen=True, kw_only=True)
class StoragePlan:
    """The storage quotas of a job's parties.

    Attributes:
        worker: The limit for one slot. Its worker may do all steps of the job.
        workers: The total of all honest workers, which the fee pays for.
        verifier: The limit for each verifier.
        takeover: That limit grows by this much whenever a slot is claimed again, which no plan can foresee.
    """

    submitter: Usage
    worker: Usage
    workers: Usage
    verifier: Usage
    takeover: Usage

    def total(self, num_verifiers: int) -> Usage:
        """Return the sum over all parties."""
        return self.submitter + self.workers + self.verifier * num_verifiers


def plan_storage(spec: JobSpec) -> StoragePlan:
    """Return the storage that an honest job needs at most."""
    num_stages, num_replicas = spec.parallelism.stages, spec.parallelism.replicas
    updates = spec.training.steps // spec.training.local_steps
    window = 1 if spec.is_swarm else max_unrecorded_steps(spec) + 1
    # After the coordinator has lost its storage, any party may be the one that uploads these again.
    restored = Usage(spec.data.size + 2 * checkpoint_bytes(spec), messages=0)

    lost = PLANNED_DROPS * window
    kept = count_kept_steps(spec) // spec.training.local_steps
    drops = PLANNED_DROPS * num_stages + num_stages * num_replicas
    # A worker may take `step_seconds` for each step. Each drop ends two rounds early.
    rounds = count_records(spec, step_seconds=spec.rounds.step_seconds) + 2 * drops + 3
    messages = _MESSAGES_PER_ROUND * rounds
    verifier_bytes = messages * _VERIFIER_MESSAGE_BYTES  # This also covers the manifests.
    if spec.is_swarm:
        # A record releases the blobs of its round. A worker may miss every other cut, and posts a qualifying step.
        live = _SWARM_LIVE_ROUNDS

        def slot_usage(count: int) -> Usage:
            sent = 2 * count + lost + 1
            return _step_usage(spec, sent, updates=sent if spec.rounds.keep_history else live, live_steps=live)

        worker = slot_usage(updates) + Usage(spec.data.size, messages=0)
        workers = slot_usage(math.ceil(updates / num_replicas)) * (num_stages * num_replicas) + restored
        # With a single staffed replica, each update is a round with a merged update. A vote lists all slots.
        verifier_bytes += (kept + lost) * _merged_bytes(spec) + rounds * _VOTE_SLOT_BYTES * num_stages * num_replicas
    else:
        # Activations are deleted once their step is recorded and confirmed, so two windows of them are stored at most.
        stage = _step_usage(spec, updates + lost, updates=kept + lost, live_steps=2 * window)
        worker, workers = stage + restored, stage * num_stages + restored

    # One checkpoint in `checkpoint_steps` is uploaded, and so are the best and the last.
    steps_per_upload = max(_steps_per_record(spec, spec.rounds.step_seconds), spec.rounds.checkpoint_steps)
    uploads = min(math.ceil(count_kept_steps(spec) / steps_per_upload) + PLANNED_DROPS + 3, updates + PLANNED_DROPS)
    verifier_bytes += uploads * checkpoint_bytes(spec) + (PLANNED_DROPS + num_replicas - 1) * evidence_bytes(spec)
    # A lease can cause two records, a report, and the upload of the newest and the best checkpoint of an idle job.
    takeover = Usage(_VERIFIER_MESSAGE_BYTES, messages=1) * (2 * _MESSAGES_PER_ROUND)
    takeover += Usage(evidence_bytes(spec) + 2 * checkpoint_bytes(spec), messages=0)
    return StoragePlan(
        submitter=restored + Usage(sharded_bytes(spec), messages=0),
        worker=worker,
        workers=workers,
        verifier=Usage(verifier_bytes, messages) + restored,
        takeover=takeover,
    )


def sharded_bytes(spec: JobSpec) -> int:
    """Return the size of all shards of the data. Only the submitter uploads them, after the job's acceptance."""
    return spec.data.shards * shard_bytes(spec.model.seq_len)


def count_kept_steps(spec: JobSpec) -> int:
    """Return the most steps whose updates, or a swarm's merged ones, the coordinator holds at a time."""
    if spec.rounds.keep_history:
        return spec.training.steps
    # Verifiers stop voting when their uploads are two intervals behind. By then one more round may be recorded, and
    # the coordinator deletes only when the next record is confirmed. The workers are a window ahead of that.
    window = max_unrecorded_steps(spec)
    round_steps = max_round_steps(spec) * spec.parallelism.replicas
    return min(spec.training.steps, 2 * spec.rounds.checkpoint_steps + 3 * round_steps + window)


def count_records(spec: JobSpec, *, step_seconds: float) -> int:
    """Return how many records pay for all steps, if a single replica works at this pace."""
    return math.ceil(spec.training.steps / _steps_per_record(spec, step_seconds))


def _steps_per_record(spec: JobSpec, step_seconds: float) -> int:
    steps_in_time = max(spec.training.local_steps, int(spec.rounds.seconds / step_seconds))
    return min(max_round_steps(spec), steps_in_time)


def round_bytes(spec: JobSpec) -> int:
    """Return the bytes that a worker must keep until the record of one round."""
    updates = min(max_round_steps(spec), spec.training.steps) // spec.training.local_steps
    return _step_usage(spec, updates, updates=updates, live_steps=updates).size


def verifier_disk_bytes(spec: JobSpec) -> int:
    """Return the disk that a swarm's verifier needs for a round's blobs, its checkpoints and its qualifying steps."""
    if not spec.is_swarm:
        return 0
    stage_bytes = spec.parallelism.replicas * round_bytes(spec) + _step_evidence_bytes(spec)
    # It has the recorded, the next, the evaluated and the best checkpoint, and one that it uploads.
    return spec.parallelism.stages * stage_bytes + 5 * checkpoint_bytes(spec) + 2 * _merged_bytes(spec)


def checkpoint_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the size of a checkpoint, with all its stages and its manifest."""
    return CHECKPOINT_BYTES_PER_PARAMETER * _max_parameters(spec) + (spec.parallelism.stages + 1) * MIN_BLOB_BYTES


def evidence_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the evidence of a report: the qualifying step and the false update."""
    return 2 * _step_evidence_bytes(spec)


def max_vote_bytes(num_slots: int, steps: int) -> int:
    """Return an upper bound on a vote: entries for each slot and audited step, and 8 kB of the EMA check's metrics."""
    return 16_384 + 2400 * num_slots + 16 * steps


def count_neighbours(parallelism: ParallelismSection) -> int:
    """Return the most stages to which one stage sends tensors: activations forward, and gradients backward."""
    return min(2, parallelism.stages - 1)


def count_worker_shares(num_slots: int) -> int:
    """Count a share for each slot's holder, one for its predecessor in the same round, and one for former workers.

    The blobs of former workers can be evicted. So whatever other workers upload, each present one keeps its share.
    """
    return 2 * num_slots + 1


def find_storage_excess(spec: JobSpec, num_verifiers: int, caps: StorageCaps) -> Obstacle | None:
    """Return an obstacle if the coordinator could refuse an upload of an honest party, so that no record would come.

    Half of a job's cap is for its workers, and half for the submitter and the verifiers.
    """
    plan, num_replicas = plan_storage(spec), spec.parallelism.replicas
    num_slots = spec.parallelism.stages * num_replicas
    inputs = spec.data.size + (checkpoint_bytes(spec) if spec.start.checkpoint else 0)
    vote = max_vote_bytes(num_slots, num_replicas if spec.is_swarm else max_round_steps(spec))
    smaller = "a lower --lora-rank" if spec.model.method == "lora" else "--method lora, or a smaller model"
    needs = [
        ("bytes of data", spec.data.size, caps.max_blob_bytes, "less data"),
        (
            "bytes before its acceptance",
            inputs,
            caps.max_unaccepted_job_bytes,
            "less data, or a coordinator with a higher --max-unaccepted-gb",
        ),
        ("bytes for its submitter", plan.submitter.size, caps.max_job_bytes // (2 * (1 + num_verifiers)), "less data"),
        ("bytes for a stage's checkpoint", _stage_checkpoint_bytes(spec), caps.max_blob_bytes, smaller),
        # This holds the step's gradient, losses, completions and activations, so it bounds each blob of a worker.
        ("bytes for a step's evidence", _step_evidence_bytes(spec), caps.max_blob_bytes, "a smaller --batch-size"),
        ("bytes for a vote", vote, MAX_MESSAGE_BYTES, "fewer workers" if spec.is_swarm else "fewer --round-steps"),
    ]
    # No cap could promise each of a large swarm's workers the room to do all steps alone.
    slot = Usage(plan.workers.size // num_slots, plan.workers.messages // num_slots) if spec.is_swarm else plan.worker
    for role, usage, num_shares in (
        ("worker", slot, 2 * count_worker_shares(num_slots)),
        ("verifier", plan.verifier, 2 * (1 + num_verifiers)),
    ):
        fewer = f"fewer --steps or {role}s"
        needs.append((f"bytes for a {role}", usage.size, caps.max_job_bytes // num_shares, f"{fewer}, or {smaller}"))
        needs.append((f"messages of a {role}", usage.messages, caps.max_job_messages // num_shares, fewer))
    for name, needed, limit, way_out in needs:
        if needed > limit:
            return Obstacle(
                f"the job may need {needed:,} {name}, and the coordinator allows {limit:,}", f"use {way_out}"
            )
    return None


def _stage_checkpoint_bytes(spec: JobSpec) -> int:
    return CHECKPOINT_BYTES_PER_PARAMETER * _max_stage_parameters(spec) + MIN_BLOB_BYTES


def _step_usage(spec: JobSpec, steps: int, *, updates: int, live_steps: int) -> Usage:
    """Return one stage's storage over `steps` steps, retaining `updates` updates and `live_steps` of activations."""
    # A middle stage may need two messages for each sequence: its activation forward, and its gradient backward.
    num_directions, training = min(2, spec.parallelism.stages - 1), spec.training
    messages = steps * (1 + num_directions * (training.num_microbatches if spec.is_swarm else training.batch_size))
    tensor_bytes = live_steps * num_directions * training.batch_size * _sequence_bytes(spec)
    return Usage(updates * _update_bytes(spec) + tensor_bytes + messages * MESSAGE_BYTES, messages)


def _step_evidence_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the evidence of one update, which has the rows of all its local steps."""
    # A step has the weights and the gradient in fp32, and each sequence's tokens, targets and losses.
    num_vectors = 2 + OBJECTIVES[spec.training.objective].uses_reference_model  # The reference may have an adapter.
    vector_bytes = 4 * num_vectors * _max_stage_parameters(spec)
    # Each of a stage's boundaries adds an activation and a gradient.
    num_tensors = 2 * min(2, spec.parallelism.stages - 1)
    sequence_bytes = 20 * spec.model.seq_len + MIN_BLOB_BYTES + num_tensors * _sequence_bytes(spec)
    text_bytes = max_text_bytes(spec.model, spec.training)
    sequence_bytes += (spec.training.local_steps - 1) * (8 * spec.model.seq_len + 4)
    return vector_bytes + spec.training.batch_size * sequence_bytes + text_bytes + 2 * MIN_BLOB_BYTES


def _max_parameters(spec: JobSpec) -> int:
    """Return an upper bound on the trained parameters of all stages. A swarm's is close, since it sets the disk."""
    stages, model = spec.parallelism.stages, spec.model
    if not spec.is_swarm:
        return stages * _max_stage_parameters(spec)
    return model.trained_in_stage(1) + (model.num_layers + stages) * (8192 + model.dim)


def _merged_bytes(spec: JobSpec) -> int:
    """Return an upper bound on a swarm's merged updates of one round."""
    return _max_parameters(spec) * (spec.training.merged_bits + 1) // 8 + spec.parallelism.stages * MIN_BLOB_BYTES


def _max_stage_parameters(spec: JobSpec) -> int:
    """Return an upper bound on a stage's trained parameters, with norms, biases and the padding of each tensor."""
    stages, model = spec.parallelism.stages, spec.model
    max_layers = layers_per_stage(model.num_layers, stages)[0]  # The first stage has the most layers.
    return model.trained_in_stage(stages) + (max_layers + 1) * (8192 + model.dim)


def _update_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the blob of one step: the quantized gradient, and the losses or the completions."""
    gradient_bytes = _max_stage_parameters(spec) * (spec.training.bits + 1) // 8  # The extra bit covers the scales.
    return (
        gradient_bytes
        + spec.training.batch_size * (spec.training.published_bytes(spec.model.seq_len) + 256)
        + 4 * (spec.training.local_steps - 1)  # Each local step has a loss.
        + MIN_BLOB_BYTES
    )


def _sequence_bytes(spec: JobSpec) -> int:
    """Return the size of the activation of one sequence, or of its gradient, as a blob of its own."""
    length = spec.model.seq_len
    return boundary_bytes(spec.training, (1, length, spec.model.dim), "forward") + 4 * length + MIN_BLOB_BYTES
