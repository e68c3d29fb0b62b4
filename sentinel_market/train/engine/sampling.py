"""Deterministic generation, as a function of the weights, the prompts and a seed.

The completions of a step are sampled in *waves* of `wave_size` rows, so that any batch fits the memory. A wave's
shapes follow from the spec and the sampled tokens alone. The random numbers come from BLAKE3, and a token is drawn
with exact sums. So all machines of a compute class sample the same tokens. `completions` defines the shapes.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import blake3
import numpy as np
import torch
from torch import Tensor

from sentinel_market.train.compute.products import split
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.engine.completions import Completions, pad_rows
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.decoder import RANDOM_BITS, Decoder, SamplingModel
from sentinel_market.train.engine.precision import autocast
from sentinel_market.train.models.families import get_family


def has_forced_pass(model: ModelSection, *, portable: bool) -> bool:
    """Return whether a teacher-forced pass has the bits of sampling.

    The portable class rounds each token on its own, however many a pass reads. Recurrent layers are the exception:
    they use another algorithm for several tokens than for one.
    """
    return portable and not get_family(model).is_recurrent


@torch.no_grad()
def sample_tokens(
    model: SamplingModel,
    prompts: Sequence[Sequence[int]],
    config: TrainingConfig,
    index: int | None,
    claimed: Completions | None = None,
) -> tuple[Tensor, Tensor]:
    """Return the `tokens` and the `probabilities` of `Completions`. An overflow gives NaN probabilities.

    Args:
        prompts: The token ids of each prompt.
        index: The index of the batch. With None, each prompt gets one completion, by greedy decoding.
        claimed: Valid completions that somebody claims to have sampled. They only save time: a wave that a
            teacher-forced pass confirms is not sampled. So a verdict against the claim always rests on sampling.
    """
    sampling = config.sampling
    assert sampling is not None
    numbers = None
    if index is not None:
        prompts = [prompt for prompt in prompts for _ in range(sampling.group_size)]
        numbers = _random_numbers(config.seed, index, (len(prompts), sampling.max_tokens))

    def run_wave(rows: slice) -> tuple[Tensor, Tensor]:
        left_padded = pad_rows([prompt[::-1] for prompt in prompts[rows]]).flip(1)
        make_decoder = partial(Decoder, model, config, left_padded, None if numbers is None else numbers[rows])
        if claimed is not None and has_forced_pass(model.section, portable=model.portable):
            tokens, probabilities = make_decoder().redraw(claimed.tokens[rows])
            if tokens.equal(claimed.tokens[rows]) and probabilities.equal(claimed.probabilities[rows]):
                return tokens, probabilities
        return make_decoder().sample()

    # Within one block, autocast casts each trained weight only once. That happens in the prefill, outside any graph.
    with autocast(model.device, config.precision):
        waves = [run_wave(rows) for rows in split(len(prompts), sampling.wave_size)]
    tokens, probabilities = zip(*waves, strict=True)
    return torch.cat(tokens), torch.cat(probabilities)


def _random_numbers(seed: int, index: int, shape: tuple[int, int]) -> Tensor:
    """Return integers of `RANDOM_BITS` bits from BLAKE3. A library's random numbers may change with its version."""
    stream = blake3.blake3(f"sentinel-market/sampling/v1/{seed}/{index}".encode()).digest(8 * shape[0] * shape[1])
    return torch.from_numpy(np.frombuffer(stream, dtype="<u8") >> (64 - RANDOM_BITS)).long().view(shape)
