"""The qualifying step, shared by workers, verifiers and judges. `verifier.court.qualifying` gives the purpose.

The qualifying step is one step from the initial weights on the first batch, and is neither merged nor paid. All workers
of a stage compute the same step, so a verifier replays the step once in a job, and a newcomer sends only digests. A
newcomer that copies another's digests gains nothing but the risk of a slash.
"""

import math
from dataclasses import replace
from typing import Final

import torch
from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.models.initialization import seeded_normals
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.pipeline import boundary_shape
from sentinel_market.engine.steps.round import LocalUpdate, Update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import run_loaded
from sentinel_market.engine.values.batches import Batch, LocalSteps, Microbatch
from sentinel_market.engine.values.codecs.boundaries import get_codec
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.verification.claims import StepClaim, digest_update

QUALIFYING_BATCHES: Final = range(1)
"""Newcomers qualify on the first batch."""


def compute_qualifying_claim(model: Stage, spec: TrainSpec, corpus: Corpus) -> StepClaim:
    """Compute a stage's qualifying step. Seeded noise stands in for the tensors of its neighbours.

    Raises:
        NonFiniteError: The step gives NaN or Inf, which is the job's fault.
    """
    config = training_config(spec)
    batch = train_batch(spec, corpus, 0, 0, steps=1)
    weights = model.initial_weights(spec.seed)
    return StepClaim(weights, batch, _compute_update(model, weights, batch, config))


def equals_replay(model: Stage, claim: StepClaim, config: TrainingConfig) -> bool:
    """Return whether a well-formed qualifying step follows from its weights and rows, bit for bit."""
    try:
        replayed = _compute_update(model, claim.weights, claim.batch, config)
    except NonFiniteError:
        return False
    return digest_update(replayed) == digest_update(claim.update)


def _compute_update(model: Stage, weights: Tensor, steps: LocalSteps, config: TrainingConfig) -> Update:
    update = LocalUpdate(model, weights, config)
    for batch, lr in zip(steps.batches(config), steps.learning_rates(config), strict=True):
        update.apply_step(lr, run_loaded(model, _with_noise(model, batch, config), config))
    return update.finish()


def _with_noise(model: Stage, batch: Batch, config: TrainingConfig) -> Batch:
    def make_codes(direction: Direction, microbatch: Microbatch) -> Tensor:
        shape = boundary_shape(model, microbatch)
        noise = torch.from_numpy(seeded_normals(config.seed, direction, math.prod(shape)))
        return get_codec(config, direction).encode(noise.float().view(shape))

    microbatches = tuple(
        replace(
            microbatch,
            activation=None if model.is_first else make_codes("forward", microbatch),
            output_gradient=None if model.is_last else make_codes("backward", microbatch),
        )
        for microbatch in batch.microbatches
    )
    return replace(batch, microbatches=microbatches)
