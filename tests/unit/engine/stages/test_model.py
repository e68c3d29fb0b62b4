"""What a stage holds and shares. `models/test_families.py` compares stages with the uncut model."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.compute.classes import apply_settings
from sentinel_market.engine.compute.device import require_device
from sentinel_market.engine.corpus.sequences import IGNORED
from sentinel_market.engine.models.architecture import get_meta_model
from sentinel_market.engine.models.layout import ALIGNMENT, embedding_and_head_names, get_parameter_specs
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps import loss
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE
from sentinel_market.utils.errors import ConfigError
from testbed.models import is_mapped_from_store, load_test_model

TOKENS, TARGETS = torch.randint(272, (2, 2, 16), generator=torch.Generator().manual_seed(0))


def make_stages(folder: Path, count: int, method: str = "lora") -> list[StageModel]:
    """Adapters are moved off zero, where half of their gradients would vanish."""
    model = load_test_model(folder, method=method)
    stages = [StageModel(model, stage, count) for stage in range(count)]
    for stage in stages:
        stage.load_weights(stage.initial_weights(0) + (0.02 * torch.randn(stage.size) if method == "lora" else 0))
    return stages


def run_pipeline(stages: list[StageModel], tokens: Tensor, targets: Tensor) -> Tensor:
    activation = None
    for stage in stages[:-1]:
        activation = stage(tokens, activation)
    return loss.compute_losses(stages[-1], Microbatch(tokens, targets, activation))


@pytest.mark.slow
def test_a_position_without_a_target_has_no_loss(folders):
    stages, masked = make_stages(folders["qwen3"], 2), TARGETS.clone()
    masked[0, :5] = masked[1, 9:] = IGNORED
    expected = run_pipeline(stages, TOKENS, TARGETS).view(2, 16)[masked != IGNORED]
    torch.testing.assert_close(run_pipeline(stages, TOKENS, masked), expected)


@pytest.mark.slow
@pytest.mark.parametrize(("family", "method"), [("gemma-3", "lora"), ("llama-3.2", "full")])
def test_logits_in_chunks_give_the_same_losses_and_gradient(folders, monkeypatch, family, method):
    (stage,) = make_stages(folders[family], 1, method)
    expected = run_pipeline([stage], TOKENS, TARGETS)
    expected.sum().backward()
    expected_gradient = stage.accumulated_gradient()
    stage.zero_grad()

    monkeypatch.setattr(loss, "MAX_LOGITS", 5 * 272)
    rows = []
    stage.transformer.lm_head.register_forward_pre_hook(lambda _head, inputs: rows.append(inputs[0].shape[-2]))
    losses = run_pipeline([stage], TOKENS, TARGETS)
    losses.sum().backward()
    assert rows == [5] * 6 + [2] + [5] * 6
    torch.testing.assert_close(losses, expected)
    torch.testing.assert_close(stage.accumulated_gradient(), expected_gradient)


def test_each_parameter_starts_a_block_of_the_quantizer(full):
    assert ALIGNMENT == BLOCK_SIZE
    assert all(spec.offset % BLOCK_SIZE == 0 for spec in get_parameter_specs(full, 1, 2))


def test_name_digest_and_seq_len_do_not_build_a_new_meta_model(folders):
    model = load_test_model(folders["qwen3"])
    assert get_meta_model(replace(model, name="other", digest="", seq_len=8)) is get_meta_model(model)
    for change in ({"method": "full"}, {"lora_rank": model.lora_rank + 1}, {"lora_alpha": model.lora_alpha + 1}):
        assert get_meta_model(replace(model, **change)) is not get_meta_model(model)


def test_a_tied_embedding_trains_in_one_stage_and_is_frozen_in_two(folders):
    model = load_test_model(folders["llama-3.2"], method="full")
    tied = embedding_and_head_names(model)[0]
    names = [spec.name for spec in get_parameter_specs(model, 0, 1)]
    assert names == [tied, *(spec.name for stage in range(2) for spec in get_parameter_specs(model, stage, 2))]


@pytest.mark.slow
def test_stages_share_the_base_and_nothing_that_trains(folders):
    (first,), (second,) = make_stages(folders["llama-3.2"], 1), make_stages(folders["llama-3.2"], 1)
    embedding = embedding_and_head_names(first.section)[0]
    assert all(is_mapped_from_store(stage.transformer.get_parameter(embedding)) for stage in (first, second))
    expected = first(TOKENS)
    second.load_weights(torch.ones(second.size))
    assert torch.equal(first(TOKENS), expected)


def test_a_model_has_no_more_stages_than_layers(lora):
    with pytest.raises(ValueError, match="4 layers has no stage 0 of 5"):
        StageModel(lora, 0, 5)


@pytest.mark.parametrize("name", ["cuda:99", "gpu", "meta"])
def test_a_device_that_is_not_there_is_refused(name):
    with pytest.raises(ConfigError, match=f"--device {name} does not work on this machine .*; use --device cpu"):
        require_device(name)


def test_the_settings_of_a_class_turn_tf32_off():
    torch.set_float32_matmul_precision("high")
    apply_settings()
    assert torch.get_float32_matmul_precision() == "highest"
