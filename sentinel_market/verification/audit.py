"""The audit replays a step with the worker's own functions, and compares digests with no tolerance.

The replay must run in the worker's compute class (see `engine.compute.classes`), and costs as much as the step itself.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

import torch
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.pipeline import boundary_shape, decode_published
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import StepCallback, Update, compute_update, run_passes
from sentinel_market.engine.values.arrays import iter_chunks, make_vector
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.gradient import present_tensors
from sentinel_market.engine.values.tensors import NonFiniteError, digest_tensors
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.verification.claims import StepClaim, digest_update
from sentinel_market.verification.qualifying import compute_qualifying_update
from sentinel_market.verification.rules import require_valid_claim

DIVERGED_REPLAY: Final = "its replay gives NaN or Inf"


@dataclass(frozen=True)
class AuditResult:
    """The outcome of an audit.

    Attributes:
        passed: Whether every bit of the worker's outputs equals the replay.
        reason: A phrase for logs and for the web page. Any distance in it is only informative.
        result: The secret digest of the replay, which gives the replay key. It is None if `has_wrong_key`.
        secret: The replay's `Update.secret`, if the outputs are true.
        key: The audit key, derived from `secret`, of an update that has passed and has a gradient.
        has_wrong_key: Whether the outputs are true, but the update states the wrong address for its audit key.
            A wrong address is no violation.
        has_diverged: Whether the replay gives NaN or Inf. A well-formed claim is finite, so the claim is false.
    """

    passed: bool
    reason: str
    result: str | None
    secret: bytes | None = field(default=None, repr=False)
    key: SigningKey | None = field(default=None, repr=False, compare=False)
    has_wrong_key: bool = False
    has_diverged: bool = False


def audit_claim(
    model: Stage, claim: StepClaim, config: TrainingConfig, *, after_local_step: StepCallback = lambda _: None
) -> AuditResult:
    """Decide whether a worker's outputs follow from the signed weights and inputs, bit for bit.

    Raises:
        MalformedError: The claim is not well formed.
    """
    require_valid_claim(model, claim, config)
    losses: list[float] = []

    def note_step(loss: float) -> bool | None:
        losses.append(loss)
        return after_local_step(loss)

    try:
        replayed = _replay(model, claim, config, note_step)
    except NonFiniteError:
        weights = model.read_weights() if losses else claim.weights  # Finished local steps have changed the weights.
        result = digest_divergence(weights, losses)
        return AuditResult(passed=False, reason=DIVERGED_REPLAY, result=result, has_diverged=True)
    result = digest_update(replayed)
    if result == digest_update(claim.update):
        return AuditResult(passed=True, reason="it equals the replay", result=result, secret=replayed.secret)
    return AuditResult(passed=False, reason=_describe_difference(model, claim, replayed, config), result=result)


def _replay(model: Stage, claim: StepClaim, config: TrainingConfig, after_local_step: StepCallback) -> Update:
    """Recompute the claimed work: a whole step, or one microbatch's forward or backward pass in a pipeline."""
    if claim.batch.local_steps is not None and model.num_stages > 1:  # A pipeline's other steps need all stages.
        return compute_qualifying_update(model, claim.weights, claim.batch.local_steps, config)
    if claim.update.gradient is not None:
        return compute_update(
            model, claim.weights, claim.batch, config=config, after_local_step=after_local_step, with_secret=True
        )
    return Update(run_passes(model, claim.weights, claim.batch, config=config), None)


def digest_divergence(weights: Tensor, losses: list[float]) -> str:
    """Return the digest of a replay that has diverged, from the weights and the losses before the failing step.

    The last optimizer step may have overflowed. Machines give NaN different bits, so no NaN is hashed.
    """
    finite = make_vector(lambda part: weights[part].nan_to_num(), len(weights))
    return digest_tensors({"diverged.weights": finite, "diverged.losses": torch.tensor(losses)})


def _describe_difference(model: Stage, claim: StepClaim, replayed: Update, config: TrainingConfig) -> str:
    """Name the first tensor that differs, with its relative L2 distance."""
    signed_tensors = _named_tensors(model, claim.batch, claim.update, config)
    true_tensors = _named_tensors(model, claim.batch, replayed, config)
    for (name, chunks), (_, true_chunks) in zip(signed_tensors, true_tensors, strict=True):
        distance = _relative_distance(chunks, true_chunks)
        if distance:
            percent = float(f"{100 * distance:.2g}")
            return f"its {name} is {percent:g} % off the replay"
    return "its encoding differs from the replay"


def _relative_distance(chunks: Iterable[Tensor], true_chunks: Iterable[Tensor]) -> float:
    """Return the relative L2 distance of two tensors, which come in chunks."""
    error = norm = 0.0
    for chunk, true_chunk in zip(chunks, true_chunks, strict=True):
        error += float((chunk.double() - true_chunk).square().sum())
        norm += float(true_chunk.double().square().sum())
    return math.sqrt(error / max(norm, 1e-60))


def _named_tensors(
    model: Stage, batch: Batch, update: Update, config: TrainingConfig
) -> Iterator[tuple[str, Iterable[Tensor]]]:
    """Yield the values of all outputs, in chunks that are decoded one at a time."""
    names = {"losses": "loss", "activation": "activation", "input_gradient": "input gradient"}
    for microbatch, output in zip(batch.microbatches, update.outputs, strict=True):
        for kind, tensor in present_tensors(output).items():
            yield names[kind], [decode_published(kind, tensor, boundary_shape(model, microbatch), config)]
    if update.step_losses is not None:
        yield "loss", [update.step_losses]
    if update.gradient is not None:
        yield (
            "gradient" if batch.local_steps is None else "pseudo-gradient",
            iter_chunks(update.gradient.dequantize, model.size),
        )
