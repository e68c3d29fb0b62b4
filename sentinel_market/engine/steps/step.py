"""One training step from top to bottom, and the evaluation on validation data.

A step is `compute_update` followed by the optimizer. The optimizer applies the quantized gradient, so everybody who
reads the update reaches the same state. A replay calls `compute_update` too, and so runs the same operations.
The batches and outputs of these functions hold the tensors between pipeline stages as codes; see `codecs.boundaries`.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean

import blake3
import torch
from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.checkpoint import Checkpoint, apply_gradient
from sentinel_market.engine.steps.pipeline import (
    PipelineLink,
    decode_inputs,
    encode_output,
    group_microbatches,
    run_schedule,
)
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.codecs.gradients import (
    QuantizedGradient,
    digest_block_sums,
    quantize_chunks,
    quantize_gradient,
)
from sentinel_market.engine.values.gradient import MicrobatchOutput

StepCallback = Callable[[float], bool | None]
"""A function that gets the loss after each local step. It returns True to end the update, or raises to cancel it."""
BoundaryCallback = Callable[[Direction, int, Sequence[Tensor]], None]
"""A function that gets a direction, a stage, and the codes of each microbatch that this stage sends in a local step."""


@dataclass(frozen=True)
class Update:
    """The result of a step: the outputs of each microbatch, and the quantized gradient.

    Attributes:
        outputs: The outputs of each microbatch. Local steps have none.
        gradient: After local steps, this is the pseudo-gradient. It is None if a pipeline stage has sent
            outputs, but has not completed its step.
        grad_norm: The gradient's norm before clipping. It is only for logging, so no blob or claim holds it.
        num_steps: The number n of local steps, or 1 without them.
        step_losses: The mean loss of each local step: fp32, shape [n]. Only the last stage has them.
        secret: A digest of the gradient before quantization. Only a machine that has computed the whole step knows it,
            so it must never be sent or logged. It is None unless it was asked for, and for a gradient of zeros.
    """

    outputs: tuple[MicrobatchOutput, ...]
    gradient: QuantizedGradient | None
    grad_norm: float = 0.0
    num_steps: int = 1
    step_losses: Tensor | None = None
    secret: bytes | None = field(default=None, repr=False)

    @property
    def loss(self) -> float | None:
        """The mean loss in nats, or None before the last stage. It has the same bits on every machine."""
        if self.step_losses is not None:
            return fmean(self.step_losses.tolist())
        if all(output.losses is None for output in self.outputs):
            return None
        return mean_loss(self.outputs)


@dataclass(frozen=True)
class ValidationMetrics:
    """The mean loss on a batch in nats. See `ValidationPoint` for the `source_losses` of a mixture."""

    loss: float
    source_losses: tuple[float | None, ...] = ()


def compute_update(
    model: Stage,
    weights: Tensor,
    batch: Batch,
    *,
    config: TrainingConfig,
    link: PipelineLink | None = None,
    after_local_step: StepCallback = lambda _: None,
    with_secret: bool = False,
) -> Update:
    """Run a step forward and backward, and return its outputs with the clipped and quantized gradient.

    For local steps, the stage must be the whole model. `compute_pipeline_updates` runs them in several stages.

    Args:
        weights: fp32, shape [N].
        link: The source of a pipeline stage's incoming tensors. Without one, the batch must hold their codes.
        after_local_step: If it ends the update after n steps, the result is the update of `batch.take_steps(n)`.
        with_secret: Whether to compute `Update.secret`, which takes one more pass over the gradient on the host.

    Raises:
        NonFiniteError: An output or the gradient contains NaN or Inf.
    """
    if batch.local_steps is not None:
        [update] = compute_pipeline_updates(
            [model], [weights], batch, config=config, after_local_step=after_local_step, with_secret=with_secret
        )
        return update

    model.load_weights(weights)
    outputs = run_loaded(model, batch, config, link)
    gradient = model.compute_gradient(config)
    quantized = quantize_gradient(gradient, config.bits)
    secret = _compute_secret(gradient, quantized) if with_secret else None
    return Update(outputs, quantized, grad_norm=model.grad_norm, secret=secret)


def _compute_secret(gradient: Tensor, quantized: QuantizedGradient) -> bytes | None:
    # There is no secret if anybody could compute the digest from the update. That is the case for a gradient of
    # 32 bits, which has no scales, and for a gradient of zeros, whose scales are all zero.
    has_secret = quantized.scales is not None and quantized.scales.any()
    return digest_block_sums(gradient) if has_secret else None


class LocalUpdate:
    """One stage's local steps in a round. Creating it loads the weights (fp32, shape [N]) into the stage.

    For each step, run the passes of its microbatches, and then call `apply_step`. The passes of a last step that is
    not applied leave no trace in the update.
    """

    def __init__(self, model: Stage, weights: Tensor, config: TrainingConfig) -> None:
        self._model = model
        self._weights = weights
        self._config = config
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
        self._norms.append(self._model.step_locally(lr, self._config))
        if self._model.is_last:
            self._losses.append(mean_loss(outputs))

    def finish(self, *, with_secret: bool = False) -> Update:
        """Return the quantized pseudo-gradient of the applied steps. There must be at least one."""
        model, norms = self._model, self._norms
        gradient = model.compute_pseudo_gradient(self._weights)
        quantized = quantize_chunks(gradient.__getitem__, model.size, self._config.bits)
        secret = _compute_secret(gradient, quantized) if with_secret else None
        if secret:
            # At a small learning rate, the local weights move by so few codes that an update can reveal the exact
            # pseudo-gradient. It doesn't reveal the norms of the steps' gradients.
            secret = blake3.blake3(secret + struct.pack(f"<{len(norms)}d", *norms)).digest()
        step_losses = torch.tensor(self._losses) if model.is_last else None
        return Update(
            (), quantized, grad_norm=fmean(norms), num_steps=self.num_steps, step_losses=step_losses, secret=secret
        )


def run_all_stages(
    stages: Sequence[Stage], batch: Batch, config: TrainingConfig, on_boundary: BoundaryCallback
) -> tuple[MicrobatchOutput, ...]:
    """Run a batch forward and backward through stages that have their weights loaded. Return the last one's outputs.

    A stage before the last repeats its forward pass for the backward pass, unless it has kept the graph.
    """
    stage_batches = [batch]
    for model in stages[:-1]:
        activations = _list_activations(run_loaded(model, stage_batches[-1], config))
        on_boundary("forward", model.stage, activations)
        stage_batches.append(with_activations(batch, activations))

    outputs = last_outputs = run_loaded(stages[-1], stage_batches.pop(), config)
    for model in reversed(stages[:-1]):
        gradients = [output.input_gradient for output in outputs if output.input_gradient is not None]
        on_boundary("backward", model.stage + 1, gradients)
        outputs = run_loaded(model, with_output_gradients(stage_batches.pop(), outputs), config)
    return last_outputs


def compute_gradient(
    model: Stage, weights: Tensor, batch: Batch, *, config: TrainingConfig
) -> tuple[tuple[MicrobatchOutput, ...], Tensor]:
    """Run a batch's microbatches, and return their outputs with the gradient before quantization: fp32, [N]."""
    outputs = run_passes(model, weights, batch, config=config)
    return outputs, model.compute_gradient(config)


def run_passes(model: Stage, weights: Tensor, batch: Batch, *, config: TrainingConfig) -> tuple[MicrobatchOutput, ...]:
    """Run the passes of all microbatches, and return their outputs. Raises NonFiniteError.

    A stage before the last runs only forward if the batch has no gradients for it.
    """
    model.load_weights(weights)
    return run_loaded(model, batch, config)


def run_loaded(
    model: Stage, batch: Batch, config: TrainingConfig, link: PipelineLink | None = None
) -> tuple[MicrobatchOutput, ...]:
    """Like `run_passes`, with the weights that the stage has. `link` is as in `compute_update`."""
    if link is not None and model.num_stages > 1:
        run_schedule(model, batch, config, link)
        return link.flush()
    outputs = []
    for group in group_microbatches(model, batch):
        inputs = [decode_inputs(model, batch.microbatches[index], config) for index in group]
        outputs += [
            encode_output(output, config) for output in model.compute_outputs(inputs, config, batch.num_targets)
        ]
    return tuple(outputs)


def train_pipeline_step(
    stages: Sequence[Stage], checkpoints: Sequence[Checkpoint], batch: Batch, *, config: TrainingConfig, position: int
) -> tuple[list[Checkpoint], Update]:
    """Run one step through all stages in this process. Return the state of each after it, and their joined update.

    Raises:
        NonFiniteError: Training has diverged.
    """
    weights = [checkpoint.weights for checkpoint in checkpoints]
    updates = compute_pipeline_updates(stages, weights, batch, config=config)
    next_checkpoints = []
    for model, checkpoint, update in zip(stages, checkpoints, updates, strict=True):
        assert update.gradient is not None
        next_checkpoints.append(apply_gradient(model, checkpoint, update.gradient, config=config, position=position))
    return next_checkpoints, join_stage_updates(updates)


def compute_pipeline_updates(
    stages: Sequence[Stage],
    weights: Sequence[Tensor],
    batch: Batch,
    *,
    config: TrainingConfig,
    after_local_step: StepCallback = lambda _: None,
    on_boundary: BoundaryCallback = lambda *_: None,
    with_secret: bool = False,
) -> list[Update]:
    """Run a batch through all stages in this process, and return the update of each. Raises NonFiniteError.

    Args:
        after_local_step, with_secret: As in `compute_update`.
        on_boundary: In each local step, it is called for each entry of `list_boundaries`, before the next stage runs.
    """
    if batch.local_steps is not None:
        local_updates = [LocalUpdate(model, own, config) for model, own in zip(stages, weights, strict=True)]
        steps = batch.local_steps
        for step_batch, lr in zip(steps.batches(config), steps.learning_rates(config), strict=True):
            # Each step drains the pipeline: no stage applies a step before all stages have finished its passes.
            outputs = run_all_stages(stages, step_batch, config, on_boundary)
            for local_update in local_updates:
                local_update.apply_step(lr, outputs)
            if after_local_step(mean_loss(outputs)):
                break
        return [local_update.finish(with_secret=with_secret) for local_update in local_updates]

    # First run forward to get the input of each stage.
    stage_batches = forward_pipeline(stages, weights, batch, config=config)

    # Then go from the last stage to the first. Each needs the gradient that the stage after it sends back.
    updates: list[Update] = []
    for model in reversed(stages):
        stage_batch = stage_batches[model.stage]
        if not model.is_last:
            stage_batch = with_output_gradients(stage_batch, updates[0].outputs)
        update = compute_update(model, weights[model.stage], stage_batch, config=config, with_secret=with_secret)
        updates.insert(0, update)
    return updates


def join_stage_updates(updates: Sequence[Update]) -> Update:
    """Return the last stage's update, with the `grad_norm` of the whole model."""
    return replace(updates[-1], grad_norm=math.hypot(*(update.grad_norm for update in updates)))


def forward_pipeline(
    stages: Sequence[Stage], weights: Sequence[Tensor], batch: Batch, *, config: TrainingConfig
) -> list[Batch]:
    """Run all stages but the last forward, and return each stage's batch with its inputs. Raises NonFiniteError."""
    batches = [batch]
    for model in stages[:-1]:
        activations = forward_stage(model, weights[model.stage], batches[-1], config=config)
        batches.append(with_activations(batch, activations))
    return batches


def forward_stage(model: Stage, weights: Tensor, batch: Batch, *, config: TrainingConfig) -> list[Tensor]:
    """Run a stage other than the last forward, and return the codes of each microbatch's activation.

    Args:
        weights: fp32, shape [N].

    Raises:
        NonFiniteError: An activation contains NaN or Inf.
    """
    return _list_activations(run_passes(model, weights, batch, config=config))


def _list_activations(outputs: Sequence[MicrobatchOutput]) -> list[Tensor]:
    return [output.activation for output in outputs if output.activation is not None]


def with_activations(batch: Batch, activations: Sequence[Tensor]) -> Batch:
    """Return the batch with the codes of the previous stage's activation in each microbatch."""
    pairs = zip(batch.microbatches, activations, strict=True)
    microbatches = [replace(microbatch, activation=activation) for microbatch, activation in pairs]
    return replace(batch, microbatches=tuple(microbatches))


def with_output_gradients(batch: Batch, next_stage_outputs: Sequence[MicrobatchOutput]) -> Batch:
    """Return the batch with the gradient that the next stage sends back for each microbatch."""
    pairs = zip(batch.microbatches, next_stage_outputs, strict=True)
    microbatches = [replace(microbatch, output_gradient=output.input_gradient) for microbatch, output in pairs]
    return replace(batch, microbatches=tuple(microbatches))


def join_losses(outputs: Sequence[MicrobatchOutput]) -> Tensor:
    """Concatenate the `losses` of a last stage's outputs."""
    return torch.cat([output.losses for output in outputs if output.losses is not None])


def mean_loss(outputs: Sequence[MicrobatchOutput]) -> float:
    """Return the mean loss in nats over all targets in the outputs of a last stage. The sum is exact."""
    losses = join_losses(outputs)
    return math.fsum(losses.tolist()) / len(losses)


def evaluate(
    stages: Sequence[Stage], weights: Sequence[Tensor], batch: Batch, *, config: TrainingConfig
) -> ValidationMetrics:
    """Evaluate a model on a batch in the run's precision, without quantizing the activations between stages.

    Args:
        weights: The trained weights of each stage: fp32, shape [N].

    Raises:
        NonFiniteError: An output contains NaN or Inf.
    """
    losses = compute_batch_losses(stages, weights, batch, config=config)
    return average_losses(losses, batch.loss_sources)


def compute_batch_losses(
    stages: Sequence[Stage], weights: Sequence[Tensor], batch: Batch, *, config: TrainingConfig
) -> Tensor:
    """Run the passes of `evaluate`, and return the loss of each target: fp32, shape [n]."""
    for model, stage_weights in zip(stages, weights, strict=True):
        model.load_weights(stage_weights)
    outputs = [MicrobatchOutput()] * len(batch.microbatches)
    for model in stages:
        for group in group_microbatches(model, batch):
            inputs = [replace(batch.microbatches[index], activation=outputs[index].activation) for index in group]
            outputs[group.start : group.stop] = model.compute_outputs(inputs, config, None)
    return join_losses(outputs)


def average_losses(losses: Tensor, sources: Tensor | None = None) -> ValidationMetrics:
    """Return the means of the results of `compute_batch_losses`, given its `Batch.loss_sources`. The sums are exact."""
    loss = fmean(losses.tolist())
    if sources is None:
        return ValidationMetrics(loss)
    num_sources = int(sources.max()) + 1
    by_source = [losses[sources == source].tolist() for source in range(num_sources)]
    return ValidationMetrics(loss, tuple(fmean(values) if values else None for values in by_source))
