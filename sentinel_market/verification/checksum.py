"""The *gradient checksum*: it ties a pipeline stage's weight gradient to its boundary tensors, without a replay.

A pre-norm model with RMSNorm computes the same function if its residual stream is rotated, together with all weights
that read or write the stream. The derivative of the loss along each such rotation is therefore zero. For one stage,
that makes these two D x D matrices equal in their antisymmetric parts:

    inside  = the sum of W^T dW over those weights, each arranged with the stream's D channels as its columns
    outside = x_out^T g_out - x_in^T g_in, where x is an activation at a boundary, and g is its gradient

The checksum is the cosine between the two, on a few secret channels. It is 1 for an honest stage, up to rounding.
It ignores the gradient's scale, which clipping changes. A cheat that knows the identity can satisfy it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Final, NamedTuple

import torch
from torch import Tensor

from sentinel_market.engine.models.layout import ParameterSpec
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient

NUM_CHANNELS: Final = 16

GAIN_OFFSETS: Final = {
    "gemma": 1,
    "granite": 0,
    "llama": 0,
    "ministral": 0,
    "ministral3": 0,
    "mistral": 0,
    "phi3": 0,
    "qwen2": 0,
    "qwen3": 0,
    "qwen3_5_text": 1,
    "smollm3": 0,
}
"""The families that have a checksum, each with the number that its RMSNorm adds to its weight to get the gain.

The identity fails with LayerNorm, and with a norm after a block. Its terms do not cover routers and experts.
"""

_EMBEDDING: Final = "model.embed_tokens.weight"
_HEAD: Final = "lm_head.weight"
_FINAL_NORM: Final = "model.norm.weight"
_OUTPUT_PROJECTIONS: Final = ("o_proj", "out_proj", "down_proj")

Boundary = Iterable[tuple[Tensor, Tensor]]
"""The activation and its gradient for each microbatch, at one end of a stage: fp32, shape [B, T, D] each."""


class _Term(NamedTuple):
    """A parameter that reads or writes the residual stream.

    Attributes:
        axis: The axis that has the stream's channels.
        norm: The weight of the norm through which the parameter reads, or None if the parameter writes.
    """

    spec: ParameterSpec
    axis: int
    norm: ParameterSpec | None = None


def has_checksum(stage: StageLayout) -> bool:
    """Return whether a pipeline stage's family has a checksum, and the stage trains all weights that it needs."""
    names = {spec.name for spec in stage.specs}
    # An embedding that is tied to the head is frozen in a pipeline.
    has_frozen_table = (stage.is_first and _EMBEDDING not in names) or (stage.is_last and _HEAD not in names)
    return _model_type(stage) in GAIN_OFFSETS and not stage.section.is_lora and not has_frozen_table


class GradientChecksum:
    """The checksum of a stage for which `has_checksum` holds. `seed` selects the channels, and should be secret."""

    def __init__(self, stage: StageLayout, seed: int) -> None:
        self._terms = _list_terms(stage)
        self._gain_offset = GAIN_OFFSETS[_model_type(stage)]
        generator = torch.Generator().manual_seed(seed)
        self._candidates = torch.randperm(stage.section.dim, generator=generator)[: 2 * NUM_CHANNELS]

    def compute(
        self, weights: Tensor, gradient: QuantizedGradient, *, entering: Boundary, leaving: Boundary
    ) -> Tensor | None:
        """Return the cosine, or None if a gain of zero makes it undefined.

        Args:
            weights: The stage's trained weights: fp32, shape [N].
            entering: The boundary to the previous stage. It is empty for the first stage.
            leaving: The boundary to the next stage. It is empty for the last stage.
        """
        gains = {}
        for term in self._terms:
            if term.norm is not None and term.norm not in gains:
                gains[term.norm] = term.norm.view(weights).double() + self._gain_offset
        channels = self._choose_channels(torch.stack(list(gains.values())))

        inside = torch.zeros(len(channels), len(channels), dtype=torch.float64)
        for term in self._terms:
            indices = _flat_indices(term, channels)
            product = weights.take(indices).double().T @ gradient.take(indices).double()
            if term.norm is not None:
                # The gain belongs to the rotated weight: it multiplies W, and so divides dW.
                gain = gains[term.norm][channels]
                product *= gain[:, None] / gain
            inside += product
        outside = _sum_products(leaving, channels) - _sum_products(entering, channels)

        cosine = torch.cosine_similarity(_antisymmetric_part(inside), _antisymmetric_part(outside), dim=0, eps=1e-100)
        return cosine if cosine.isfinite() else None

    def _choose_channels(self, gains: Tensor) -> Tensor:
        """Return the candidates with the largest gains, because dividing by a tiny gain would amplify rounding."""
        sizes = gains[:, self._candidates].abs()  # [norms, candidates]
        smallest = (sizes / sizes.mean(dim=1, keepdim=True)).amin(dim=0)
        return self._candidates[smallest.argsort(descending=True)[:NUM_CHANNELS]]


def _model_type(stage: StageLayout) -> str:
    return str(json.loads(stage.section.architecture)["model_type"])


def _list_terms(stage: StageLayout) -> list[_Term]:
    specs = {spec.name: spec for spec in stage.specs}
    terms = []
    for name, spec in specs.items():
        module = name.split(".")[-2]
        if name == _EMBEDDING:
            terms.append(_Term(spec, axis=1))
        elif name == _HEAD:
            terms.append(_Term(spec, axis=1, norm=specs[_FINAL_NORM]))
        elif module in _OUTPUT_PROJECTIONS:  # Both their weights and their biases write to the stream.
            terms.append(_Term(spec, axis=0))
        elif spec.is_hidden_matrix:
            norm = "post_attention_layernorm" if ".mlp." in name else "input_layernorm"
            terms.append(_Term(spec, axis=1, norm=specs[f"model.layers.{spec.layer}.{norm}.weight"]))
    return terms


def _flat_indices(term: _Term, channels: Tensor) -> Tensor:
    """Return where a flat vector holds these channels of a parameter: int64, shape [size / D, channels]."""
    spec = term.spec
    row_length = spec.size // spec.shape[0]
    if term.axis == 0:
        return torch.arange(spec.offset, spec.offset + row_length)[:, None] + channels * row_length
    return torch.arange(spec.offset, spec.offset + spec.size, row_length)[:, None] + channels


def _sum_products(boundary: Boundary, channels: Tensor) -> Tensor:
    """Return x^T g on these channels, summed over all tokens."""
    total = torch.zeros(len(channels), len(channels), dtype=torch.float64)
    for activation, gradient in boundary:
        x = activation.flatten(end_dim=1)[:, channels].double()
        g = gradient.flatten(end_dim=1)[:, channels].double()
        total += x.T @ g
    return total


def _antisymmetric_part(matrix: Tensor) -> Tensor:
    return (matrix - matrix.T).flatten()
