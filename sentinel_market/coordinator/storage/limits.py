"""Computes how much each *party* of a job (its submitter, a worker, a verifier or an arbitrator) may store.

These are pure functions of the job's terms on the chain, its job file, and the operator's caps. `database/usage.py`
enforces the limits. They cover signed messages and *blobs*, which are files such as data, gradients and checkpoints.

Every party has its own limit, so none can use up the space of another. Half of a job's cap is divided among the
submitter, the verifiers and the arbitrators. The other half is for all workers, past and present.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from sentinel_market.config.job import JobSpec, layers_per_stage
from sentinel_market.coordinator.settings import GB, CoordinatorSettings
from sentinel_market.protocol.market import Terms
from sentinel_market.protocol.messages import MAX_MESSAGE_BYTES
from sentinel_market.protocol.rounds import max_unrecorded_steps

MIN_BLOB_BYTES: Final = 4096
"""A smaller blob counts as this much, which bounds the number of files."""
_REPEATS: Final = 3
"""A step may be done this often, because restarts and changes of workers throw unrecorded work away."""
_MESSAGE_BYTES: Final = 2048
"""This is the size limit of most kinds of message, including those of workers."""
_SPARE_WORKERS: Final = 3
"""The workers' half has this many extra shares, for workers that have left."""


class Role(enum.StrEnum):
    """The role by which a party has access to a job."""

    SUBMITTER = "submitter"
    VERIFIER = "verifier"
    WORKER = "worker"
    ARBITRATOR = "arbitrator"


@dataclass(frozen=True)
class Party:
    """A participant of a job. `address` is the key of a worker, and the account of any other role."""

    role: Role
    address: str


@dataclass(frozen=True)
class Usage:
    """An amount of storage: the bytes of blobs and messages, and the number of messages."""

    size: int
    messages: int

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.size + other.size, self.messages + other.messages)

    def fits(self, limit: Usage) -> bool:
        """Return whether neither number is above that of the limit."""
        return self.size <= limit.size and self.messages <= limit.messages


_WORKER_USAGE_WITHOUT_JOB_FILE: Final = Usage(size=4 * GB, messages=100_000)


@dataclass(frozen=True, kw_only=True)
class StorageLimits:
    """The three limits that apply when a party stores something.

    Attributes:
        party: The limit for this party in this job.
        role: The limit for all parties of its role in this job.
        submitter_bytes: The limit for all jobs of this job's submitter.
    """

    party: Usage
    role: Usage
    submitter_bytes: int


class StorageLimitError(Exception):
    """A party may not store this much. The message says what it has used."""


def compute_storage_limits(
    role: Role,
    terms: Terms,
    spec: JobSpec | None,
    *,
    settings: CoordinatorSettings,
    num_arbitrators: int,
    num_slots: int = 1,
) -> StorageLimits:
    """Return the limits of a party. Without the job file, they follow from the terms and the operator's caps alone.

    Args:
        num_arbitrators: The number of arbitrators in the deployment.
        num_slots: The number of slots (places in the job) that a worker holds with one key. Each has its own share.
    """
    half_of_cap = Usage(settings.max_job_bytes // 2, settings.max_job_messages // 2)
    if role is Role.WORKER:
        num_shares = terms.stages * terms.replicas + _SPARE_WORKERS
        needed = _WORKER_USAGE_WITHOUT_JOB_FILE if spec is None else _estimate_worker_usage(spec)
    else:
        num_shares = 1 + len(terms.verifiers) + num_arbitrators
        needed = half_of_cap if spec is None else _estimate_verifier_usage(spec)
    party_limit = Usage(
        size=num_slots * min(needed.size, half_of_cap.size // num_shares),
        messages=num_slots * min(needed.messages, half_of_cap.messages // num_shares),
    )
    return StorageLimits(party=party_limit, role=half_of_cap, submitter_bytes=settings.max_account_bytes)


def max_message_bytes(kind: str, terms: Terms) -> int:
    """Return the size limit of a message's text, in bytes. A vote is the largest kind."""
    if kind == "vote":
        # A vote has entries for each slot (a stage of a replica), and lists the audited steps.
        return min(MAX_MESSAGE_BYTES, 8192 + 2400 * terms.stages * terms.replicas + 16 * terms.steps)
    return {"finding": 8192, "ruling": 3072}.get(kind, _MESSAGE_BYTES)


def _estimate_worker_usage(spec: JobSpec) -> Usage:
    """Return an upper bound on what one worker stores.

    A worker may do all steps. If the coordinator loses its storage, it may also upload the data and checkpoints again.
    """
    steps = _REPEATS * spec.training.steps + 16
    # In a pipeline, each sequence may need two messages: its activation forward, and its gradient backward.
    tensor_messages = 0 if spec.parallelism.stages == 1 else 2 * spec.training.batch_size
    messages = steps * (1 + tensor_messages)
    # Activations and their gradients are deleted once their step is recorded on the chain, so only some steps count.
    live_steps = _REPEATS * 2 * max_unrecorded_steps(spec) + 16
    tensor_bytes = live_steps * tensor_messages * _sequence_bytes(spec)
    reupload_bytes = spec.data.size + 2 * _checkpoint_bytes(spec)
    size = reupload_bytes + steps * _update_bytes(spec) + tensor_bytes + messages * _MESSAGE_BYTES
    return Usage(size, messages)


def _estimate_verifier_usage(spec: JobSpec) -> Usage:
    """Return an upper bound on what a verifier stores. It is also used for the submitter and the arbitrators.

    A verifier may vote after each step, each time with a checkpoint. It may also upload evidence against workers, and
    upload the workers' blobs again.
    """
    slots = spec.parallelism.stages * spec.parallelism.replicas
    votes = _REPEATS * spec.training.steps + 16 * slots + 64
    vote_bytes = _checkpoint_bytes(spec) + 8192
    # A step has the weights and the gradient in fp32, and the input, output and both gradients of each sequence.
    step_bytes = 8 * _max_stage_parameters(spec) + 4 * spec.training.batch_size * _sequence_bytes(spec)
    evidence_bytes = 2 * step_bytes  # It holds the qualifying step and the false one.
    reupload_bytes = spec.parallelism.stages * _estimate_worker_usage(spec).size
    size = votes * vote_bytes + 16 * slots * evidence_bytes + reupload_bytes
    return Usage(size, messages=4 * votes)


def _max_stage_parameters(spec: JobSpec) -> int:
    """Return an upper bound on a stage's trained parameters, with norms, biases and the padding of each tensor."""
    stages, model = spec.parallelism.stages, spec.model
    max_layers = layers_per_stage(model.num_layers, stages)[0]  # The first stage has the most layers.
    return model.trained_in_stage(stages) + (max_layers + 1) * (8192 + model.dim)


def _checkpoint_bytes(spec: JobSpec) -> int:
    """Return an upper bound on a checkpoint's size. A parameter takes 12 bytes: a weight and two Adam moments."""
    return spec.parallelism.stages * (12 * _max_stage_parameters(spec) + MIN_BLOB_BYTES) + MIN_BLOB_BYTES


def _update_bytes(spec: JobSpec) -> int:
    """Return an upper bound on the blob of one step: the quantized gradient, and the loss of each token."""
    gradient_bytes = _max_stage_parameters(spec) * (spec.training.bits + 1) // 8  # The extra bit covers the scales.
    return gradient_bytes + spec.training.batch_size * (4 * spec.model.seq_len + 256) + MIN_BLOB_BYTES


def _sequence_bytes(spec: JobSpec) -> int:
    """Return the size of the activation of one sequence, or of its gradient, as a blob of its own."""
    return 4 * spec.model.seq_len * (spec.model.dim + 1) + MIN_BLOB_BYTES
