"""A replica that takes single steps with AdamW, for the tests of a batch's passes and their gradient."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.step import (
    compute_gradient,
    list_activations,
    run_passes,
    with_activations,
    with_output_gradients,
)
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.engine.values.gradient import MicrobatchOutput, present_tensors
from sentinel_market.engine.values.tensors import digest_tensors, with_prefix
from sentinel_market.train.optimizer import apply_gradient, make_decay_mask, with_moments
from testbed.pipeline import build_stages, load_batch
from tests.unit.support import corpus, make_config


@dataclass(frozen=True)
class StageStep:
    """A stage's inputs in a step, with the codes from its neighbours, and its outputs and clipped gradient."""

    weights: Tensor
    batch: Batch
    outputs: Sequence[MicrobatchOutput]
    gradient: Tensor


class Replica:
    """One replica after some steps. After the first, both matrices of an adapter have a gradient."""

    def __init__(self, section: ModelSection, num_stages: int = 1, steps: int = 1, **settings: Any) -> None:
        self.config = make_config(**settings)
        self.stages = build_stages(section, num_stages)
        self.checkpoints = [with_moments(Checkpoint.initial(model, self.config.seed)) for model in self.stages]
        for _ in range(steps):
            self.advance()

    def batch(self) -> Batch:
        return load_batch(corpus().train, self.checkpoints[0].step, self.config)

    def run_step(self) -> list[StageStep]:
        """Run the next batch through each stage by itself."""
        weights = [checkpoint.weights for checkpoint in self.checkpoints]
        batches = [self.batch()]
        for model in self.stages[:-1]:
            outputs = run_passes(model, weights[model.stage], batches[-1], config=self.config)
            batches.append(with_activations(batches[0], list_activations(outputs)))
        results: list[StageStep] = []
        for model in reversed(self.stages):
            batch = with_output_gradients(batches.pop(), results[0].outputs) if results else batches.pop()
            own = weights[model.stage]
            results.insert(0, StageStep(own, batch, *compute_gradient(model, own, batch, config=self.config)))
        return results

    def advance(self) -> list[StageStep]:
        """Run the next batch, and apply its gradient."""
        results = self.run_step()
        self.checkpoints = [
            apply_gradient(
                state,
                quantize_gradient(result.gradient, self.config.bits),
                decay_mask=make_decay_mask(model),
                config=self.config,
                position=state.step,
            )
            for model, state, result in zip(self.stages, self.checkpoints, results, strict=True)
        ]
        return results


def digest_step(outputs: Sequence[MicrobatchOutput], gradient: Tensor) -> str:
    """Return the digest of a result of `compute_gradient`."""
    tensors = {"gradient": gradient}
    for index, output in enumerate(outputs):
        tensors |= with_prefix(str(index), present_tensors(output))
    return digest_tensors(tensors)
