"""A plain `transformers` and `peft` module over the shared base model: the whole model, or one pipeline stage of it.

A *stage* is a range of consecutive layers. A worker trains a `StageModel`, and a verifier uses one to *audit* a step,
which is to compute it again. In shapes, B is the number of sequences, T their length, D the width of the model, V the
size of its vocabulary, and N the length of the stage's flat vector of trained weights (see `models.layout`).
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from transformers.modeling_outputs import BaseModelOutputWithPastAndCrossAttentions

from sentinel_market.config.device import is_cpu
from sentinel_market.config.job import ModelSection, Precision
from sentinel_market.data.corpus import position_ids, token_ids
from sentinel_market.models.architecture import get_layers, get_meta_model
from sentinel_market.models.initialization import make_initial_weights
from sentinel_market.models.layout import flat_size, get_parameter_specs, get_stage_parameters, stage_layers
from sentinel_market.models.store import load_base_weight
from sentinel_market.training.casting import CASTING_LAYERS, cast_on_use
from sentinel_market.training.precision import DTYPES
from sentinel_market.utils.memory import release_free_memory


class StageModel(nn.Module):
    """One stage of a model, which is the whole model by default. One thread at a time may use it.

    It runs the forward pass of `transformers` and skips the layers of other stages. It stays in evaluation mode,
    because a step with dropout could not be computed again. Trained weights and gradients enter and leave as flat
    vectors on the CPU. There each parameter starts a new block of the quantizer, and the padding between them is zero.

    Args:
        section: The model of the job. Its base model must be on this machine.
        checkpoint_activations: Save memory by computing each layer again in the backward pass.
        only_precision: With fp16 or bf16, a GPU holds the frozen linear layers in that type. The model can then
            compute in no other precision, and cannot audit. With fp32 they keep their stored type.

    Attributes:
        specs: The name, shape and offset of each trained parameter.
        trained_parameters: These parameters, in the same order.
        size: N, the length of the flat vectors.
        decay_mask: fp32, shape [N]. It is 1 where weight decay applies, and 0 elsewhere.
        padding_mask: bool, shape [N]. It is true between the parameters.

    Raises:
        ConfigError: The base model is missing.
    """

    def __init__(
        self,
        section: ModelSection,
        stage: int = 0,
        num_stages: int = 1,
        *,
        device: str = "cpu",
        checkpoint_activations: bool = False,
        only_precision: Precision = "fp32",
    ) -> None:
        super().__init__()
        self.section = section
        self.stage = stage
        self.num_stages = num_stages
        self.device = torch.device(device)
        self.is_first = stage == 0
        self.is_last = stage == num_stages - 1
        self.specs = get_parameter_specs(section, stage, num_stages)
        self.size = flat_size(section, stage, num_stages)
        self._own_layers = stage_layers(section, stage, num_stages)
        self.transformer = self._build_transformer(only_precision)
        cast_on_use(self.transformer)
        self.to(self.device)
        self.eval()
        self.trained_parameters = [self.transformer.get_parameter(spec.name) for spec in self.specs]
        self.decay_mask = self._flatten([torch.tensor(float(spec.decay)) for spec in self.specs])
        self.padding_mask = self._flatten([torch.tensor(1.0)] * len(self.specs)) == 0
        if checkpoint_activations:
            for index in self._own_layers:
                layer = get_layers(self.transformer)[index]
                layer.forward = partial(checkpoint, _run_layer, layer.forward, use_reentrant=False)

    def _build_transformer(self, only_precision: Precision) -> Any:
        """Copy the meta model, with real parameters and without the parts of other stages."""
        template = get_meta_model(self.section)
        own_names = get_stage_parameters(self.section, self.stage, self.num_stages)
        trained_names = {spec.name for spec in self.specs}

        replacements: dict[int, Any] = {}
        for name, parameter in template.named_parameters():
            if name in trained_names:
                value = torch.zeros(parameter.shape, device=self.device)
            elif name in own_names:
                value = self._load_frozen(name, only_precision)
            else:
                value = torch.zeros((), device=self.device).expand(parameter.shape)  # These zeros take no memory.
            replacements[id(parameter)] = nn.Parameter(value, requires_grad=name in trained_names)
        for index, layer in enumerate(get_layers(template)):
            if index not in self._own_layers:
                replacements[id(layer)] = _Skipped()
        # As the memo of `deepcopy`, `replacements` puts each value in place of the object with that id.
        return copy.deepcopy(template, replacements)

    def _load_frozen(self, name: str, only_precision: Precision) -> Tensor:
        """Return a frozen parameter on the device. On the CPU a matrix stays in the file that all processes map."""
        weight = load_base_weight(self.section, name)
        layer = get_meta_model(self.section).get_submodule(name.rpartition(".")[0])
        if weight.ndim != 2 or not isinstance(layer, CASTING_LAYERS):
            return weight.to(self.device, torch.float32)
        keeps_type = is_cpu(str(self.device)) or only_precision == "fp32" or isinstance(layer, nn.Embedding)
        return weight.to(self.device, weight.dtype if keeps_type else DTYPES[only_precision])

    def forward(self, tokens: Tensor, activation: Tensor | None = None) -> Tensor:
        """Return the activation: fp32, shape [B, T, D]. All three tensors are on the model's device.

        The activation of the last stage is the input of `compute_logits`.

        Args:
            tokens: int64, shape [B, T], where a negative id marks the start of a packed document (see `data.corpus`).
                Every stage needs these marks.
            activation: fp32, shape [B, T, D], from the previous stage. The first stage gets None.
        """
        layers = get_layers(self.transformer)
        inputs = {"input_ids": token_ids(tokens)} if activation is None else {"inputs_embeds": activation.detach()}
        # transformers keeps attention inside each document, which it finds where the positions restart at 0.
        positions = position_ids(starts=tokens < 0)
        outputs: list[Tensor] = []
        # A stage begins and ends between two layers, whatever a family computes before its first and after its last.
        # So one hook feeds `activation` into the skipped layer before the stage, and another captures the input of the
        # skipped layer after it.
        with ExitStack() as hooks:
            if not self.is_first:
                layer_before = layers[self._own_layers.start - 1]
                hooks.enter_context(layer_before.register_forward_pre_hook(lambda *_: (activation,)))
            if not self.is_last:
                layer_after = layers[self._own_layers.stop]
                hooks.enter_context(layer_after.register_forward_pre_hook(lambda _, args: outputs.append(args[0])))
            result = self.transformer.base_model(**inputs, position_ids=positions, use_cache=False)
        output: Tensor = result.last_hidden_state if self.is_last else outputs[0]
        return output.float()

    def compute_logits(self, activation: Tensor) -> Tensor:
        """Return the logits [n, V] of n activations (fp32, shape [n, D]). Under autocast the logits have 16 bits."""
        # The family's own forward pass runs without its body, because some families scale or cap their logits.
        head = copy.copy(self.transformer)
        head._modules = self.transformer._modules | {self.transformer.base_model_prefix: _EmptyBody()}
        logits: Tensor = head.forward(inputs_embeds=activation.unsqueeze(0)).logits.squeeze(0)
        return logits

    def initial_weights(self, seed: int) -> Tensor:
        """Return the weights before the first step: fp32, shape [N]. They have the same bits on every machine."""
        return make_initial_weights(self.section, self.stage, self.num_stages, seed)

    @torch.no_grad()
    def load_weights(self, weights: Tensor) -> None:
        """Copy trained weights (fp32, shape [N]) into the module, and forget its gradient."""
        for spec, parameter in zip(self.specs, self.trained_parameters, strict=True):
            parameter.copy_(spec.view(weights))
            parameter.grad = None

    def accumulated_gradient(self) -> Tensor:
        """Return the sum of the gradients of all backward passes since `load_weights`: fp32, shape [N]."""
        gradients = [parameter.grad for parameter in self.trained_parameters]
        return self._flatten([torch.zeros(()) if gradient is None else gradient for gradient in gradients])

    def is_true_on_any_rank(self, condition: bool) -> bool:
        """Return the condition. `worker.sharding` overrides this, so that the processes of one stage agree on it."""
        return condition

    def _flatten(self, tensors: list[Tensor]) -> Tensor:
        flat = torch.zeros(self.size)
        for spec, tensor in zip(self.specs, tensors, strict=True):
            spec.view(flat).copy_(tensor)
        return flat


def _run_layer(forward: Callable[..., Tensor], *args: object, **kwargs: object) -> Tensor:
    """Run a checkpointed layer, after returning the freed activations of the previous one to the system."""
    release_free_memory()
    return forward(*args, **kwargs)


class _Skipped(nn.Module):
    """This module stands in for a part of another stage, and returns its input."""

    def forward(self, hidden_states: Tensor, *_args: object, **_kwargs: object) -> Tensor:
        return hidden_states


class _EmptyBody(nn.Module):
    """This module stands in for all that comes before the head, and returns its input."""

    def forward(self, *_args: object, inputs_embeds: Any, **_kwargs: object) -> object:
        return BaseModelOutputWithPastAndCrossAttentions(last_hidden_state=inputs_embeds)
