"""Adapters compute without peft's cast of their inputs, which changes no bit."""

from pathlib import Path

import pytest
import torch
from peft.tuners.lora import LoraLayer
from torch import Tensor

from sentinel_market.engine.config.spec import Precision
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.batches import Microbatch
from testbed.models import ALL_CONFIGS, load_test_model, write_model
from testbed.simulated_cuda import Gpu, call_on_gpu
from tests.support.steps import find_differences
from tests.support.variants import soak, soak_except

pytestmark = pytest.mark.slow


def run_pass(stage: StageModel, precision: Precision) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(0)
    stage.load_weights(torch.randn(stage.size, generator=generator) / 8)
    tokens, targets = torch.randint(272, (2, 2, 16), generator=generator)
    config = TrainingConfig(steps=1, learning_rate=1e-3, precision=precision)
    losses = stage.run_microbatch(Microbatch(tokens, targets), config, targets.numel()).losses
    assert losses is not None
    return {"losses": losses, "gradient": stage.accumulated_gradient()}


def compare_with_cast(base: Path, device: str, precision: Precision) -> None:
    stage = StageModel(load_test_model(base), device=device, precision=precision)
    without_cast = run_pass(stage, precision)
    for module in stage.modules():
        if isinstance(module, LoraLayer):
            assert not module.cast_input_dtype_enabled
            module.cast_input_dtype_enabled = True
    assert find_differences(run_pass(stage, precision), without_cast) == []


@pytest.mark.parametrize("precision", ["bf16", soak("fp32")])
@pytest.mark.parametrize("family", soak_except(ALL_CONFIGS, "qwen3", "gpt-2"))
def test_on_a_cpu(family: str, precision: Precision, tmp_path: Path) -> None:
    compare_with_cast(write_model(tmp_path, family, dtype=torch.bfloat16), "cpu", precision)


@pytest.mark.soak
@pytest.mark.parametrize("family", ALL_CONFIGS)
def test_on_a_card_that_rounds_differently(family: str, tmp_path: Path) -> None:
    base = write_model(tmp_path, family, dtype=torch.bfloat16)
    call_on_gpu(Gpu(other_rounding=True), compare_with_cast, base, "cuda", "bf16")
