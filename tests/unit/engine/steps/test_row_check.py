"""The count of a gradient's distinct rows, on every kind of stage."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor

from lab.attacks.weights import make_cheap
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.offloading import OffloadedStage
from sentinel_market.engine.stages.streaming import StreamedStage
from sentinel_market.engine.steps.row_check import has_lost_rows, measure_gradient_rows
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.distinct_rows import count_distinct_rows
from sentinel_market.engine.values.tensors import digest_tensors
from testbed.corpus import small_llama
from testbed.models import chats, load_test_model, write_model
from testbed.simulated_cuda import on_gpu

CONFIG = TrainingConfig(steps=8, learning_rate=0.01, local_steps=2)
NUM_ROWS = 2 * (5 * 32 + 2 * 64)


def make_model() -> ModelSection:
    return small_llama(dim=32, num_layers=2, num_heads=4, num_kv_heads=4, ffn_dim=64, seq_len=16)


def measure(stages: Sequence[Stage], *weights: Tensor, config: TrainingConfig = CONFIG) -> int:
    chosen = weights or [stage.initial_weights(0) for stage in stages]
    return measure_gradient_rows(stages, chosen, chats().train, config=config)


def test_equal_rows_count_once_and_tiny_numbers_are_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.engine.values.distinct_rows._CHUNK_ELEMENTS", 8)
    distinct = [[1, 2, 3, 0], [2, 1, 3, 0], [2e-12, 0, 0, 0]]
    others = [[1, 2, 3, -9e-13], [1, 2, 3, -0.0], [9e-13, 0, 0, 0]]

    assert count_distinct_rows(torch.tensor(distinct + others)) == 3
    assert count_distinct_rows(torch.tensor([*distinct, [torch.nan] * 4])) == 0


def test_nine_tenths_of_the_rows_are_enough() -> None:
    assert not has_lost_rows(900, 1000)
    assert has_lost_rows(899, 1000)
    assert not has_lost_rows(0, 0)


@pytest.mark.slow
def test_a_pipeline_counts_the_rows_of_all_stages() -> None:
    stages = [StageModel(make_model(), stage, 2) for stage in range(2)]

    assert measure(stages, config=replace(CONFIG, local_steps=1)) == NUM_ROWS


@pytest.mark.slow
def test_a_model_that_is_sure_of_its_data_keeps_its_rows() -> None:
    model = StageModel(make_model())
    weights = model.initial_weights(0).clone()
    model.locate_head().view(weights).mul_(1e5)
    model.load_weights(weights)
    tokens = torch.arange(16).unsqueeze(0)
    predictions = model.compute_logits(model(tokens)[0]).argmax(dim=1).unsqueeze(0)

    assert measure_gradient_rows([model], [weights], Sequences(tokens, predictions), config=CONFIG) == NUM_ROWS


def assert_streaming_changes_nothing(**options: Any) -> None:
    config = replace(CONFIG, precision=options.get("precision", "fp32"))
    resident = StageModel(make_model(), **options)
    streamed = OffloadedStage(make_model(), group_size=2, **options)
    weights = make_cheap(resident, resident.initial_weights(0), "few neurons")
    digests = []

    def note_and_count(gradient: Tensor) -> int:
        pairs = zip(streamed.specs, streamed.trained_parameters, strict=True)
        assert len({spec.layer for spec, parameter in pairs if parameter.grad is not None}) <= 1
        digests.append(digest_tensors({"gradient": gradient.cpu().contiguous()}))
        return count_distinct_rows(gradient)

    with patch("sentinel_market.engine.stages.model.count_distinct_rows", note_and_count):
        for model in (resident, streamed):
            assert measure([model], weights, config=config) == 2 * (5 * 8 + 2 * 32)
    assert sorted(digests[:14]) == sorted(digests[14:])


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"precision": "bf16"}, {"portable": True}])
def test_streamed_layers_have_the_same_gradients_one_at_a_time(options: dict[str, Any]) -> None:
    assert_streaming_changes_nothing(**options)


@pytest.mark.slow
@on_gpu()
def test_a_gpu_counts_the_same_rows() -> None:
    assert_streaming_changes_nothing(device="cuda", precision="bf16")


@pytest.mark.slow
def test_adapters_gain_rows_when_they_leave_zero_and_dead_ones_have_none(lora: ModelSection) -> None:
    model = StageModel(lora)
    start_rows = measure([model])

    assert measure([StreamedStage(lora, group_size=1)]) == start_rows > 0
    assert measure([model], 0.1 * torch.randn(model.size)) > start_rows
    assert measure([model], torch.zeros(model.size)) == 0


@pytest.mark.slow
def test_the_routing_of_experts_does_not_change_the_count(tmp_path: Path) -> None:
    folder = write_model(tmp_path, "mixtral", changes={"num_hidden_layers": 1})
    model = StageModel(load_test_model(folder, target_modules=("experts", "q_proj")))
    attention = [spec for spec in model.specs if ".self_attn." in spec.name]

    assert len(attention) < len(model.specs)
    assert measure([model], 0.1 * torch.randn(model.size)) == sum(spec.shape[0] for spec in attention)
