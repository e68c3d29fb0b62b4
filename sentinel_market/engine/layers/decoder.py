"""Decodes one wave of completions with a static KV cache.

On a GPU, most models decode a token with a fixed list of kernels and without a sync, so a CUDA graph can replay it.
For that, the shapes change only a few times in a wave, and rows go on past their stop tokens for a while. A CPU gains
nothing from fixed shapes, and computes only what is needed. The shapes never depend on whether a graph is in use.

In shapes, n counts the rows, T the tokens of the longest prompt, and L the most tokens of a completion.
"""

from __future__ import annotations

import math
from contextlib import nullcontext
from typing import Any, Final, Protocol

import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.compute.chunks import FORCED_DRAWS, SPAN_TOKENS
from sentinel_market.engine.compute.graphs import GraphedStep
from sentinel_market.engine.compute.portable import portable_arithmetic
from sentinel_market.engine.compute.products import split
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.layers.kv_cache import CachePosition, make_cache
from sentinel_market.engine.models.architecture import caches_codes, get_meta_model
from sentinel_market.engine.models.families import count_experts, get_family
from sentinel_market.engine.values.completions import PADDING
from sentinel_market.engine.values.precision import DTYPES

RANDOM_BITS: Final = 42
"""The bits of the random number that draws a token."""

# Probabilities are multiplied by this and rounded down to integers, so that their sums are exact.
_PROBABILITY_SCALE: Final = 2.0**40
# The host looks for stop tokens after this many tokens. Each look waits for the GPU.
_SYNC_TOKENS: Final = 16
# Each new number of rows needs a new CUDA graph. So a GPU keeps a multiple of this many rows, or of a quarter of the
# wave if that is more.
_MIN_ROW_MULTIPLE: Final = 16


class SamplingModel(Protocol):
    """The part of a whole-model `stages.model.StageModel` that generation uses."""

    section: ModelSection
    device: torch.device
    portable: bool
    transformer: Any

    def compute_logits(self, activation: Tensor) -> Tensor: ...


def is_capturable(model: ModelSection) -> bool:
    """Return whether a CUDA graph can replay a token of this model.

    The host decides the routing among experts, and the frequencies of dynamic RoPE. A recurrent state would advance
    twice when `GraphedStep` repeats a token.
    """
    num_experts, _ = count_experts(get_meta_model(model).config)
    has_dynamic_rope = '"dynamic"' in model.architecture
    return not (num_experts or has_dynamic_rope or get_family(model).is_recurrent)


def draw_tokens(distributions: Tensor, numbers: Tensor | None) -> Tensor:
    """Draw a token for each row by inverse transform sampling: int64, shape [n, 1]. A row of NaN gets any token.

    It uses integers, because a GPU's cumulative sum of floats is not deterministic, and a Mac has no fp64.

    Args:
        distributions: The probabilities: fp32, shape [n, V].
        numbers: Uniform random numbers of `RANDOM_BITS` bits: int64, shape [n]. None takes the likeliest token.
    """
    if numbers is None:
        return distributions.argmax(dim=1, keepdim=True)
    bounds = (distributions * _PROBABILITY_SCALE).long().cumsum_(dim=1)
    totals = bounds[:, -1]
    # This is `numbers * totals >> RANDOM_BITS`. The numbers are split in halves, so that no product overflows.
    half = 2 ** (RANDOM_BITS // 2)
    points = (numbers // half * totals + numbers % half * totals // half) // half
    return torch.searchsorted(bounds, points.unsqueeze(1), right=True).clamp_(max=bounds.shape[1] - 1)


class Decoder:
    """One wave. Call either `sample` or `redraw`, once, without gradients and under the job's autocast.

    Args:
        prompts: The prompt of each row: int32, shape [n, T], with `PADDING` on the left, on the CPU.
        numbers: The random number of each token: int64, shape [n, L]. With None, decoding is greedy.
        budgets: The most tokens that each row may sample, from 1 to L: int64, shape [n], on the CPU.
    """

    def __init__(
        self, model: SamplingModel, config: TrainingConfig, prompts: Tensor, numbers: Tensor | None, *, budgets: Tensor
    ) -> None:
        assert config.sampling is not None
        device = model.device
        max_tokens = config.sampling.max_tokens
        self._model = model
        self._sampling = config.sampling
        self._microbatch_tokens = config.microbatch_size * model.section.seq_len
        self._arithmetic = portable_arithmetic if model.portable else nullcontext
        self._prompts = prompts
        self._budgets = budgets
        self._numbers = None if numbers is None else numbers.to(device)
        # The mask hides only the padding. Unwritten slots lie in the future, so causal attention hides them.
        self._mask = functional.pad(prompts != PADDING, (0, int(budgets.max())), value=True).to(device)
        # A GPU computes a row past its budget for a while. The position ids stop at the budget, because the model may
        # have no position embeddings beyond it.
        max_lengths = ((prompts != PADDING).sum(dim=1) + budgets).unsqueeze(1).to(device)
        self._position_ids = (self._mask.cumsum(dim=1).minimum(max_lengths) - 1).clamp(min=0)
        # Each draw is a token and the bits of its probability.
        self._draws = prompts.new_zeros((len(prompts), max_tokens, 2), device=device)
        # The rows of the wave that the cache holds, in its order. Only these are computed.
        self._rows = torch.arange(0)
        self._position = CachePosition(torch.arange(0), range(0))
        self._cache = make_cache(
            model.transformer.config,
            self._position,
            self._mask.shape,
            torch.float16 if caches_codes(model.section, portable=model.portable) else DTYPES[config.precision],
            portable=model.portable,
        )

    def sample(self) -> tuple[Tensor, Tensor]:
        """Sample token by token. Return the tokens and the probabilities of `Completions`: shape [n, L], on the CPU."""
        model = self._model
        num_rows, prompt_length = self._prompts.shape
        can_capture = is_capturable(model.section)
        span_tokens = SPAN_TOKENS
        sync_tokens = _SYNC_TOKENS
        row_multiple = max(_MIN_ROW_MULTIPLE, num_rows // 4)
        # The portable bits of a recurrent family may depend on the shapes, so every device uses a CPU's shapes.
        if model.device.type == "cpu" or (model.portable and get_family(model.section).is_recurrent):
            span_tokens = sync_tokens = row_multiple = 1

        self._prefill()
        for column in range(1, int(self._budgets.max())):
            slot = prompt_length + column - 1  # The token before this column is read into this slot.
            has_new_shapes = slot not in self._position.span  # The first token always starts a span.
            if column % sync_tokens == 0:
                has_ended = self._is_stop(self._draws[self._rows, :column, 0].cpu()).any(dim=1)
                has_ended |= self._budgets[self._rows.cpu()] <= column
                if has_ended.all():
                    break
                # Dropping rows needs a new graph. The portable class has so many kernels that capturing it takes
                # longer than computing the ended rows until the end of the span.
                is_capture_slow = model.portable and can_capture
                is_end_of_span = slot + 1 >= self._position.span.stop
                if not is_capture_slow or is_end_of_span:
                    has_new_shapes |= self._drop_rows(has_ended, row_multiple)
            if has_new_shapes:
                self._position.span = range(slot, min(slot + span_tokens, self._mask.shape[1]))
                self._position.slots = self._rows.new_empty(1)
                step = GraphedStep(self._step, model.device, enabled=can_capture)
            self._position.slots.fill_(slot)
            step()
        return self._collect()

    def redraw(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        """Draw each token from the given tokens before it, in a teacher-forced pass. The result is like `sample`'s.

        The result has `PADDING` only after a drawn stop token or the end of the budget. Other places that were not
        drawn hold 0. So a claimed row that ends too early differs from the result.

        Args:
            tokens: The claimed turn of each row, within its budget, and then `PADDING`: int32, shape [n, L].
        """
        self._prefill()
        tokens = tokens.to(self._model.device)
        is_followed = tokens[:, 1:] != PADDING  # Only a token that has a successor is read.
        num_columns = int(is_followed.sum(dim=1).max())
        for chunk in split(num_columns, self._chunk_length):
            self._drop_rows(~is_followed[self._rows, chunk.start], 1)
            activation = self._append(tokens[self._rows, chunk])
            for places in torch.split(is_followed[self._rows, chunk].nonzero(), FORCED_DRAWS):
                cache_rows, offsets = places.T
                rows = self._rows[cache_rows]
                columns = chunk.start + offsets + 1
                self._draw(self._predict(activation[cache_rows, offsets]), rows, columns)
        return self._collect()

    def _prefill(self) -> None:
        """Read each prompt once, copy its cache to all rows of its group, and draw their first tokens."""
        device = self._model.device
        prompts, groups, sizes = torch.unique_consecutive(self._prompts, dim=0, return_inverse=True, return_counts=True)
        self._rows = (sizes.cumsum(dim=0) - 1).to(device)  # Only the last row of each group is computed.
        for chunk in torch.split(prompts.to(device), self._chunk_length, dim=1):
            activation = self._append(chunk)
        self._cache.reorder_cache(groups)
        self._rows = torch.arange(len(groups), device=device)
        self._draw(self._predict(activation[:, -1])[groups], self._rows, 0)

    @property
    def _chunk_length(self) -> int:
        """How many known tokens of each row one pass reads, so that it needs less memory than a microbatch."""
        # Recurrent layers do not mask the padding in an input of one token.
        return max(2, self._microbatch_tokens // len(self._rows))

    def _drop_rows(self, has_ended: Tensor, multiple: int) -> bool:
        """Drop ended rows from the cache, such that a multiple of `multiple` stays. Return whether any was dropped."""
        num_live = int((~has_ended).sum())
        num_kept = multiple * math.ceil(num_live / multiple)
        if num_kept >= len(self._rows):
            return False
        kept = has_ended.int().argsort(stable=True)[:num_kept]
        self._cache.reorder_cache(kept)
        self._rows = self._rows[kept]
        return True

    def _step(self) -> Tensor:
        """Read the newest token of each row, and `_draw` the next. A CUDA graph replays this function."""
        read_column = self._position.slots - self._prompts.shape[1]
        activation = self._forward(self._draws[self._rows, read_column, :1])
        return self._draw(self._predict(activation[:, 0]), self._rows, read_column + 1)

    def _append(self, tokens: Tensor) -> Tensor:
        """Run `_forward` on known tokens, which go into the next free slots."""
        start = self._position.span.stop
        stop = start + tokens.shape[1]
        self._position.span = range(start, stop)
        self._position.slots = torch.arange(start, stop, device=tokens.device)
        return self._forward(tokens.clamp(min=0))

    def _forward(self, tokens: Tensor) -> Tensor:
        """Read tokens [rows, t] into the current slots, and return their activations: shape [rows, t, D]."""
        with self._arithmetic():
            activation: Tensor = self._model.transformer.base_model(
                input_ids=tokens.long(),
                attention_mask=self._mask[self._rows, : self._position.span.stop],
                position_ids=self._position_ids[self._rows.unsqueeze(1), self._position.slots],
                cache=self._cache,
                use_cache=True,
            ).last_hidden_state
        return activation

    def _predict(self, activation: Tensor) -> Tensor:
        """Return the distributions of the next tokens: [m, D] -> fp32, shape [m, V]."""
        with self._arithmetic():
            logits = self._model.compute_logits(activation.float().contiguous())
            if self._sampling.temperature != 1:
                logits = logits.float() / self._sampling.temperature
            return logits.float().softmax(dim=1)

    def _draw(self, distributions: Tensor, rows: Tensor, columns: Tensor | int) -> Tensor:
        """Draw and store the tokens at m places of the completions. Return the draws: int32, shape [m, 2]."""
        tokens = draw_tokens(distributions, None if self._numbers is None else self._numbers[rows, columns])
        draws = torch.cat([tokens.int(), distributions.gather(1, tokens).view(torch.int32)], dim=1)
        self._draws[rows, columns] = draws
        return draws

    def _is_stop(self, tokens: Tensor) -> Tensor:
        return torch.isin(tokens, torch.tensor(self._sampling.stop_tokens))

    def _collect(self) -> tuple[Tensor, Tensor]:
        """Return the tokens and their probabilities, without what was drawn after a row's stop token or budget."""
        tokens, bits = self._draws.cpu().unbind(dim=2)
        is_stop = self._is_stop(tokens).int()
        has_ended = is_stop.cumsum(dim=1) > is_stop  # This is true after a row's first stop token.
        has_ended |= torch.arange(tokens.shape[1]) >= self._budgets.unsqueeze(1)
        return tokens.masked_fill(has_ended, PADDING), bits.view(torch.float32).masked_fill(has_ended, 0)
