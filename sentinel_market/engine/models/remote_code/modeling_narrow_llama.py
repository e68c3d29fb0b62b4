"""A Llama with narrow boundaries: between some layers, only a few learned channels of each token pass.

The layer before a boundary projects its output to `boundary_channels`. The layer after it projects them back, and adds
two embeddings of the token: a fixed pseudo-random one, and a trained one of low rank. A pipeline that is cut at these
boundaries sends little between its stages.

Sentinel Market trains with this file, and copies it into the folder of each such model. The file needs only `torch`
and `transformers`. Load the model with `AutoModelForCausalLM.from_pretrained(folder, trust_remote_code=True)`.

Source: Janson et al., MAPL, https://arxiv.org/abs/2606.05484.
"""

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from transformers import LlamaConfig, LlamaForCausalLM, LlamaModel
from transformers.models.llama.modeling_llama import LlamaDecoderLayer

_PRIME = 2**31 - 1  # The square of a remainder fits into int64.
_MULTIPLIER = 48_271


class NarrowLlamaConfig(LlamaConfig):
    """The configuration of a Llama with narrow boundaries.

    Attributes:
        boundary_channels: The values of a token that cross a boundary. It is also the rank of each table.
        boundary_layers: The ascending indices of the layers that follow a boundary.
        fixed_embedding_scale: The magnitude of each element of the fixed embedding.
    """

    model_type = "narrow_llama"

    boundary_channels: int = 1
    boundary_layers: list[int] | None = None
    fixed_embedding_scale: float = 0.5


class BoundaryInput(nn.Module):
    """Turns the channels that have crossed a boundary into hidden states."""

    def __init__(self, config: NarrowLlamaConfig) -> None:
        super().__init__()
        self.fixed_embedding_scale = config.fixed_embedding_scale
        self.channel_proj = nn.Linear(config.boundary_channels, config.hidden_size, bias=False)
        self.table = nn.Embedding(config.vocab_size, config.boundary_channels)
        self.table_proj = nn.Linear(config.boundary_channels, config.hidden_size, bias=False)

    def forward(self, padded: Tensor, token_ids: Tensor) -> Tensor:
        """Return hidden states [B, T, D] for a result of `BoundaryOutput` and its token ids [B, T]."""
        channels = padded[..., : self.channel_proj.in_features]
        trained: Tensor = self.channel_proj(channels) + self.table_proj(self.table(token_ids))
        return trained.to(padded.dtype) + self.hash_tokens(token_ids).to(padded.dtype) * self.fixed_embedding_scale

    def hash_tokens(self, token_ids: Tensor) -> Tensor:
        """Return pseudo-random signs for token ids [B, T]: int64, shape [B, T, D]. They take the place of a table.

        The leading channels are zero, because at first the boundary's own channels arrive there.
        """
        width, num_leading = self.channel_proj.out_features, self.channel_proj.in_features
        indices = token_ids.long().unsqueeze(-1) * width + torch.arange(num_leading, width, device=token_ids.device)
        hashes = (indices + 1) * _MULTIPLIER % _PRIME
        for _ in range(2):
            hashes = hashes * hashes % _PRIME
        return functional.pad(hashes % 2 * 2 - 1, (num_leading, 0))


class BoundaryOutput(nn.Module):
    """Projects hidden states to the channels that cross a boundary."""

    def __init__(self, config: NarrowLlamaConfig) -> None:
        super().__init__()
        self.channel_proj = nn.Linear(config.hidden_size, config.boundary_channels, bias=False)

    def forward(self, hidden_states: Tensor) -> Tensor:
        """Return the channels, followed by zeros. So all layers take and return the shape [B, T, D]."""
        channels = self.channel_proj(hidden_states).to(hidden_states.dtype)
        return functional.pad(channels, (0, hidden_states.shape[-1] - channels.shape[-1]))


class NarrowLlamaDecoderLayer(LlamaDecoderLayer):
    """A decoder layer that may have a boundary on either side."""

    def __init__(self, config: NarrowLlamaConfig, layer_idx: int) -> None:
        super().__init__(config, layer_idx)
        boundary_layers = config.boundary_layers or []
        self.boundary_input = BoundaryInput(config) if layer_idx in boundary_layers else None
        self.boundary_output = BoundaryOutput(config) if layer_idx + 1 in boundary_layers else None

    def forward(self, hidden_states: Tensor, *args: Any, token_ids: Tensor, **kwargs: Any) -> Tensor:
        """Run the layer on hidden states [B, T, D] of these token ids [B, T]."""
        if self.boundary_input is not None:
            hidden_states = self.boundary_input(hidden_states, token_ids)
        hidden_states = super().forward(hidden_states, *args, **kwargs)
        if self.boundary_output is not None:
            hidden_states = self.boundary_output(hidden_states)
        return hidden_states


class NarrowLlamaModel(LlamaModel):
    """The decoder without its head."""

    config_class = NarrowLlamaConfig

    def __init__(self, config: NarrowLlamaConfig) -> None:
        super().__init__(config)
        self.layers = nn.ModuleList(NarrowLlamaDecoderLayer(config, index) for index in range(len(self.layers)))
        self.post_init()

    def forward(self, input_ids: Tensor | None = None, *args: Any, **kwargs: Any) -> Any:
        """Run `LlamaModel.forward`. With `inputs_embeds`, also pass their `token_ids`, or it raises ValueError."""
        if kwargs.setdefault("token_ids", input_ids) is None:
            raise ValueError("the boundaries of this model read token ids; pass input_ids, or token_ids as well")
        return super().forward(input_ids, *args, **kwargs)


class NarrowLlamaForCausalLM(LlamaForCausalLM):
    """The decoder with its language modeling head."""

    config_class = NarrowLlamaConfig
    _no_split_modules = ["NarrowLlamaDecoderLayer"]  # noqa: RUF012

    def __init__(self, config: NarrowLlamaConfig) -> None:
        super().__init__(config)
        self.model = NarrowLlamaModel(config)
        self.post_init()
