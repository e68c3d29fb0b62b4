"""Deterministic generation with a KV cache, as a function of the weights, the prompts and a seed.

All completions of a step are one batch, whose shapes follow from the spec and the sampled tokens alone. The random
numbers come from BLAKE3, and a token is drawn with exact sums. So all machines of a compute class sample the same
tokens. `completions` defines the shapes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, Final, Protocol

import blake3
import numpy as np
import torch
from torch import Tensor

from sentinel_market.train.compute.portable import portable_arithmetic
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.engine.completions import PADDING, pad_rows
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.precision import autocast

# Probabilities are multiplied by this and rounded down to integers, so that their sums are exact.
_PROBABILITY_SCALE: Final = 2.0**40


class SamplingModel(Protocol):
    """The part of a whole-model `model.StageModel` that generation uses."""

    section: ModelSection
    device: torch.device
    portable: bool
    transformer: Any

    def compute_logits(self, activation: Tensor) -> Tensor: ...


@torch.no_grad()
def sample_tokens(
    model: SamplingModel, prompts: Sequence[Sequence[int]], config: TrainingConfig, index: int | None
) -> tuple[Tensor, Tensor]:
    """Return the `tokens` and the `probabilities` of `Completions`. An overflow gives NaN probabilities.

    Args:
        prompts: The token ids of each prompt.
        index: The index of the batch. With None, each prompt gets one completion, by greedy decoding.
    """
    sampling, device = config.sampling, model.device
    assert sampling is not None
    group_size = 1 if index is None else sampling.group_size
    shape = (len(prompts) * group_size, sampling.max_tokens)
    tokens = torch.full(shape, PADDING, dtype=torch.int32)
    probabilities = torch.zeros(shape)
    numbers = None if index is None else _random_numbers(config.seed, index, shape)
    stop_tokens = torch.tensor(sampling.stop_tokens)

    # Each prompt is prefilled once, and its group shares the KV cache.
    decoder = _Decoder(model, config)
    distributions = decoder.prefill(prompts)
    rows = torch.arange(shape[0])  # These completions have not ended.
    decoder.select(rows // group_size)
    distributions = distributions.index_select(0, (rows // group_size).to(device))
    for position in range(sampling.max_tokens):
        if not distributions.isfinite().all():
            probabilities[rows, position] = torch.nan
            break
        drawn = draw_tokens(distributions, None if numbers is None else numbers[rows, position].to(device))
        probabilities[rows, position] = distributions.gather(1, drawn.unsqueeze(1)).squeeze(1).cpu()
        drawn = drawn.cpu()
        tokens[rows, position] = drawn.int()

        running = torch.isin(drawn, stop_tokens, invert=True).nonzero().squeeze(1)
        if not len(running) or position + 1 == sampling.max_tokens:
            break
        if len(running) < len(rows):
            decoder.select(running)
            rows, drawn = rows[running], drawn[running]
        distributions = decoder.advance(drawn)
    return tokens, probabilities


def draw_tokens(distributions: Tensor, numbers: Tensor | None) -> Tensor:
    """Draw a token for each row by inverse transform sampling: int64, shape [n].

    It sums integers, because a GPU's cumulative sum of floats is not deterministic.

    Args:
        distributions: The probabilities: fp32, shape [n, V].
        numbers: Uniform random numbers below 1: fp64, shape [n]. With None, the likeliest token is taken.
    """
    if numbers is None:
        return distributions.argmax(dim=1)
    bounds = (distributions * _PROBABILITY_SCALE).long().cumsum(dim=1)
    points = (numbers.unsqueeze(1) * bounds[:, -1:]).long()
    return torch.searchsorted(bounds, points, right=True).squeeze(1)


def _random_numbers(seed: int, index: int, shape: tuple[int, int]) -> Tensor:
    """Return multiples of 2^-52 below 1 from BLAKE3. A library's random numbers may change with its version."""
    stream = blake3.blake3(f"sentinel-market/sampling/v1/{seed}/{index}".encode()).digest(8 * shape[0] * shape[1])
    return torch.from_numpy((np.frombuffer(stream, dtype="<u8") >> 12) * 2.0**-52).view(shape)


class _Decoder:
    """A batch of n growing sequences, padded on the left, with their KV cache."""

    def __init__(self, model: SamplingModel, config: TrainingConfig) -> None:
        from transformers import DynamicCache

        assert config.sampling is not None
        self._model = model
        self._config = config
        self._temperature = config.sampling.temperature
        self._cache: Any = DynamicCache(config=model.transformer.config)
        self._mask = torch.zeros(0)  # int64, shape [n, tokens so far]. It is 0 for padding.

    def prefill(self, prompts: Sequence[Sequence[int]]) -> Tensor:
        """Prefill the cache with the prompts, and return the next-token distributions: fp32, shape [n, V]."""
        tokens = pad_rows([prompt[::-1] for prompt in prompts]).flip(1).long().to(self._model.device)
        mask = (tokens != PADDING).long()
        # A pass reads no more tokens than a microbatch has, so it needs less memory than training.
        # It reads at least two tokens of each prompt, because recurrent layers do not mask padding in a one-token
        # input.
        width = max(2, self._config.microbatch_size * self._model.section.seq_len // len(prompts))
        for start in range(0, tokens.shape[1], width):
            self._mask = mask[:, : start + width]
            activation = self._read(tokens[:, start : start + width].clamp(min=0))
        return self._predict(activation)

    def advance(self, tokens: Tensor) -> Tensor:
        """Append a token (int64, shape [n]) to each sequence, and return the next distributions like `prefill`."""
        self._mask = torch.cat([self._mask, self._mask.new_ones((len(tokens), 1))], dim=1)
        return self._predict(self._read(tokens.unsqueeze(1).to(self._model.device)))

    def select(self, rows: Tensor) -> None:
        """Keep these sequences (int64, shape [m]). A row may be named several times."""
        rows = rows.to(self._model.device)
        self._cache.reorder_cache(rows)
        self._mask = self._mask.index_select(0, rows)

    def _read(self, tokens: Tensor) -> Tensor:
        """Add tokens [n, t] to the cache, and return the activation of the last ones: fp32, shape [n, D]."""
        positions = (self._mask.cumsum(dim=1) - 1).clamp(min=0)[:, -tokens.shape[1] :]
        with self._arithmetic():
            result = self._model.transformer.base_model(
                input_ids=tokens,
                attention_mask=self._mask,
                position_ids=positions,
                cache=self._cache,
                use_cache=True,
            )
        activation: Tensor = result.last_hidden_state[:, -1].float().contiguous()
        return activation

    def _predict(self, activation: Tensor) -> Tensor:
        with self._arithmetic():
            return (self._model.compute_logits(activation).float() / self._temperature).softmax(dim=1)

    @contextmanager
    def _arithmetic(self) -> Iterator[None]:
        portable = portable_arithmetic() if self._model.portable else nullcontext()
        with portable, autocast(self._model.device, self._config.precision):
            yield
