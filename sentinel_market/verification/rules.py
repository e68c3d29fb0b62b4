"""The validity rules of a step claim. The rules need no history and no forward pass, so they apply from step one.

`require_signed_claim` rejects wrong shapes, dtypes and digests. `find_broken_rule` then finds values that no honest
worker can produce, such as a negative loss.
"""

from dataclasses import asdict

import torch

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import IGNORED, token_ids
from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE
from sentinel_market.engine.values.tensors import require_tensor
from sentinel_market.protocol.messages import ClaimDigests
from sentinel_market.utils.errors import MalformedError, SentinelError
from sentinel_market.verification.claims import StepClaim, digest_claim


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


def find_broken_rule(model: Stage, update: Update) -> str | None:
    """Return the first rule that a well-formed update breaks, or None. A broken rule triggers an audit."""
    if update.step_losses is not None and update.step_losses.min() < 0:
        return "a loss is negative"
    gradient = update.gradient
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
    steps, update = claim.batch, claim.update
    require_valid_local_steps(model, steps, config)
    if update.gradient.bits != config.bits or update.gradient.size != model.size:
        raise MalformedError(f"the pseudo-gradient must have {model.size} elements of {config.bits} bits")
    if model.is_last:
        require_tensor(update.step_losses, "the losses", (steps.num_steps,), dtype=torch.float32)
    elif update.step_losses is not None:
        raise MalformedError("only the last stage has losses")


def require_valid_local_steps(model: Stage, steps: LocalSteps, config: TrainingConfig) -> None:
    """Raise MalformedError unless these rows could be those of an update in this job."""
    is_in_schedule = 0 <= steps.position < config.steps
    if not (1 <= steps.num_steps <= config.local_steps and is_in_schedule):
        raise MalformedError(f"an update has 1 to {config.local_steps} local steps, within the job's schedule")
    shape = steps.num_steps * config.batch_size, model.section.seq_len
    tokens = require_tensor(steps.tokens, "the tokens", shape, dtype=torch.int32)
    targets = require_tensor(steps.targets, "the targets", shape, dtype=torch.int32)
    if (targets == IGNORED).all(dim=1).any():
        raise MalformedError("a row has no target")
    targets = targets[targets != IGNORED]
    vocab_size = model.section.vocab_size
    if targets.min() < 0 or max(int(targets.max()), int(token_ids(tokens).max())) >= vocab_size:
        raise MalformedError(f"a token is outside the vocabulary of {vocab_size}")
