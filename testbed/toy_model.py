"""A stand-in for `StageModel`, for the tests of decisions that do not depend on what the model computes."""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import IGNORED, token_ids
from sentinel_market.engine.models.layout import ParameterSpec, get_parameter_specs
from sentinel_market.engine.optim.inner_optimizer import InnerOptimizer
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.distinct_rows import count_distinct_rows
from sentinel_market.engine.values.gradient import MicrobatchOutput


class ToyModel(Stage):
    """A stage with the shapes of the real one, whose only layer is `tanh(activation + bias)`.

    Each element of the bias is a sum of trained weights. The embedding, which is also the head, is random and frozen.
    So a step depends on the weights, the batch and the neighbours' tensors, and has a true gradient.
    `tests/unit/engine/steps/test_stage.py` tests it beside `StageModel`.

    Args:
        portable: Stands in for the portable class, by giving other bits.
    """

    def __init__(self, section: ModelSection, stage: int = 0, num_stages: int = 1, *, portable: bool = False) -> None:
        super().__init__(section, stage, num_stages, get_parameter_specs(section, stage, num_stages))
        generator = torch.Generator().manual_seed(0)
        self._embedding = torch.randn(section.vocab_size, section.dim, generator=generator) / (4.01 if portable else 4)
        self._factors = torch.zeros(self.size)  # They stay zero in the padding between two parameters.
        for spec in self.specs:
            spec.view(self._factors).normal_(std=0.1, generator=generator)
        self.load_weights(torch.zeros(self.size))

    def load_weights(self, weights: Tensor) -> None:
        self._weights = weights.clone().requires_grad_()
        self._optimizer: InnerOptimizer | None = None

    def step_locally(self, lr: float, config: TrainingConfig) -> float:
        spec = ParameterSpec("weights", (self.size,), 0, decay=True, is_hidden_matrix=False)
        self._optimizer = self._optimizer or InnerOptimizer({spec: self._weights}, config)
        self._optimizer.start_step(lr)
        return self._optimizer.step_all_groups()

    def count_gradient_rows(self, config: TrainingConfig) -> int:
        gradient = self.accumulated_gradient()
        self._weights.grad = None
        return count_distinct_rows(gradient.view(-1, self.section.dim))

    def pause_local_steps(self) -> None:
        self._paused = [(self._weights, self._optimizer)]

    def resume_local_steps(self) -> None:
        self._weights, self._optimizer = self._paused.pop()

    def read_weights(self) -> Tensor:
        return self._weights.detach().clone()

    def accumulated_gradient(self) -> Tensor:
        return torch.zeros(self.size) + self._weights.grad

    def run_microbatches(
        self, microbatches: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
    ) -> list[MicrobatchOutput]:
        return [self._run(microbatch, num_targets) for microbatch in microbatches]

    def _run(self, microbatch: Microbatch, num_targets: int | None) -> MicrobatchOutput:
        if self.is_first:
            inputs = self._embedding[token_ids(microbatch.tokens)]
        else:
            inputs = microbatch.activation.clone().requires_grad_()
        bias = (self._weights * self._factors).view(-1, self.section.dim).sum(dim=0)
        activation = torch.tanh(inputs + bias)
        if not self.is_last:
            if num_targets is not None and microbatch.output_gradient is not None:
                activation.backward(microbatch.output_gradient)
            return MicrobatchOutput(activation=activation.detach(), input_gradient=inputs.grad)

        has_loss = microbatch.targets != IGNORED
        logits = activation[has_loss] @ self._embedding.T
        losses = functional.cross_entropy(logits, microbatch.targets[has_loss], reduction="none")
        if num_targets is not None:
            (losses.sum() / num_targets).backward()
        return MicrobatchOutput(losses=losses.detach(), input_gradient=inputs.grad)
