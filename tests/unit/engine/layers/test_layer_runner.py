"""Kept layers and compiled layers. The tests that use a real compiler are marked `compiler`."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor
from torch._dynamo.utils import counters

from sentinel_market.engine.config.spec import ModelSection, Precision
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.layers import layer_runner
from sentinel_market.engine.layers.layer_runner import LayerRunner
from sentinel_market.engine.models.architecture import get_layers
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.streaming import StreamedStage
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.tensors import NonFiniteError
from testbed.models import load_test_model, write_model
from tests.support.steps import find_differences
from tests.support.variants import soak


def run_pass(stage: StageModel, *, length: int = 16, **settings: Any) -> dict[str, Tensor]:
    """Return the losses and the gradient of two rows, with two documents each."""
    generator = torch.Generator().manual_seed(0)
    stage.load_weights(torch.randn(stage.size, generator=generator) / 8)
    tokens, targets = torch.randint(272, (2, 2, length), generator=generator)
    tokens[:, length // 3].bitwise_not_()
    config = TrainingConfig(steps=1, learning_rate=1e-3, **settings)
    (output,) = stage.run_microbatches([Microbatch(tokens, targets)], config, targets.numel())
    assert output.losses is not None
    return {"losses": output.losses, "gradient": stage.accumulated_gradient()}


def test_only_the_layers_before_the_kept_ones_run_twice(lora: ModelSection) -> None:
    stage = StageModel(lora, checkpoint_activations=True, layer_runner=LayerRunner(kept_layers=3))
    attentions: list[Any] = [layer.self_attn for layer in get_layers(stage.transformer)]
    calls: Counter[object] = Counter()
    for attention in attentions:
        attention.register_forward_pre_hook(lambda module, _: calls.update([module]))
    run_pass(stage)
    assert [calls[attention] for attention in attentions] == [2, 1, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize(
    ("family", "method"), [("qwen3", "full"), ("gemma-4-e2b", "lora"), soak("gpt-oss", "lora"), soak("qwen3.5", "lora")]
)
def test_kept_layers_change_no_bit(family: str, method: str, precision: Precision, tmp_path: Path) -> None:
    runner = LayerRunner()
    model = load_test_model(write_model(tmp_path, family), method=method)
    stage = StageModel(model, checkpoint_activations=True, layer_runner=runner)
    expected = run_pass(stage, precision=precision)
    for kept_layers in (1, 3, 4):
        runner.kept_layers = kept_layers
        assert find_differences(expected, run_pass(stage, precision=precision)) == []


def test_a_pass_without_gradients_is_not_compiled(lora: ModelSection) -> None:
    stage = StageModel(lora, layer_runner=LayerRunner(is_compiled=True))
    with mock.patch.object(layer_runner, "_make_compiled_call") as compiler, torch.no_grad():
        stage(torch.ones(1, 4, dtype=torch.int64))
    compiler.assert_not_called()


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (torch.OutOfMemoryError(), LayerRunner(is_compiled=True)),
        (AssertionError("in\nTriton"), LayerRunner(kept_layers=2)),
    ],
)
def test_a_failed_step_is_repeated_without_its_cause(
    error: Exception, expected: LayerRunner, caplog: pytest.LogCaptureFixture
) -> None:
    runner, step = LayerRunner(kept_layers=2, is_compiled=True), mock.Mock(side_effect=[error, None])
    runner.run_step(step)
    assert step.call_count == 2
    assert runner == expected
    assert len(caplog.text.splitlines()) == 1


@pytest.mark.parametrize(("error", "attempts"), [(NonFiniteError("NaN"), 1), (torch.OutOfMemoryError(), 3)])
def test_an_error_that_no_setting_cures_is_raised(error: Exception, attempts: int) -> None:
    step = mock.Mock(side_effect=error)
    with pytest.raises(type(error)):
        LayerRunner(kept_layers=2, is_compiled=True).run_step(step)
    assert step.call_count == attempts


def test_the_compiler_is_kept_while_the_caller_can_free_memory() -> None:
    runner = LayerRunner(kept_layers=2, is_compiled=True)
    with pytest.raises(torch.OutOfMemoryError):
        runner.run_step(mock.Mock(side_effect=torch.OutOfMemoryError()), caller_can_free_memory=True)
    assert runner == LayerRunner(is_compiled=True)


@pytest.fixture
def compiler() -> Iterator[None]:
    torch.compiler.reset()
    counters.clear()
    with torch._dynamo.config.patch(disable=False):
        yield


@pytest.mark.soak
@pytest.mark.compiler
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("compiler")
def test_one_set_of_graphs_serves_every_training_pass(tmp_path: Path) -> None:
    base = write_model(tmp_path, "qwen3", dtype=torch.bfloat16)
    model = load_test_model(base, seq_len=64, target_modules=("q_proj", "down_proj"))
    runner = LayerRunner(is_compiled=True)
    compiled = run_pass(StageModel(model, layer_runner=runner))
    torch.testing.assert_close(compiled, run_pass(StageModel(model)), rtol=1e-4, atol=1e-5)
    num_graphs = counters["stats"]["unique_graphs"]
    assert 0 < num_graphs <= 8  # A layer has four, and the first layer's input needs no gradient.

    checkpointed = StageModel(model, checkpoint_activations=True, layer_runner=runner)
    assert find_differences(compiled, run_pass(checkpointed)) == []
    assert find_differences(compiled, run_pass(StreamedStage(model, group_size=1, layer_runner=runner))) == []
    for length in (9, 23, 32, 64):
        run_pass(checkpointed, length=length)
    assert counters["stats"]["unique_graphs"] == num_graphs
