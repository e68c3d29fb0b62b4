"""The evidence of a step as one safetensors file, with which anybody in the worker's compute class can replay the step.

A qualifying step has its own tensors. A reported step has the inputs of the whole replica, and the worker's messages.
"""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.engine.values.tensors import load_tensors, pop_prefixed, require_tensor, save_tensors, with_prefix
from sentinel_market.protocol.costs.storage import MESSAGE_BYTES
from sentinel_market.protocol.messages import Envelope
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.verification.claims import StepClaim, claim_tensors, merge_groups
from sentinel_market.verification.evidence_folder import max_payload_bytes
from sentinel_market.verification.rules import require_valid_claim, require_valid_local_steps

# These are the weights, the tokens, the targets, the position, the losses, and the gradient's codes and scales.
_MAX_CLAIM_TENSORS = 7


def encode_evidence(claim: StepClaim) -> Blob:
    """Return all tensors of a qualifying step as a safetensors file."""
    return save_tensors(merge_groups(claim_tensors(claim)))


def decode_evidence(data: Blob, model: Stage, config: TrainingConfig) -> StepClaim:
    """Parse the untrusted result of `encode_evidence`. The file may not be larger than one update of this job.

    Raises:
        MalformedError: The data is not the evidence of a well-formed step claim.
    """
    payload_bytes = max_payload_bytes(model.section, config, model.size)
    tensors = load_tensors(data, max_tensors=_MAX_CLAIM_TENSORS, max_payload_bytes=payload_bytes)
    weights = require_tensor(tensors.pop("weights.weights", None), "the weights", (model.size,), dtype=torch.float32)
    steps = _decode_local_steps(pop_prefixed("batch", tensors), config.batch_size * model.section.seq_len)
    step_losses = tensors.pop("losses.step_losses", None)
    parts = pop_prefixed("gradient", tensors)
    if tensors:
        raise MalformedError("the evidence holds a tensor that is not part of a claim")
    gradient = QuantizedGradient.from_tensors(parts, size=model.size, bits=config.bits)

    update = Update(gradient, num_steps=steps.num_steps, step_losses=step_losses)
    claim = StepClaim(weights, steps, update)
    require_valid_claim(model, claim, config)
    return claim


class _StepMessages(JsonModel):
    envelopes: list[Envelope]


def encode_replica_evidence(weights: Sequence[Tensor], batch: LocalSteps, envelopes: Sequence[Envelope]) -> Blob:
    """Return the weights of all stages, the rows of a round, and one worker's messages about its local steps."""
    messages = bytearray(_StepMessages(envelopes=list(envelopes)).to_bytes())
    tensors = with_prefix("weights", {str(stage): vector for stage, vector in enumerate(weights)})
    tensors |= with_prefix("batch", batch.to_tensors())
    return save_tensors(tensors | {"messages": torch.frombuffer(messages, dtype=torch.uint8)})


def decode_replica_evidence(
    data: Blob, stages: Sequence[Stage], config: TrainingConfig
) -> tuple[list[Tensor], LocalSteps, list[Envelope]]:
    """Parse the untrusted result of `encode_replica_evidence`. The caller must bound the size, and open the messages.

    Raises:
        MalformedError: The data does not hold the weights and rows of this job.
    """
    tensors = load_tensors(data, max_tensors=len(stages) + 4, max_payload_bytes=len(data))
    weights = [
        require_tensor(tensors.pop(f"weights.{model.stage}", None), "the weights", (model.size,), dtype=torch.float32)
        for model in stages
    ]
    steps = _decode_local_steps(pop_prefixed("batch", tensors), config.batch_size * stages[0].section.seq_len)
    require_valid_local_steps(stages[0], steps, config)
    messages = tensors.get("messages")
    max_bytes = config.local_steps * MESSAGE_BYTES
    if messages is None or messages.dtype != torch.uint8 or messages.numel() > max_bytes:
        raise MalformedError("the evidence lacks the worker's messages, or has too many")
    envelopes = _StepMessages.from_bytes(messages.numpy().tobytes()).envelopes
    return weights, steps, envelopes


def _decode_local_steps(tensors: Mapping[str, Tensor], step_tokens: int) -> LocalSteps:
    if tensors.keys() != {"tokens", "targets", "position"}:
        raise MalformedError("the evidence lacks the rows of its local steps")
    position = require_tensor(tensors["position"], "the position", (), dtype=torch.int64)
    num_steps = tensors["tokens"].numel() // step_tokens
    return LocalSteps(tensors["tokens"], tensors["targets"], int(position), num_steps)
