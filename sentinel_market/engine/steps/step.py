"""One batch: its forward and backward passes through one stage or all stages, and the evaluation on validation data.

The passes leave their gradient in each stage, and `round` applies it. The batches and outputs of these functions hold
the tensors between pipeline stages as codes; see `codecs.boundaries`.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

import torch
from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.pipeline import (
    PipelineLink,
    decode_inputs,
    encode_output,
    group_microbatches,
    run_schedule,
)
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.gradient import MicrobatchOutput

BoundaryCallback = Callable[[Direction, int, Sequence[Tensor]], None]
"""A function that gets a direction, a stage, and the codes of each microbatch that this stage sends in a local step."""


@dataclass(frozen=True)
class ValidationMetrics:
    """The mean loss on a batch in nats. See `ValidationPoint` for the `source_losses` of a mixture."""

    loss: float
    source_losses: tuple[float | None, ...] = ()


def run_all_stages(
    stages: Sequence[Stage], batch: Batch, config: TrainingConfig, on_boundary: BoundaryCallback = lambda *_: None
) -> tuple[MicrobatchOutput, ...]:
    """Run a batch forward and backward through stages that have their weights loaded. Return the last one's outputs.

    A stage before the last repeats its forward pass for the backward pass, unless it has kept the graph.
    """
    stage_batches = [batch]
    for model in stages[:-1]:
        activations = list_activations(run_loaded(model, stage_batches[-1], config))
        on_boundary("forward", model.stage, activations)
        stage_batches.append(with_activations(batch, activations))

    outputs = last_outputs = run_loaded(stages[-1], stage_batches.pop(), config)
    for model in reversed(stages[:-1]):
        gradients = [output.input_gradient for output in outputs if output.input_gradient is not None]
        on_boundary("backward", model.stage + 1, gradients)
        stages[model.stage + 1].offload_gradient()
        outputs = run_loaded(model, with_output_gradients(stage_batches.pop(), outputs), config)
    return last_outputs


def compute_gradient(
    model: Stage, weights: Tensor, batch: Batch, *, config: TrainingConfig
) -> tuple[tuple[MicrobatchOutput, ...], Tensor]:
    """Run a batch's microbatches, and return their outputs with the clipped gradient: fp32, [N]."""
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
    """Like `run_passes`, with the weights that the stage has.

    Args:
        link: The source of a pipeline stage's incoming tensors. Without one, the batch must hold their codes.
    """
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


def list_activations(outputs: Sequence[MicrobatchOutput]) -> list[Tensor]:
    """Return the codes of each microbatch's activation, from the outputs of a stage before the last."""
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
