"""A replica's round: up to H local steps in any number of stages, and the update of each stage.

Start at `compute_pipeline_updates`. Each local step runs the passes of `step`, and then the inner optimizer. An update
is the quantized *pseudo-gradient*: the weights before the steps, minus those after them. A replay calls the same
functions, and so runs the same operations. A worker of a pipeline has only one stage, so `worker.link` drives that
stage's `LocalUpdate` itself.
"""

import math
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean

import blake3
import torch
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import BoundaryCallback, mean_loss, run_all_stages
from sentinel_market.engine.values.batches import Batch, LocalSteps
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient, digest_block_sums, quantize_chunks
from sentinel_market.engine.values.gradient import MicrobatchOutput

StepCallback = Callable[[float], bool | None]
"""A function that gets the loss after each local step. It returns True to end the update, or raises to cancel it."""


@dataclass(frozen=True)
class Update:
    """The result of a stage's local steps.

    Attributes:
        gradient: The quantized pseudo-gradient.
        grad_norm: The mean norm of the steps' gradients before clipping. It is only logged, so no blob holds it.
        num_steps: The number n of local steps.
        step_losses: The mean loss of each local step: fp32, shape [n]. Only the last stage has them.
        secret: A digest of the pseudo-gradient before quantization. Only a machine that has computed all steps knows
            it, so it must never be sent or logged. It is None unless it was asked for, and for an update of zeros.
    """

    gradient: QuantizedGradient
    grad_norm: float = 0.0
    num_steps: int = 1
    step_losses: Tensor | None = None
    secret: bytes | None = field(default=None, repr=False)

    @property
    def loss(self) -> float | None:
        """The mean loss in nats, or None before the last stage. It has the same bits on every machine."""
        return None if self.step_losses is None else fmean(self.step_losses.tolist())


def compute_pipeline_updates(
    stages: Sequence[Stage],
    weights: Sequence[Tensor],
    steps: LocalSteps,
    *,
    config: TrainingConfig,
    after_local_step: StepCallback = lambda _: None,
    on_boundary: BoundaryCallback = lambda *_: None,
    with_secret: bool = False,
) -> list[Update]:
    """Take a replica's local steps in all stages in this process, and return the update of each stage.

    Args:
        weights: The trained weights of each stage: fp32, shape [N].
        after_local_step: If it ends the round after n steps, the result is that of `steps.take_steps(n)`.
        on_boundary: In each local step, it is called for each entry of `list_boundaries`, before the next stage runs.
        with_secret: Whether to compute `Update.secret`, which takes one more pass over the pseudo-gradient.

    Raises:
        NonFiniteError: An output or a gradient contains NaN or Inf.
    """
    local_updates = [LocalUpdate(model, own, config) for model, own in zip(stages, weights, strict=True)]
    for batch, lr in zip(steps.batches(config), steps.learning_rates(config), strict=True):
        if after_local_step(take_pipeline_step(local_updates, batch, lr, on_boundary=on_boundary)):
            break
    return [local_update.finish(with_secret=with_secret) for local_update in local_updates]


def take_pipeline_step(
    local_updates: Sequence[LocalUpdate], batch: Batch, lr: float, *, on_boundary: BoundaryCallback
) -> float:
    """Take one local step in all stages, and return its loss. Raises NonFiniteError."""
    # Each step drains the pipeline: no stage applies a step before all stages have finished its passes.
    stages = [local_update.model for local_update in local_updates]
    outputs = run_all_stages(stages, batch, local_updates[0].config, on_boundary)
    for local_update in local_updates:
        local_update.apply_step(lr, outputs)
    return mean_loss(outputs)


def compute_update(
    model: Stage,
    weights: Tensor,
    steps: LocalSteps,
    *,
    config: TrainingConfig,
    after_local_step: StepCallback = lambda _: None,
    with_secret: bool = False,
) -> Update:
    """Return the result of `compute_pipeline_updates` for a stage that is the whole model."""
    [update] = compute_pipeline_updates(
        [model], [weights], steps, config=config, after_local_step=after_local_step, with_secret=with_secret
    )
    return update


class LocalUpdate:
    """One stage's local steps in a round. Creating it loads the weights (fp32, shape [N]) into the stage.

    For each step, run the passes of its microbatches, and then call `apply_step`. The passes of a last step that is
    not applied leave no trace in the update.
    """

    def __init__(self, model: Stage, weights: Tensor, config: TrainingConfig) -> None:
        self.model = model
        self._weights = weights
        self.config = config
        self._norms: list[float] = []
        self._losses: list[float] = []
        model.load_weights(weights)

    @property
    def num_steps(self) -> int:
        """The number of steps that are applied."""
        return len(self._norms)

    def apply_step(self, lr: float, outputs: Sequence[MicrobatchOutput]) -> None:
        """Take a step of the inner optimizer. Only the last stage reads `outputs`, for their losses.

        Raises:
            NonFiniteError: The gradient contains NaN or Inf.
        """
        self._norms.append(self.model.step_locally(lr, self.config))
        if self.model.is_last:
            self._losses.append(mean_loss(outputs))

    def finish(self, *, with_secret: bool = False) -> Update:
        """Return the quantized pseudo-gradient of the applied steps. There must be at least one."""
        model, norms = self.model, self._norms
        gradient = model.compute_pseudo_gradient(self._weights)
        quantized = quantize_chunks(gradient.__getitem__, model.size, self.config.bits)
        secret = _compute_secret(gradient, quantized) if with_secret else None
        if secret:
            # At a small learning rate, the local weights move by so few codes that an update can reveal the exact
            # pseudo-gradient. It doesn't reveal the norms of the steps' gradients.
            secret = blake3.blake3(secret + struct.pack(f"<{len(norms)}d", *norms)).digest()
        step_losses = torch.tensor(self._losses) if model.is_last else None
        return Update(
            quantized, grad_norm=fmean(norms), num_steps=self.num_steps, step_losses=step_losses, secret=secret
        )


def _compute_secret(gradient: Tensor, quantized: QuantizedGradient) -> bytes | None:
    # There is no secret if anybody could compute the digest from the update. That is the case for a gradient of
    # 32 bits, which has no scales, and for a gradient of zeros, whose scales are all zero.
    has_secret = quantized.scales is not None and quantized.scales.any()
    return digest_block_sums(gradient) if has_secret else None


def join_stage_updates(updates: Sequence[Update]) -> Update:
    """Return the last stage's update, with the `grad_norm` of the whole model."""
    return replace(updates[-1], grad_norm=math.hypot(*(update.grad_norm for update in updates)))
