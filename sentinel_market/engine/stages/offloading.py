"""Layer streaming for local steps that train all weights. The weights and the optimizer state stay on the host.

In a whole model (`OffloadedStage`), a step's whole batch goes through one layer before the next. In the backward pass,
a layer's gradient is complete when the batch has left the layer. The device steps that layer at once and writes it
back, so no whole gradient exists. A pipeline stage (`OffloadedPipelineStage`) gets its batch in groups, so its device
accumulates the stage's gradient. A resident `StageModel` clips and steps the same parameter groups in the same order,
so all have the same bits.

A process streams if its resident `MemoryPlan` does not fit the free memory, on a CPU too. Tests and benchmarks force
that with `tests/support/streaming.py`.

Sources: Ren et al., "ZeRO-Offload", https://arxiv.org/abs/2101.06840, and Lv et al., "Full Parameter Fine-tuning for
Large Language Models with Limited Resources" (LOMO), https://arxiv.org/abs/2306.09782.
"""

from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Any

import torch
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.models.layout import EMBEDDING, HEAD, ParameterSpec, embedding_and_head_names
from sentinel_market.engine.optim.inner_optimizer import Chunk, InnerOptimizer, join_norms
from sentinel_market.engine.stages.streaming import Pass, StreamedStage
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.utils.memory import release_free_memory

_Prepared = tuple[Microbatch, Tensor | None]
"""A result of `StageModel._prepare`."""
_KeptPass = tuple[dict[int, Tensor], Tensor]
"""The input of each layer, and the output of the last layer, on the host."""


class _OffloadedStageBase(StreamedStage):
    """A stage of which the device holds two trained layers at a time. The embedding and the head count as layers.

    The vector of `load_weights` is never written to. After the first step, the layers come from the optimizer.
    """

    _steps_on_host = True

    def _make_trained(self, shape: torch.Size) -> Tensor:
        return torch.zeros((), device=self.device).expand(shape)  # These zeros take no memory.

    def _set_weights(self, weights: Tensor) -> None:
        self._weights = {spec: spec.view(weights) for spec in self.specs}
        release_free_memory()

    def _list_specs(self, index: int) -> list[ParameterSpec]:
        """Return the parameters with which a layer computes. A tied head is the embedding's parameter."""
        _, head = embedding_and_head_names(self.section)
        return [spec for spec in self.specs if spec.layer == index or (index == HEAD and spec.name == head)]

    def _load_layer(self, index: int) -> dict[Tensor, Tensor]:
        return self._load_weights_of(index, self._weights)

    def _load_weights_of(self, index: int, weights: dict[ParameterSpec, Tensor]) -> dict[Tensor, Tensor]:
        return {self._trained[spec]: self._copier.to_device(weights[spec]) for spec in self._list_specs(index)}

    def _stream(self, indices: Sequence[int], passes: Sequence[Pass] = ()) -> Generator[int]:
        optimizer = self._inner_optimizer
        if optimizer is None:
            yield from super()._stream(indices, passes)
            return

        def load(index: int) -> list[Chunk]:
            self._load_inputs(index, passes)
            specs = self._list_specs(index)
            return [self._load_chunk(chunk._replace(moments=())) for chunk in optimizer.chunks if chunk.spec in specs]

        with closing(self._copier.prefetch(load, indices)) as layers:
            for index, chunks in zip(indices, layers, strict=True):
                with self._holding(self._decode(chunks)):
                    self._copier.synchronize()
                    chunks.clear()
                    yield index

    def _decode(self, chunks: Sequence[Chunk]) -> dict[Tensor, Tensor]:
        """Return the fp32 value of each parameter, given all its chunks on the device."""
        values: dict[Tensor, Tensor] = {}
        for chunk in chunks:
            parameter = self._trained[chunk.spec]
            if chunk.position == 0:
                values[parameter] = torch.empty(chunk.spec.shape, device=self.device)
            chunk.decode_into(values[parameter])
        return values

    def _run_through_head(
        self, prepared: Sequence[_Prepared], config: TrainingConfig, *, saves_inputs: bool
    ) -> tuple[list[Pass], list[Tensor]]:
        """Run a group forward, and backward through the head. Return its passes, and the results of `_run_head`."""
        passes, results = [], []
        with closing(self._stream([EMBEDDING, *self._own_layers, HEAD])) as layers:
            for index in layers:
                if index == EMBEDDING:
                    passes = [self._record_arguments(inputs, config) for inputs, _ in prepared]
                elif index == HEAD:
                    for state, (_, start_gradient) in zip(passes, prepared, strict=True):
                        results.append(self._run_head(state, start_gradient, config))
                else:
                    self._forward_layer(index, passes, config, saves_inputs=saves_inputs)
        return passes, results

    def _prepare(self, microbatch: Microbatch, num_targets: int | None) -> _Prepared:
        self._num_targets = num_targets  # `_run_layer` needs it, also in `step_locally`.
        return super()._prepare(microbatch, num_targets)

    def _run_layer(self, index: int, state: Pass, hidden: Tensor, config: TrainingConfig) -> Tensor:
        with self._balancer.balancing(state.microbatch.targets, self._num_targets):
            return super()._run_layer(index, state, hidden, config)

    def _backward_head(self, state: Pass, result: Tensor, gradient: Tensor) -> None:
        """Accumulate the head's gradient at once. It is as large as the head, so a pass cannot keep its own copy."""
        torch.autograd.backward(result, gradient)
        assert state.hidden.grad is not None
        state.gradients = {state.hidden: state.hidden.grad}
        state.hidden.grad = None

    def _step_in_chunks(self, optimizer: InnerOptimizer, layer: int) -> float:
        """Step a parameter group, whose weights and moments pass through the device in chunks. Return the norm."""
        on_host = optimizer.list_chunks(layer)
        with closing(self._copier.prefetch(self._load_chunk, on_host)) as chunks:
            return optimizer.step_group(layer, self._write_back(on_host, chunks))

    def _load_chunk(self, chunk: Chunk) -> Chunk:
        weights = [self._copier.to_device(tensor) for tensor in chunk.weights]
        moments = [self._copier.to_device(tensor) for tensor in chunk.moments]
        return chunk._replace(weights=weights, moments=moments)

    def _write_back(self, on_host: Sequence[Chunk], on_device: Iterable[Chunk]) -> Iterator[Chunk]:
        """Yield each chunk on the device, and write it to the host once the caller has stepped it."""
        for target, chunk in zip(on_host, on_device, strict=True):
            yield chunk
            for tensors in zip(target.tensors, chunk.tensors, strict=True):
                self._copier.write(*tensors)

    def accumulated_gradient(self) -> Tensor:
        raise NotImplementedError("a stage that streams its trained layers returns no flat gradient")


class OffloadedStage(_OffloadedStageBase):
    """The whole model, which holds the gradient of one layer at a time.

    `run_microbatches` stops after the backward pass of the head, and `step_locally` does the rest of the step.
    """

    def _run_group(
        self, group: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
    ) -> list[MicrobatchOutput]:
        prepared = [self._prepare(microbatch, num_targets) for microbatch in group]
        passes, results = self._run_through_head(prepared, config, saves_inputs=num_targets is not None)
        if num_targets is not None:
            self._kept += passes
        return [self._make_output(state.microbatch, result) for state, result in zip(passes, results, strict=True)]

    def step_locally(self, lr: float, config: TrainingConfig) -> float:
        loaded = self._weights if self._inner_optimizer is None else None
        optimizer = self._start_local_step(lr, config)
        passes, self._kept = self._kept, []
        with self._arithmetic():
            norms = [self._step_in_chunks(optimizer, HEAD)]
            norms += self._step_layers(optimizer, passes, config, loaded=loaded)
            self._backward_embedding(passes)
            norms.append(self._step_in_chunks(optimizer, EMBEDDING))
        return join_norms(norms)

    def _step_layers(
        self,
        optimizer: InnerOptimizer,
        passes: Sequence[Pass],
        config: TrainingConfig,
        *,
        loaded: dict[ParameterSpec, Tensor] | None,
    ) -> list[float]:
        """Run the backward pass and the optimizer in each layer, from the last. Return the norm of each gradient.

        Args:
            loaded: In the first step, the weights of its forward pass, which are not rounded yet.
        """

        def load(index: int) -> tuple[dict[Tensor, Tensor], list[Chunk]]:
            self._load_inputs(index, passes)
            values = self._load_weights_of(index, loaded) if loaded else {}
            return values, [self._load_chunk(chunk) for chunk in optimizer.list_chunks(index)]

        norms = []
        indices = self._own_layers[::-1]
        with closing(self._copier.prefetch(load, indices)) as layers:
            for index, (values, chunks) in zip(indices, layers, strict=True):
                with self._holding(values or self._decode(chunks)):
                    for state in passes:
                        self._backward_layer(index, state, config)
                    norms.append(optimizer.step_group(index, self._write_back(optimizer.list_chunks(index), chunks)))
                    chunks.clear()
        return norms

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


class OffloadedPipelineStage(_OffloadedStageBase):
    """A pipeline stage whose device holds the stage's gradient in fp32. Each group loads all layers in each pass.

    Args:
        max_kept: How many forward passes keep their layers' inputs on the host until their backward passes. Any further
            forward pass is repeated, which changes no bit. `StreamedStage` has the other arguments.
    """

    def __init__(self, *args: Any, max_kept: int = 0, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.max_kept = max_kept
        # One entry for each group that awaits its backward pass. The entry is empty if the group was not kept.
        self._in_flight: deque[list[_KeptPass]] = deque()
        self._host_gradients: dict[ParameterSpec, Tensor] = {}

    def _clear_passes(self) -> None:
        self._in_flight.clear()
        self._host_gradients.clear()
        super()._clear_passes()

    def _run_group(
        self, group: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
    ) -> list[MicrobatchOutput]:
        prepared = [self._prepare(microbatch, num_targets) for microbatch in group]
        _, start_gradient = prepared[0]
        if start_gradient is not None:
            kept = self._in_flight.popleft() if self._in_flight else []
            if kept:
                passes, results = self._restore(kept, prepared, config)
            else:
                passes, results = self._run_through_head(prepared, config, saves_inputs=True)
            self._backward_layers(passes, config)
        elif num_targets is not None:
            has_room = sum(map(len, self._in_flight)) + len(group) <= self.max_kept
            passes, results = self._run_through_head(prepared, config, saves_inputs=has_room)
            self._in_flight.append([(state.inputs, state.hidden.detach().cpu()) for state in passes if has_room])
        else:
            passes, results = self._run_through_head(prepared, config, saves_inputs=False)
        return [self._make_output(state.microbatch, result) for state, result in zip(passes, results, strict=True)]

    def _restore(
        self, kept: Sequence[_KeptPass], prepared: Sequence[_Prepared], config: TrainingConfig
    ) -> tuple[list[Pass], list[Tensor]]:
        """Return the result of `_run_through_head` for a kept group, without running its layers."""
        passes, results = [], []
        with closing(self._stream([EMBEDDING])) as layers:
            for _ in layers:
                passes = [self._record_arguments(inputs, config) for inputs, _ in prepared]
        for state, (layer_inputs, output), (_, start_gradient) in zip(passes, kept, prepared, strict=True):
            state.inputs = layer_inputs
            state.hidden = output.to(self.device).requires_grad_()
            results.append(self._run_head(state, start_gradient, config))
        return passes, results

    def offload_gradient(self) -> None:
        for spec, parameter in self._trained.items():
            if parameter.grad is not None:
                self._host_gradients[spec] = parameter.grad.cpu()
                parameter.grad = None

    def step_locally(self, lr: float, config: TrainingConfig) -> float:
        for spec in list(self._host_gradients):
            self._trained[spec].grad = self._host_gradients.pop(spec).to(self.device)
        optimizer = self._start_local_step(lr, config)
        with self._arithmetic():
            norms = [self._step_in_chunks(optimizer, layer) for layer in (HEAD, *self._own_layers[::-1], EMBEDDING)]
        return join_norms(norms)
