"""Layer streaming for local steps that train all weights. The weights and the optimizer state stay on the host.

A step's whole batch goes through one layer before the next. In the backward pass, a layer's gradient is complete when
the batch has left the layer. The device steps that layer at once and writes it back, so no whole gradient exists.
A resident `StageModel` clips and steps the same parameter groups in the same order, so both have the same bits.

A process streams if its resident `MemoryPlan` does not fit the free memory, on a CPU too. Tests and benchmarks force
that with `tests/support/streaming.py`.

Sources: Ren et al., "ZeRO-Offload", https://arxiv.org/abs/2101.06840, and Lv et al., "Full Parameter Fine-tuning for
Large Language Models with Limited Resources" (LOMO), https://arxiv.org/abs/2306.09782.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing

import torch
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.models.layout import EMBEDDING, HEAD, embedding_and_head_names
from sentinel_market.engine.optim.inner_optimizer import Chunk, InnerOptimizer
from sentinel_market.engine.stages.streaming import Pass, StreamedStage
from sentinel_market.engine.values.batches import Batch, Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.utils.memory import release_free_memory


class OffloadedStage(StreamedStage):
    """The whole model, of which the device holds two layers at a time. The embedding and the head count as layers.

    `run_microbatches` stops after the backward pass of the head, and `step_locally` does the rest of the step.
    The vector of `load_weights` is never written to, and is copied only by the first step.
    """

    _steps_on_host = True

    def _make_trained(self, shape: torch.Size) -> Tensor:
        return torch.zeros((), device=self.device).expand(shape)  # These zeros take no memory.

    def _set_weights(self, weights: Tensor) -> None:
        self._weights = {spec: spec.view(weights) for spec in self.specs}
        release_free_memory()

    def _load_layer(self, index: int) -> dict[Tensor, Tensor]:
        _, head = embedding_and_head_names(self.section)
        # A tied head is the embedding's parameter.
        specs = [spec for spec in self.specs if spec.layer == index or (index == HEAD and spec.name == head)]
        return {self._trained[spec]: self._copier.to_device(self._weights[spec]) for spec in specs}

    def _run_group(
        self, group: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
    ) -> list[MicrobatchOutput]:
        prepared = [self._prepare(microbatch, num_targets) for microbatch in group]
        passes, outputs = [], []
        with closing(self._stream([EMBEDDING, *self._own_layers, HEAD])) as layers:
            for index in layers:
                if index == EMBEDDING:
                    passes = [self._record_arguments(inputs, config) for inputs, _ in prepared]
                elif index == HEAD:
                    for state, (inputs, start_gradient) in zip(passes, prepared, strict=True):
                        outputs.append(self._make_output(inputs, self._run_head(state, None, start_gradient, config)))
                else:
                    self._forward_layer(index, passes, config, saves_inputs=num_targets is not None)
        if num_targets is not None:
            self._kept += passes
        return outputs

    def _backward_head(self, state: Pass, result: Tensor, gradient: Tensor) -> None:
        """Accumulate the head's gradient at once. It is as large as the head, so a pass cannot keep its own copy."""
        torch.autograd.backward(result, gradient)
        assert state.hidden.grad is not None
        state.gradients = {state.hidden: state.hidden.grad}
        state.hidden.grad = None

    def step_locally(self, lr: float, config: TrainingConfig) -> float:
        if self._inner_optimizer is None:
            self._weights = {spec: weight.clone() for spec, weight in self._weights.items()}
        optimizer = self._start_local_step(lr, config)
        passes, self._kept = self._kept, []
        with self._arithmetic():
            norms = [self._step_in_chunks(optimizer, HEAD)]
            norms += self._step_layers(optimizer, passes, config)
            self._backward_embedding(passes)
            norms.append(self._step_in_chunks(optimizer, EMBEDDING))
        return math.hypot(*norms)

    def _step_layers(self, optimizer: InnerOptimizer, passes: Sequence[Pass], config: TrainingConfig) -> list[float]:
        """Run the backward pass and the optimizer in each layer, from the last. Return the norm of each gradient."""

        def load(index: int) -> list[Chunk]:
            self._load_inputs(index, passes)
            return [self._load_chunk(chunk) for chunk in optimizer.list_chunks(index)]

        norms = []
        indices = self._own_layers[::-1]
        with closing(self._copier.prefetch(load, indices)) as layers:
            for index, chunks in zip(indices, layers, strict=True):
                # The first tensor of a chunk's state is the weight.
                with self._holding({self._trained[chunk.spec]: chunk.state[0] for chunk in chunks}):
                    for state in passes:
                        self._backward_layer(index, state, config)
                    norms.append(optimizer.step_group(index, self._write_back(optimizer.list_chunks(index), chunks)))
                    chunks.clear()
        return norms

    def _step_in_chunks(self, optimizer: InnerOptimizer, layer: int) -> float:
        """Step the embedding or the head, whose moments pass through the device in chunks. Return the norm."""
        on_host = optimizer.list_chunks(layer)
        with closing(self._copier.prefetch(self._load_chunk, on_host)) as chunks:
            return optimizer.step_group(layer, self._write_back(on_host, chunks))

    def _load_chunk(self, chunk: Chunk) -> Chunk:
        return chunk._replace(state=[self._copier.to_device(tensor) for tensor in chunk.state])

    def _write_back(self, on_host: Sequence[Chunk], on_device: Iterable[Chunk]) -> Iterator[Chunk]:
        """Yield each chunk on the device, and write it to the host once the caller has stepped it."""
        for target, chunk in zip(on_host, on_device, strict=True):
            yield chunk
            for tensors in zip(target.state, chunk.state, strict=True):
                self._copier.write(*tensors)

    def _backward_to_layer(self, batch: Batch, layer: int, config: TrainingConfig) -> None:
        size = self.parallel_microbatches
        for start in range(0, len(batch.microbatches), size):
            self.run_microbatches(batch.microbatches[start : start + size], config, batch.num_targets)
            passes, self._kept = self._kept, []
            with self._arithmetic(), closing(self._stream(self._own_layers[layer:][::-1], passes)) as layers:
                for index in layers:
                    for spec, parameter in self._trained.items():
                        if spec.layer != layer:
                            parameter.grad = None
                    for state in passes:
                        self._backward_layer(index, state, config)

    def count_gradient_rows(self, config: TrainingConfig) -> int:
        passes = self._kept
        self._clear_passes()  # This frees the head's gradient.
        num_rows = 0
        with closing(self._stream(self._own_layers[::-1], passes)) as layers:
            for index in layers:
                with self._arithmetic():
                    for state in passes:
                        self._backward_layer(index, state, config)
                num_rows += super().count_gradient_rows(config)
        return num_rows

    def accumulated_gradient(self) -> Tensor:
        raise NotImplementedError("a stage that streams its trained layers has no whole gradient")
