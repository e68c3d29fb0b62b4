"""Estimates of the peak memory of a job's programs, in bytes. They assume that every sequence has the full length."""

from __future__ import annotations

from typing import Final

from sentinel_market.config.job import JobSpec
from sentinel_market.models.layout import flat_size, held_parameters, stage_layers
from sentinel_market.training.objectives import MAX_LOGITS

PROGRAM_BYTES: Final = 500 << 20
"""Python with torch and transformers."""

_FLOAT_BYTES: Final = 4
# A stage that would keep more activations than this computes each layer again in its backward pass.
_MAX_KEPT_BYTES: Final = 1 << 30
_LOGIT_COPIES: Final = 5
# An audit with noise also keeps the noise on the result of every module.
_NOISE_FACTOR: Final = 2.3
# Flat vectors of a worker: the module, its gradient and masks, two checkpoints, and an update on its way.
_WORKER_VECTORS: Final = 12
# Those of a verifier: the module and its masks, the recorded checkpoint, the next, and the blob of one of them.
_VERIFIER_VECTORS: Final = 12
# It also has a checkpoint and the screen's averages for each replica.
_REPLICA_VECTORS: Final = 4
_AUDIT_VECTORS: Final = 6


def needs_activation_checkpointing(spec: JobSpec, stage: int) -> bool:
    """Return whether programs build this stage with `checkpoint_activations=True`. That takes a third more time."""
    return _num_layers(spec, stage) * _layer_bytes(spec) > _MAX_KEPT_BYTES


def mapped_bytes(spec: JobSpec) -> int:
    """Return the size of the base in fp32. All processes of a machine share it."""
    return _base_bytes(spec, 0, 1)


def worker_bytes(spec: JobSpec) -> int:
    """Return the memory of a worker in the largest stage, with its part of the base."""
    stages = spec.parallelism.stages
    return max(_base_bytes(spec, stage, stages) + _private_worker_bytes(spec, stage) for stage in range(stages))


def verifier_bytes(spec: JobSpec) -> int:
    """Return the memory of a verifier during its most expensive audit, with the base."""
    stages = range(spec.parallelism.stages)
    copies = _VERIFIER_VECTORS + _REPLICA_VECTORS * spec.parallelism.replicas
    states = copies * sum(_vector_bytes(spec, stage) for stage in stages)
    audit = max(
        int(_NOISE_FACTOR * _pass_bytes(spec, stage)) + _AUDIT_VECTORS * _vector_bytes(spec, stage) for stage in stages
    )
    # It has the pipeline's tensors of one step, and the audit computes those of one stage twice more.
    tensors = (len(stages) + 3) * _boundary_bytes(spec)
    return PROGRAM_BYTES + mapped_bytes(spec) + spec.data.size + states + audit + tensors


def local_bytes(spec: JobSpec) -> int:
    """Return the memory of all workers and one verifier on one machine, where they share the base."""
    replica = sum(_private_worker_bytes(spec, stage) for stage in range(spec.parallelism.stages))
    return verifier_bytes(spec) + spec.parallelism.replicas * replica


def _private_worker_bytes(spec: JobSpec, stage: int) -> int:
    vectors = _WORKER_VECTORS * _vector_bytes(spec, stage)
    return PROGRAM_BYTES + spec.data.size + vectors + _pass_bytes(spec, stage) + 2 * _boundary_bytes(spec)


def _pass_bytes(spec: JobSpec, stage: int) -> int:
    """Return the peak of a forward and a backward pass. A stage has only one microbatch's activations at a time."""
    model, tokens, layers = spec.model, _microbatch_tokens(spec), _num_layers(spec, stage)
    activations = layers * _layer_bytes(spec)
    if needs_activation_checkpointing(spec, stage):
        activations = 2 * _layer_bytes(spec) + _FLOAT_BYTES * layers * tokens * model.dim
    if stage < spec.parallelism.stages - 1:
        return activations
    return activations + _FLOAT_BYTES * _LOGIT_COPIES * min(tokens * model.vocab_size, MAX_LOGITS)


def _layer_bytes(spec: JobSpec) -> int:
    """Return what autograd keeps of a microbatch in one layer: the attention mask, and the inputs of its operations."""
    model = spec.model
    floats_per_token = model.seq_len + 12 * model.dim + 3 * model.layer_weights // (2 * model.dim)
    return _FLOAT_BYTES * _microbatch_tokens(spec) * floats_per_token


def _boundary_bytes(spec: JobSpec) -> int:
    """Return the size of the activations and their gradients that pass between two stages in one step."""
    if spec.parallelism.stages == 1:
        return 0
    return 2 * _FLOAT_BYTES * spec.training.batch_size * spec.model.seq_len * spec.model.dim


def _base_bytes(spec: JobSpec, stage: int, num_stages: int) -> int:
    parameters = held_parameters(spec.model, stage, num_stages) if spec.model.digest else {}
    return _FLOAT_BYTES * sum(parameter.numel() for name, parameter in parameters.items() if ".lora_" not in name)


def _vector_bytes(spec: JobSpec, stage: int) -> int:
    return _FLOAT_BYTES * flat_size(spec.model, stage, spec.parallelism.stages)


def _microbatch_tokens(spec: JobSpec) -> int:
    return min(spec.training.microbatch_size, spec.training.batch_size) * spec.model.seq_len


def _num_layers(spec: JobSpec, stage: int) -> int:
    return len(stage_layers(spec.model, stage, spec.parallelism.stages))
