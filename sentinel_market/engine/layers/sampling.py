"""Deterministic generation, as a function of the weights, the prompts and a seed.

The completions of a step are sampled in *waves* of `wave_size` rows, so that any batch fits the memory. A wave's
shapes follow from the spec and the sampled tokens alone. The random numbers come from BLAKE3, and a token is drawn
with exact sums. So all machines of a compute class sample the same tokens. `completions` defines the shapes.

An episode stays in its wave. In each turn, the wave reads all tokens so far as its prompts. To append a reply to the KV
cache would leave masked gaps in the shorter rows, across which sliding windows and recurrent layers forget the prompt.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import groupby
from typing import Any

import blake3
import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.layers.base_weights.layers import store_codes
from sentinel_market.engine.layers.decoder import RANDOM_BITS, Decoder, SamplingModel
from sentinel_market.engine.models.families import get_family
from sentinel_market.engine.values.completions import (
    PADDING,
    Completions,
    LiveEpisodes,
    join_parts,
    pad_rows,
    repeat_each,
)
from sentinel_market.engine.values.precision import autocast

log = logging.getLogger(__name__)


def has_forced_pass(model: ModelSection, *, portable: bool) -> bool:
    """Return whether a teacher-forced pass is bit-identical to sampling token by token.

    The portable class rounds each token on its own, however many a pass reads. Recurrent layers are the exception:
    they read several tokens with matrix products, which this class rounds, and a single token without any. So their
    sampled probabilities also differ slightly from those of training.
    """
    return portable and not get_family(model).is_recurrent


@torch.no_grad()
def sample_tokens(
    model: SamplingModel,
    prompts: Sequence[Sequence[int]],
    config: TrainingConfig,
    index: int | None,
    claimed: Completions | None = None,
    live: LiveEpisodes | None = None,
    limits: Sequence[int] = (),
) -> tuple[Tensor, Tensor]:
    """Sample one turn of n episodes, and return its tokens and their probabilities: shape [n, L], as in `Completions`.

    An overflow gives NaN probabilities.

    Args:
        prompts: The token ids of each prompt.
        index: The index of the batch. With None, each prompt gets one completion, by greedy decoding.
        claimed: Valid completions that somebody claims to have sampled. They only save time: a wave that a
            teacher-forced pass confirms is not sampled. So a verdict against the claim always rests on sampling.
        live: The episodes that take this turn. By default these are all, and they have no tokens yet.
        limits: The result of `count_positions_left`. By default, only `max_tokens` limits the turn.
    """
    sampling = config.sampling
    assert sampling is not None
    numbers = None
    if index is not None:
        prompts = repeat_each(prompts, sampling.group_size)
        numbers = _random_numbers(config.seed, index, (len(prompts), sampling.max_tokens))
    live = live or {row: [] for row in range(len(prompts))}
    histories = {row: join_parts(episode) for row, episode in live.items()}

    def run_wave(rows: list[int]) -> tuple[Tensor, Tensor]:
        # `pad_rows` pads on the right, so each row is reversed before and after it.
        left_padded = pad_rows([[*prompts[row], *histories[row]][::-1] for row in rows]).flip(1)
        starts = torch.tensor([len(histories[row]) for row in rows])
        wave_limit = limits[rows[0]] if limits else None  # All rows of a wave have the same limit.
        budgets = (sampling.max_tokens - starts).clamp(1, wave_limit)
        columns = starts.unsqueeze(1) + torch.arange(sampling.max_tokens)

        def take_rest(values: Tensor) -> Tensor:
            """Return the wave's rows of a tensor [C, L] from the start of this turn on, filled up with zeros."""
            return functional.pad(values[rows], (0, sampling.max_tokens)).gather(1, columns)

        # Each place in an episode has its own random number, so no two turns share one.
        turn_numbers = None if numbers is None else take_rest(numbers)
        make_decoder = partial(Decoder, model, config, left_padded, turn_numbers, budgets=budgets)
        if claimed is not None and has_forced_pass(model.section, portable=model.portable):
            # The claimed turn ends before the first token that was not sampled, or with the budget.
            is_in_turn = take_rest(claimed.is_sampled).cummin(dim=1).values
            is_in_turn &= torch.arange(sampling.max_tokens) < budgets.unsqueeze(1)
            claimed_tokens = take_rest(claimed.tokens).where(is_in_turn, PADDING)
            claimed_probabilities = take_rest(claimed.probabilities).where(is_in_turn, 0)
            try:
                tokens, probabilities = make_decoder().redraw(claimed_tokens)
                if tokens.equal(claimed_tokens) and probabilities.equal(claimed_probabilities):
                    return tokens, probabilities
            except RuntimeError as error:  # That includes running out of memory.
                log.warning("The audit samples again, because its teacher-forced pass has raised %.200s", repr(error))
        return make_decoder().sample()

    adapters = _fuse_adapters(model.transformer) if config.precision == "bf16" else nullcontext()
    codes = store_codes(model.transformer) if model.portable and sampling.stores_codes else nullcontext()
    # Within one block, each weight is cast or rounded only once. That happens in the prefill, outside any graph.
    with autocast(model.device, config.precision), adapters, codes:
        waves = []
        for _, wave_rows in groupby(histories, key=lambda row: row // sampling.wave_size):
            waves.append(run_wave(list(wave_rows)))
    tokens, probabilities = zip(*waves, strict=True)
    return torch.cat(tokens), torch.cat(probabilities)


@contextmanager
def _fuse_adapters(transformer: nn.Module) -> Iterator[None]:
    """Run each LoRA layer in bf16 with four kernels, where `peft` launches seven."""
    from peft.tuners.lora import Linear

    layers: list[Any] = [module for module in transformer.modules() if isinstance(module, Linear)]
    with ExitStack() as restore:
        for layer in layers:
            layer.forward = partial(_run_fused_adapter, layer, layer.lora_B["default"].weight.bfloat16())
            restore.callback(delattr, layer, "forward")
        yield


def _run_fused_adapter(layer: Any, lora_b: Tensor, inputs: Tensor) -> Tensor:
    """Apply a LoRA layer: [..., in] -> [..., out]. The product with B also scales and adds the adapter's output."""
    rows = inputs.bfloat16().flatten(end_dim=-2)
    outputs: Tensor = layer.base_layer(rows)
    outputs.addmm_(layer.lora_A["default"](rows), lora_b.T, alpha=layer.scaling["default"])
    return outputs.view(*inputs.shape[:-1], -1)


def _random_numbers(seed: int, index: int, shape: tuple[int, int]) -> Tensor:
    """Return integers of `RANDOM_BITS` bits from BLAKE3. A library's random numbers may change with its version."""
    stream = blake3.blake3(f"sentinel-market/sampling/v1/{seed}/{index}".encode()).digest(8 * shape[0] * shape[1])
    return torch.from_numpy(np.frombuffer(stream, dtype="<u8") >> (64 - RANDOM_BITS)).long().view(shape)
