"""The validity rules of a step claim. The rules need no history and no forward pass, so they apply from step one.

`require_signed_claim` rejects wrong shapes, dtypes and digests. `find_broken_rule` then finds values that no honest
worker can produce, such as a negative loss.
"""

from __future__ import annotations

from dataclasses import asdict

import torch
from torch import Tensor

from sentinel_market.engine.config.boundaries import Shape
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import IGNORED, token_ids
from sentinel_market.engine.steps.pipeline import boundary_shape
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import Batch, LocalSteps, count_targets
from sentinel_market.engine.values.codecs.boundaries import BoundaryCodec, get_codec
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE
from sentinel_market.engine.values.tensors import require_tensor
from sentinel_market.protocol.messages import ClaimDigests
from sentinel_market.utils.errors import MalformedError, SentinelError
from sentinel_market.verification.claims import StepClaim, digest_claim

MAX_NORM_FACTOR = 2.0
"""With 2 or more bits no element doubles, so an honest gradient's norm is at most this times the clipping bound."""


class BrokenRuleError(SentinelError):
    """A true step breaks a rule of `find_broken_rule`. The job is at fault, so no worker is blamed."""

    def __init__(self, rule: str) -> None:
        super().__init__(f"a true step of this job breaks a validity rule: {rule}")


def require_signed_claim(
    model: Stage,
    claim: StepClaim,
    signed: ClaimDigests,
    *,
    config: TrainingConfig,
    class_id: str,
    weights_digest: str | None = None,
) -> None:
    """Check that the claim is well formed, and matches the digests that the worker signed.

    A verifier builds the claim from the verifier's own weights and batch, so the check also refuses
    a wrong start or a wrong batch.

    Args:
        class_id: The id of the worker's compute class.
        weights_digest: As in `digest_claim`.

    Raises:
        MalformedError: The claim is malformed, or a digest differs. The step is unpaid, but is no violation.
    """
    if signed.compute_class != class_id:
        raise MalformedError(f"it was computed in the class {signed.compute_class[:8]}, and not in {class_id[:8]}")
    require_valid_claim(model, claim, config)
    digests = digest_claim(model, claim, config, class_id=class_id, weights_digest=weights_digest)
    for name, digest in asdict(digests).items():
        if digest != getattr(signed, name):
            raise MalformedError(f"the signed digest of '{name}' does not match")


def find_broken_rule(model: Stage, claim: StepClaim, config: TrainingConfig) -> str | None:
    """Return the first rule that a well-formed claim breaks, or None. A broken rule triggers an audit."""
    update = claim.update
    gradient = update.gradient
    all_losses = [update.step_losses, *(output.losses for output in update.outputs)]
    if any(losses is not None and losses.min() < 0 for losses in all_losses):
        return "a loss is negative"
    if gradient is None:
        return None
    limit = MAX_NORM_FACTOR * config.clipping_bound(model.num_stages)
    # After local steps, the update is a pseudo-gradient, to which gradient clipping does not apply.
    if claim.batch.local_steps is None and gradient.norm > limit:
        return f"the gradient has the norm {gradient.norm:.3g}, and at most {limit:.3g} is possible"
    if gradient.bits == 1:  # A sign cannot be zero, so the merge clears the padding.
        return None
    # In the flat vector, each parameter is padded to whole quantization blocks.
    for spec in model.specs:
        padding = spec.padded_size - spec.size
        if padding and gradient.dequantize(slice(spec.stop - BLOCK_SIZE, spec.stop))[-padding:].any():
            return "the gradient is not zero between two parameters"
    return None


def require_valid_claim(model: Stage, claim: StepClaim, config: TrainingConfig) -> None:
    """Check the shapes, types and ranges of a claim. The decoders have checked the weights and the gradient.

    Raises:
        MalformedError: Something does not fit this stage and these settings.
    """
    _require_valid_batch(model, claim.batch, config)
    if len(claim.update.outputs) != len(claim.batch.microbatches):
        raise MalformedError("the update needs one output for each microbatch")
    gradient = claim.update.gradient
    if gradient is not None and (gradient.bits != config.bits or gradient.size != model.size):
        raise MalformedError(f"the gradient must have {model.size} elements of {config.bits} bits")
    has_local_steps = claim.batch.local_steps is not None
    if has_local_steps and model.is_last:
        require_tensor(claim.update.step_losses, "the losses", (claim.batch.num_steps,), dtype=torch.float32)
    elif claim.update.step_losses is not None:
        raise MalformedError("only local steps have a loss for each step, and only in the last stage")
    if has_local_steps and gradient is None:
        raise MalformedError("local steps need their pseudo-gradient")

    forward = get_codec(config, "forward")
    backward = get_codec(config, "backward")
    for microbatch, output in zip(claim.batch.microbatches, claim.update.outputs, strict=True):
        shape = boundary_shape(model, microbatch)
        num_losses = count_targets(microbatch.targets)
        # The claim about a forward message between two stages has no backward pass yet.
        ran_backward = model.is_last or microbatch.output_gradient is not None
        if gradient is not None and not ran_backward:
            raise MalformedError("a gradient needs the output gradients of all microbatches")
        if model.is_last:
            require_tensor(output.losses, "the losses", (num_losses,), dtype=torch.float32)
        elif output.losses is not None:
            raise MalformedError("the losses must be absent in this stage")
        _require_codes(None if model.is_last else forward, output.activation, "the output", shape)
        sends_gradient = ran_backward and not model.is_first
        _require_codes(backward if sends_gradient else None, output.input_gradient, "the input gradient", shape)


def _require_valid_batch(model: Stage, batch: Batch, config: TrainingConfig) -> None:
    """Check that this stage can compute a batch, with no more time and memory than a step of the job may take.

    Raises:
        MalformedError: A shape, a token or the number of targets is out of range.
    """
    if config.has_local_steps:
        if batch.local_steps is None or batch.microbatches or batch.num_targets:
            raise MalformedError("a batch of this job has only local steps")
        require_valid_local_steps(model, batch.local_steps, config)
    else:
        _require_valid_microbatches(model, batch, config)
        _require_valid_inputs(model, batch, config)


def require_valid_local_steps(model: Stage, steps: LocalSteps, config: TrainingConfig) -> None:
    """Raise MalformedError unless these rows could be those of an update in this job."""
    is_in_schedule = 0 <= steps.position < config.steps
    if not (1 <= steps.num_steps <= config.local_steps and is_in_schedule):
        raise MalformedError(f"an update has 1 to {config.local_steps} local steps, within the job's schedule")
    shape = steps.num_steps * config.batch_size, model.section.seq_len
    require_tensor(steps.tokens, "the tokens", shape, dtype=torch.int32)
    targets = require_tensor(steps.targets, "the targets", shape, dtype=torch.int32)
    if (targets == IGNORED).all(dim=1).any():
        raise MalformedError("a row has no target")
    for batch in steps.batches(config):
        _require_valid_microbatches(model, batch, config)


def _require_valid_microbatches(model: Stage, batch: Batch, config: TrainingConfig) -> None:
    section = model.section
    num_sequences = 0
    num_targets = 0
    for microbatch in batch.microbatches:
        shape = tuple(microbatch.tokens.shape)
        if len(shape) != 2 or not (1 <= shape[0] <= config.microbatch_size and 1 <= shape[1] <= section.seq_len):
            raise MalformedError(
                f"a microbatch has 1 to {config.microbatch_size} rows of 1 to {section.seq_len} tokens"
            )
        tokens = require_tensor(microbatch.tokens, "the tokens", shape, dtype=torch.int64)
        targets = require_tensor(microbatch.targets, "the targets", shape, dtype=torch.int64)
        targets = targets[targets != IGNORED]
        if len(targets) == 0:
            raise MalformedError("a microbatch has no target")
        if targets.min() < 0 or max(int(targets.max()), int(token_ids(tokens).max())) >= section.vocab_size:
            raise MalformedError(f"a token is outside the vocabulary of {section.vocab_size}")
        num_sequences += shape[0]
        num_targets += count_targets(microbatch.targets)
    if not 1 <= num_sequences <= config.batch_size:
        raise MalformedError(f"a batch has 1 to {config.batch_size} sequences")
    # `batch.num_targets` counts the whole step, but a claim may hold only one of its microbatches.
    max_targets = config.batch_size * section.seq_len
    if not num_targets <= batch.num_targets <= max_targets:
        raise MalformedError("the number of targets of the step does not fit the batch")


def _require_valid_inputs(model: Stage, batch: Batch, config: TrainingConfig) -> None:
    forward = get_codec(config, "forward")
    backward = get_codec(config, "backward")
    for microbatch in batch.microbatches:
        has_output_gradient = not model.is_last and microbatch.output_gradient is not None
        boundary = boundary_shape(model, microbatch)
        _require_codes(None if model.is_first else forward, microbatch.activation, "the input", boundary)
        _require_codes(
            backward if has_output_gradient else None, microbatch.output_gradient, "the output gradient", boundary
        )
    if len({microbatch.output_gradient is None for microbatch in batch.microbatches}) > 1:
        raise MalformedError("only some of the microbatches have an output gradient")


def _require_codes(codec: BoundaryCodec | None, codes: Tensor | None, name: str, shape: Shape) -> None:
    """Raise MalformedError unless these are valid codes of the codec. Without a codec, there must be none."""
    if codec is not None:
        codec.require_valid(codes, name, shape)
    elif codes is not None:
        raise MalformedError(f"{name} must be absent in this stage")
