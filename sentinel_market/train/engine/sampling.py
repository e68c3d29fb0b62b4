"""Deterministic generation, as a function of the weights, the prompts and a seed.

The completions of a step are sampled in *waves* of `wave_size` rows, so that any batch fits the memory. A wave's
shapes follow from the spec and the sampled tokens alone. The random numbers come from BLAKE3, and a token is drawn
with exact sums. So all machines of a compute class sample the same tokens. `completions` defines the shapes.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import blake3
import numpy as np
import torch
from torch import Tensor, nn

from sentinel_market.train.compute.products import split
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.engine.completions import Completions, pad_rows
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.decoder import RANDOM_BITS, Decoder, SamplingModel
from sentinel_market.train.engine.precision import autocast
from sentinel_market.train.models.families import get_family

log = logging.getLogger(__name__)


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
            try:
                tokens, probabilities = make_decoder().redraw(claimed.tokens[rows])
                if tokens.equal(claimed.tokens[rows]) and probabilities.equal(claimed.probabilities[rows]):
                    return tokens, probabilities
            except RuntimeError as error:  # That includes running out of memory.
                log.warning("The audit samples again, because its teacher-forced pass has raised %.200s", repr(error))
        return make_decoder().sample()

    adapters = _fuse_adapters(model.transformer) if config.precision == "bf16" else nullcontext()
    # Within one block, autocast casts each trained weight only once. That happens in the prefill, outside any graph.
    with autocast(model.device, config.precision), adapters:
        waves = [run_wave(rows) for rows in split(len(prompts), sampling.wave_size)]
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
