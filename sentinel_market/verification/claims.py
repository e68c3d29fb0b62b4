"""Step claims and their digests.

The worker signs only the digests from `digest_claim`. A verifier builds the same claim, compares the digests, and can
then replay the step. This is unrelated to claiming a slot on chain.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass

import blake3
import torch
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.batches import Batch, Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput, present_tensors
from sentinel_market.engine.values.tensors import digest_tensors, with_prefix
from sentinel_market.protocol.messages import ClaimDigests


@dataclass(frozen=True)
class StepClaim:
    """A worker's statement that `update` is the result of `weights` on `batch`.

    Attributes:
        weights: The trained weights of the worker's pipeline stage, as one flat fp32 vector.
        batch: The tokens and targets, with the codes that came from the neighbouring stages, or the rows of all
            local steps.
        update: The outputs of each microbatch, and the quantized gradient. A tensor that is sent to another stage has a
            claim of its own, with one microbatch and no gradient.
    """

    weights: Tensor
    batch: Batch
    update: Update


def claim_tensors(claim: StepClaim) -> dict[str, dict[str, Tensor]]:
    """Return all tensors of a step claim by name, grouped by the field of `ClaimDigests` that binds them."""
    batch = claim.batch
    batch_tensors = _collect_tensors(batch.microbatches, "tokens", "targets")
    batch_tensors["num_targets"] = torch.tensor(batch.num_targets)
    if batch.local_steps is not None:
        batch_tensors |= with_prefix("local_steps", batch.local_steps.to_tensors())
    return {
        "weights": {"weights": claim.weights},
        "batch": batch_tensors,
        "received": _collect_tensors(batch.microbatches, "activation", "output_gradient"),
        **_update_tensors(claim.update),
    }


def _update_tensors(update: Update) -> dict[str, dict[str, Tensor]]:
    step_losses = {} if update.step_losses is None else {"step_losses": update.step_losses}
    return {
        "losses": _collect_tensors(update.outputs, "losses") | step_losses,
        "sent": _collect_tensors(update.outputs, "activation", "input_gradient"),
        "gradient": {} if update.gradient is None else update.gradient.to_tensors(),
    }


def digest_update(update: Update) -> str:
    """Return one digest of all outputs of a step, as 64 hex digits. It is the secret of the step's replay key.

    A worker that repeats a reported step publishes the true `ClaimDigests`, which must not reveal this digest. So it
    hashes the tensors, and not their digests. It also prefixes their names. Otherwise it would equal
    `ClaimDigests.sent` for a claim whose only output is an activation.
    """
    return digest_tensors(merge_groups(_update_tensors(update)))


def merge_groups(groups: dict[str, dict[str, Tensor]]) -> dict[str, Tensor]:
    """Return the tensors of all groups, named like `sent.activation.0`."""
    tensors: dict[str, Tensor] = {}
    for group, members in groups.items():
        tensors |= with_prefix(group, members)
    return tensors


def digest_weights(weights: Tensor) -> str:
    """Return the digest of a claim's weights, as 64 hex digits."""
    return digest_tensors({"weights": weights})


def digest_claim(
    model: Stage, claim: StepClaim, config: TrainingConfig, *, class_id: str, weights_digest: str | None = None
) -> ClaimDigests:
    """Return the digests that a worker signs, and that verifiers and judges compute again.

    Args:
        class_id: The id of the compute class in which the step is computed.
        weights_digest: A cached `digest_weights(claim.weights)`, which saves hashing them again.
    """
    settings = asdict(config, dict_factory=_with_canonical_numbers)
    setup = json.dumps([asdict(model.section), model.stage, model.num_stages, settings], sort_keys=True)
    digests = {group: digest_tensors(tensors) for group, tensors in claim_tensors(claim).items() if group != "weights"}
    digests["weights"] = weights_digest or digest_weights(claim.weights)
    return ClaimDigests(compute_class=class_id, setup=blake3.blake3(setup.encode()).hexdigest(), **digests)


def digest_start(
    model: Stage,
    weights: Tensor,
    batch: Batch,
    config: TrainingConfig,
    *,
    class_id: str,
    weights_digest: str | None = None,
) -> str:
    """Return the digest of what a pipeline stage begins a round with: its settings, its weights and all rows.

    Args:
        class_id, weights_digest: As in `digest_claim`.
    """
    claim = StepClaim(weights, batch, Update((), None))
    digests = digest_claim(model, claim, config, class_id=class_id, weights_digest=weights_digest)
    return blake3.blake3(json.dumps(asdict(digests)).encode()).hexdigest()


def _with_canonical_numbers(fields: list[tuple[str, object]]) -> dict[str, object]:
    """Write 1.0 as 1, so that equal settings give equal JSON and the same digest."""
    canonical = dict(fields)
    for name, value in fields:
        if isinstance(value, float) and value.is_integer():
            canonical[name] = int(value)
    return canonical


def _collect_tensors(items: Sequence[Microbatch | MicrobatchOutput], *fields: str) -> dict[str, Tensor]:
    """Return these fields of all items, named like `tokens.0`. Fields that are None are left out."""
    tensors = {}
    for index, item in enumerate(items):
        for field, tensor in present_tensors(item).items():
            if field in fields:
                tensors[f"{field}.{index}"] = tensor
    return tensors
