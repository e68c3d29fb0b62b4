"""The portable decoder rounds weights, keys and values once, and has the bits of rounding them for each token."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch

from sentinel_market.engine.compute import attention, products
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.layers import decoder
from testbed.models import ALL_CONFIGS, load_test_model, write_model
from testbed.simulated_cuda import on_gpu, trace_kernels
from tests.support.variants import soak_except
from tests.unit.engine.layers.test_decoder import MANY_STOPS, NO_STOP, assert_same, configure, sample
from tests.unit.engine.layers.test_sampling import load_model

pytestmark = pytest.mark.slow


def assert_codes_change_no_bit(section: ModelSection) -> None:
    """The prompts are padded and read in several passes. The rows cross a tile, and end at different times."""
    model = load_model(section, portable=True)
    stored, on_the_fly = (
        replace(configure(stop_tokens=MANY_STOPS, stores_codes=choice), microbatch_size=1) for choice in (True, False)
    )
    with patch.object(attention, "MAX_TOKENS", 11):
        with patch.object(decoder, "caches_codes", return_value=False):
            expected = sample(model, on_the_fly)
        assert_same(sample(model, stored), expected)


@pytest.mark.parametrize("family", soak_except(ALL_CONFIGS, "gpt-oss"))
def test_stored_codes_change_no_bit(tmp_path: Path, family: str) -> None:
    assert_codes_change_no_bit(load_test_model(write_model(tmp_path, family, dtype=torch.bfloat16), seq_len=16))


@pytest.mark.soak
@pytest.mark.parametrize(("window", "quantization"), [(1, "none"), (4, "nf4")])
def test_nor_with_a_window_of_one_token_or_4_bits(tmp_path: Path, window: int, quantization: Any) -> None:
    with patch.dict(ALL_CONFIGS["gemma-3"], sliding_window=window, hidden_size=64, intermediate_size=64, head_dim=32):
        section = load_test_model(write_model(tmp_path, "gemma-3"), quantization=quantization, seq_len=16)
    assert_codes_change_no_bit(section)


def test_nor_with_adapters_of_rank_1(tmp_path: Path) -> None:
    assert_codes_change_no_bit(load_test_model(write_model(tmp_path, "gpt-2"), lora_rank=1))


@on_gpu()
def test_codes_take_16_bits_and_are_freed_before_the_training_passes(lora: ModelSection) -> None:
    model = load_model(lora, portable=True, device="cuda")
    with patch.object(products, "_multiply_stored", side_effect=AssertionError("it has stored codes")):
        sample(model, configure(max_tokens=1, stores_codes=False))
    allocated = torch.cuda.memory_allocated()
    with (
        patch.object(products, "_multiply_frozen", side_effect=AssertionError("it has rounded on the fly")),
        trace_kernels() as launches,
    ):
        sample(model, configure(max_tokens=1, stop_tokens=NO_STOP))
    assert torch.cuda.memory_allocated() == allocated
    buffers = [launch.inputs[0] for launch in launches if launch.name == "index_copy_"]
    assert {buffer.dtype for buffer in buffers if buffer.shape[-1] > 1} == {torch.float16}
