"""The computations of a worker, and the audit of itself that it must pass before it locks stake."""

from __future__ import annotations

import torch
from torch import Tensor

from sentinel_market.errors import ConfigError
from sentinel_market.training.batches import Batch, Microbatch
from sentinel_market.training.config import TrainingConfig
from sentinel_market.training.gradient import MicrobatchOutput, clip_gradient, compute_gradient, run_microbatch
from sentinel_market.training.model import StageModel
from sentinel_market.training.quantization import quantize_gradient
from sentinel_market.training.step import Update
from sentinel_market.training.tensors import NonFiniteError
from sentinel_market.verification.audit import Outcome, audit_claim
from sentinel_market.verification.claims import Claim

_SELF_AUDIT_TOKENS = 8


class StageTrainer:
    """The parts of `training.gradient.compute_gradient`, for a stage whose microbatches arrive one by one.

    Attributes:
        cursor: That of the present step. Only the laboratory's subclasses, which cheat, read it.
    """

    def __init__(self, model: StageModel, config: TrainingConfig) -> None:
        self.model = model
        self.config = config
        self.cursor = 0

    def begin_step(self, weights: Tensor, cursor: int) -> None:
        """Load the weights [N], and forget the gradient."""
        self.cursor = cursor
        self.model.load_weights(weights)

    def compute_output(self, microbatch: Microbatch, num_targets: int | None) -> MicrobatchOutput:
        """Run a microbatch forward and, unless `num_targets` is None, backward. Raises NonFiniteError."""
        return run_microbatch(self.model, microbatch, self.config, num_targets=num_targets)

    def compute_gradient(self) -> Tensor:
        """Return the clipped gradient [N] of all backward passes of this step. Raises NonFiniteError."""
        return clip_gradient(self.model.accumulated_gradient(), self.config.clipping_bound(self.model.num_stages))


def require_self_audit(model: StageModel, judge: StageModel, config: TrainingConfig) -> None:
    """Compute a small step on the worker's device, and audit it with the same stage on the CPU.

    Raises:
        ConfigError: A verifier would not accept that step.
    """
    section = model.section
    generator = torch.Generator().manual_seed(0)
    shape = (1, min(_SELF_AUDIT_TOKENS, section.seq_len))
    tokens, targets = torch.randint(section.vocab_size, (2, *shape), generator=generator)
    activation, output_gradient = torch.randn((2, *shape, section.dim), generator=generator)
    microbatch = Microbatch(
        tokens=tokens,
        targets=targets,
        activation=None if model.is_first else activation,
        output_gradient=None if model.is_last else output_gradient,
    )
    batch = Batch((microbatch,), targets.numel())
    weights = model.initial_weights(config.seed)
    try:
        outputs, gradient = compute_gradient(model, weights, batch, config=config)
    except NonFiniteError as error:
        raise ConfigError(f"this machine fails its own audit: {error}") from None
    claim = Claim(weights, batch, Update(outputs, quantize_gradient(gradient, config.bits)))
    result = audit_claim(judge, claim, config)
    if result.outcome is not Outcome.ACCEPTED:
        raise ConfigError(f"this machine fails its own audit: {result.reason}")
