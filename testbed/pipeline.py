"""All pipeline stages of one replica in one process, and the batches of their steps."""

from collections.abc import Sequence

import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.stage import Stage, StageLayout
from sentinel_market.engine.steps.step import (
    evaluate,
)
from sentinel_market.engine.values.batches import Batch, make_batch, order_rows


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


def evaluate_loss(stages: Sequence[Stage], weights: Sequence[Tensor], batch: Batch, *, config: TrainingConfig) -> float:
    """Return only the loss of `engine.steps.step.evaluate`."""
    return evaluate(stages, weights, batch, config=config).loss
