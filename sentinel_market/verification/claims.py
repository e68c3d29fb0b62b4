"""Step claims and their digests.

The worker signs only the digests from `digest_claim`. A verifier builds the same claim, compares the digests, and can
then replay the step. This is unrelated to claiming a slot on chain.
"""

import json
from dataclasses import asdict, dataclass

import blake3
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.tensors import digest_tensors, with_prefix
from sentinel_market.protocol.messages import ClaimDigests


@dataclass(frozen=True)
class StepClaim:
    """A worker's statement that `update` is the result of `weights` on `batch`.

    Attributes:
        weights: The trained weights of the worker's pipeline stage, as one flat fp32 vector.
        batch: The rows of all local steps.
        update: The quantized pseudo-gradient, and in the last stage the loss of each step.
    """

    weights: Tensor
    batch: LocalSteps
    update: Update


def claim_tensors(claim: StepClaim) -> dict[str, dict[str, Tensor]]:
    """Return all tensors of a step claim by name, grouped by the field of `ClaimDigests` that binds them."""
    return {"weights": {"weights": claim.weights}, "batch": claim.batch.to_tensors(), **_update_tensors(claim.update)}


def _update_tensors(update: Update) -> dict[str, dict[str, Tensor]]:
    return {
        "losses": {} if update.step_losses is None else {"step_losses": update.step_losses},
        "gradient": update.gradient.to_tensors(),
    }


def digest_update(update: Update) -> str:
    """Return one digest of an update and its losses, as 64 hex digits. The step's replay key derives from this secret.

    A worker that repeats a reported step publishes the true `ClaimDigests`, which must not reveal this digest. So this
    function hashes the tensors, and not their digests.
    """
    return digest_tensors(merge_groups(_update_tensors(update)))


def merge_groups(groups: dict[str, dict[str, Tensor]]) -> dict[str, Tensor]:
    """Return the tensors of all groups, named like `batch.tokens`."""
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
        weights_digest: A cached `digest_weights(claim.weights)`, which saves hashing the weights again.
    """
    inputs = digest_inputs(model, claim.weights, claim.batch, config, weights_digest=weights_digest)
    outputs = {group: digest_tensors(tensors) for group, tensors in _update_tensors(claim.update).items()}
    return ClaimDigests(compute_class=class_id, **inputs, **outputs)


def digest_inputs(
    model: Stage, weights: Tensor, batch: LocalSteps, config: TrainingConfig, *, weights_digest: str | None = None
) -> dict[str, str]:
    """Return the fields of `ClaimDigests` that bind the settings, the weights and the rows, by name."""
    settings = asdict(config, dict_factory=_with_canonical_numbers)
    setup = json.dumps([asdict(model.section), model.stage, model.num_stages, settings], sort_keys=True)
    return {
        "setup": blake3.blake3(setup.encode()).hexdigest(),
        "weights": weights_digest or digest_weights(weights),
        "batch": digest_tensors(batch.to_tensors()),
    }


def digest_start(
    model: Stage,
    weights: Tensor,
    batch: LocalSteps,
    config: TrainingConfig,
    *,
    class_id: str,
    weights_digest: str | None = None,
) -> str:
    """Return the digest of what a pipeline stage begins a round with: the settings, the weights and all rows.

    Args:
        class_id, weights_digest: As in `digest_claim`.
    """
    inputs = digest_inputs(model, weights, batch, config, weights_digest=weights_digest)
    return blake3.blake3(json.dumps([class_id, inputs]).encode()).hexdigest()


def _with_canonical_numbers(fields: list[tuple[str, object]]) -> dict[str, object]:
    """Write 1.0 as 1, so that equal settings give equal JSON and the same digest."""
    canonical = dict(fields)
    for name, value in fields:
        if isinstance(value, float) and value.is_integer():
            canonical[name] = int(value)
    return canonical
