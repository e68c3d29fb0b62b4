"""A plain `transformers` and `peft` module over the shared base: the whole model, or one pipeline stage of it."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from sentinel_market.config.job import ModelSection
from sentinel_market.heap import release_free_memory
from sentinel_market.models.architecture import layers_of, skeleton
from sentinel_market.models.base import base_weight
from sentinel_market.models.init import init_flat
from sentinel_market.models.layout import flat_size, held_parameters, layout, stage_layers
from sentinel_market.models.packing import positions, token_ids


class StageModel(nn.Module):
    """One stage of a model, which is the whole model by default. One thread at a time may use it.

    It runs the forward pass of `transformers` and skips the layers of other stages. It stays in evaluation mode,
    because a step with dropout could not be computed again. Trained weights and gradients enter and leave as flat
    vectors on the CPU. There each parameter starts a new block of the quantizer, and the padding between them is zero.

    Args:
        section: The model of the job. Its base must be on this machine.
        checkpoint_activations: Save memory by computing each layer again in the backward pass.

    Attributes:
        specs: The name, shape and offset of each trained parameter.
        size: N, the length of the flat vectors.

    Raises:
        ConfigError: The base is missing.
    """

    def __init__(
        self,
        section: ModelSection,
        stage: int = 0,
        num_stages: int = 1,
        *,
        device: str = "cpu",
        checkpoint_activations: bool = False,
    ) -> None:
        super().__init__()
        self.section = section
        self.stage = stage
        self.num_stages = num_stages
        self.device = torch.device(device)
        self.is_first = stage == 0
        self.is_last = stage == num_stages - 1
        self.specs = layout(section, stage, num_stages)
        self.size = flat_size(section, stage, num_stages)
        self.transformer = self._build_transformer()
        self.to(self.device)
        self.eval()
        self._trained = [self.transformer.get_parameter(spec.name) for spec in self.specs]
        self.decay_mask = self._flatten([torch.tensor(float(spec.decay)) for spec in self.specs])
        self.padding_mask = self._flatten([torch.tensor(1.0)] * len(self.specs)) == 0
        if checkpoint_activations:
            for layer in layers_of(self.transformer):
                layer.forward = partial(checkpoint, _run_layer, layer.forward, use_reentrant=False)

    def _build_transformer(self) -> Any:
        """Copy the model's skeleton, with real parameters and without the parts of other stages."""
        template = skeleton(self.section)
        own_layers = stage_layers(self.section, self.stage, self.num_stages)
        own_names = held_parameters(self.section, self.stage, self.num_stages)
        trained_names = {spec.name for spec in self.specs}

        replacements: dict[int, Any] = {}
        for name, parameter in template.named_parameters():
            if name in trained_names:
                value = torch.zeros(parameter.shape, device=self.device)
            elif name in own_names:
                value = base_weight(self.section, name, str(self.device))
            else:
                # These zeros take no memory. GPT-2 adds its position embedding in every stage, and so adds nothing.
                value = torch.zeros((), device=self.device).expand(parameter.shape)
            replacements[id(parameter)] = nn.Parameter(value, requires_grad=name in trained_names)
        for index, layer in enumerate(layers_of(template)):
            if index not in own_layers:
                replacements[id(layer)] = _Skipped()
        if not self.is_last:
            body = template.base_model
            final_norm = body.ln_f if hasattr(body, "ln_f") else body.norm
            replacements[id(final_norm)] = _Skipped()
        return copy.deepcopy(template, replacements)

    def forward(self, tokens: Tensor, activation: Tensor | None = None) -> Tensor:
        """Return the activation [B, T, D]. In the last stage that is the input of `compute_logits`.

        Args:
            tokens: int64, shape [B, T], with the marks of `models.packing`. Every stage needs the document borders.
            activation: The previous stage's output, or None in the first stage.
        """
        if activation is None:
            activation = self.transformer.get_input_embeddings()(token_ids(tokens))
        arguments = {"inputs_embeds": activation, "position_ids": positions(tokens < 0), "use_cache": False}
        output: Tensor = self.transformer.base_model(**arguments).last_hidden_state
        return output

    def compute_logits(self, activation: Tensor) -> Tensor:
        """Return the logits [n, vocabulary] of n positions of the last stage's activation [n, D]."""
        logits: Tensor = self.transformer.get_output_embeddings()(activation)
        soft_cap = getattr(self.transformer.config, "final_logit_softcapping", None)
        return logits if soft_cap is None else torch.tanh(logits / soft_cap) * soft_cap

    def initial_weights(self, seed: int) -> Tensor:
        """Return the weights [N] before the first step. They have the same bits on every machine."""
        return init_flat(self.section, self.stage, self.num_stages, seed)

    @torch.no_grad()
    def load_weights(self, weights: Tensor) -> None:
        """Copy trained weights [N] into the module, and forget its gradient."""
        for spec, parameter in zip(self.specs, self._trained, strict=True):
            parameter.copy_(spec.of(weights))
            parameter.grad = None

    def accumulated_gradient(self) -> Tensor:
        """Return the sum [N] of the gradients of all backward passes since `load_weights`."""
        gradients = [parameter.grad for parameter in self._trained]
        return self._flatten([torch.zeros(()) if gradient is None else gradient for gradient in gradients])

    def _flatten(self, tensors: list[Tensor]) -> Tensor:
        flat = torch.zeros(self.size)
        for spec, tensor in zip(self.specs, tensors, strict=True):
            spec.of(flat).copy_(tensor)
        return flat


def _run_layer(forward: Callable[..., Tensor], *args: object, **kwargs: object) -> Tensor:
    release_free_memory()
    return forward(*args, **kwargs)


class _Skipped(nn.Module):
    """This module stands in for a part of another stage, and returns its input."""

    def forward(self, hidden_states: Tensor, *_args: object, **_kwargs: object) -> Tensor:
        return hidden_states
