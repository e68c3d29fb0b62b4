"""Run all pipeline stages of one replica in one process. Any stage can be made to falsify its tensors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint, apply_gradient
from sentinel_market.engine.steps.pipeline import boundary_shape
from sentinel_market.engine.steps.stage import Stage, StageLayout
from sentinel_market.engine.steps.step import (
    Update,
    compute_gradient,
    evaluate,
    forward_stage,
    train_pipeline_step,
    with_activations,
    with_output_gradients,
)
from sentinel_market.engine.values.batches import Batch, make_batch, order_rows
from sentinel_market.engine.values.codecs.boundaries import get_codec
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.engine.values.gradient import present_tensors
from sentinel_market.verification.claims import StepClaim


@dataclass(frozen=True)
class Lie:
    """A change that one stage makes to all its tensors of one kind.

    Attributes:
        kind: "activation", "losses", "input_gradient" or "gradient". These are changed before they are coded, and
            the gradient's "codes" or "scales" afterwards.
    """

    stage: int
    kind: str
    falsify: Callable[[Tensor], Tensor]


def build_stages(section: ModelSection, num_stages: int) -> list[StageModel]:
    """Return all stages of a model."""
    return [StageModel(section, stage, num_stages) for stage in range(num_stages)]


def padding_mask(stage: StageLayout) -> Tensor:
    """Return a bool tensor [N] that is true between the parameters, where weights and gradients are zero."""
    mask = torch.ones(stage.size, dtype=torch.bool)
    for spec in stage.specs:
        spec.view(mask).fill_(False)
    return mask


def batch_rows(num_rows: int, index: int, config: TrainingConfig) -> list[int]:
    """Return the rows of the batch with this index, in a corpus without shards."""
    return order_rows(range(index * config.batch_size, (index + 1) * config.batch_size), num_rows, config.seed)


def load_batch(sequences: Sequences, index: int, config: TrainingConfig) -> Batch:
    """Return the batch with this index in the shuffled order."""
    rows = batch_rows(len(sequences), index, config)
    return make_batch(sequences, rows, config.microbatch_size)


def train_step(
    model: Stage, checkpoint: Checkpoint, batch: Batch, *, config: TrainingConfig, position: int
) -> tuple[Checkpoint, Update]:
    """Run one step of a model that has a single stage, and return the new checkpoint and the update."""
    (state,), update = train_pipeline_step([model], [checkpoint], batch, config=config, position=position)
    return state, update


def compute_claims(
    stages: Sequence[Stage],
    checkpoints: Sequence[Checkpoint],
    batch: Batch,
    *,
    config: TrainingConfig,
    lies: Sequence[Lie] = (),
) -> list[StepClaim]:
    """Run one step forward and backward through a pipeline, and return each stage's claim."""

    def publish(model: Stage, kind: str, tensor: Tensor) -> Tensor:
        for lie in lies:
            if (lie.stage, lie.kind) == (model.stage, kind):
                return lie.falsify(tensor)
        return tensor

    def publish_output(model: Stage, kind: str, index: int, codes: Tensor) -> Tensor:
        if kind == "losses" or (model.stage, kind) not in {(lie.stage, lie.kind) for lie in lies}:
            return publish(model, kind, codes)
        codec = get_codec(config, "forward" if kind == "activation" else "backward")
        return codec.encode(publish(model, kind, codec.decode(codes, boundary_shape(model, batch.microbatches[index]))))

    # The forward pass collects the input of each stage.
    stage_batches = [batch]
    for model in stages[:-1]:
        activations = forward_stage(model, checkpoints[model.stage].weights, stage_batches[-1], config=config)
        activations = [publish_output(model, "activation", index, codes) for index, codes in enumerate(activations)]
        stage_batches.append(with_activations(batch, activations))

    # In the backward pass, claims[0] is always the claim of the next stage.
    claims: list[StepClaim] = []
    for model in reversed(stages):
        stage_batch = stage_batches[model.stage]
        if not model.is_last:
            stage_batch = with_output_gradients(stage_batch, claims[0].update.outputs)
        weights = checkpoints[model.stage].weights
        outputs, gradient = compute_gradient(model, weights, stage_batch, config=config)
        published = []
        for index, output in enumerate(outputs):
            tensors: dict[str, Tensor | None] = {}
            for kind, tensor in present_tensors(output).items():
                if kind == "activation":  # The forward pass has published it already.
                    tensors[kind] = stage_batches[model.stage + 1].microbatches[index].activation
                else:
                    tensors[kind] = publish_output(model, kind, index, tensor)
            published.append(replace(output, **tensors))
        quantized = quantize_gradient(publish(model, "gradient", gradient), config.bits)
        quantized = replace(quantized, codes=publish(model, "codes", quantized.codes))
        if quantized.scales is not None:
            quantized = replace(quantized, scales=publish(model, "scales", quantized.scales))
        claims.insert(0, StepClaim(weights, stage_batch, Update(tuple(published), quantized)))
    return claims


def apply_claims(
    stages: Sequence[Stage],
    checkpoints: Sequence[Checkpoint],
    claims: Sequence[StepClaim],
    *,
    config: TrainingConfig,
    position: int | None = None,
) -> list[Checkpoint]:
    """Return the state of each stage after the step. With one replica, the position is the checkpoints' step."""
    position = checkpoints[0].step if position is None else position
    advanced = []
    for model, checkpoint, claim in zip(stages, checkpoints, claims, strict=True):
        assert claim.update.gradient is not None
        advanced.append(apply_gradient(model, checkpoint, claim.update.gradient, config=config, position=position))
    return advanced


def evaluate_loss(stages: Sequence[Stage], weights: Sequence[Tensor], batch: Batch, *, config: TrainingConfig) -> float:
    """Return only the loss of `engine.steps.step.evaluate`."""
    return evaluate(stages, weights, batch, config=config).loss
