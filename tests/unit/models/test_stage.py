"""Stages against the uncut model of `transformers` and `peft`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from peft import get_peft_model
from torch import Tensor
from transformers import AutoModelForCausalLM

from sentinel_market.errors import ConfigError
from sentinel_market.models.architecture import lora_config, skeleton
from sentinel_market.models.device import require_device
from sentinel_market.models.layout import ALIGNMENT, layout, table_names
from sentinel_market.models.packing import IGNORED
from sentinel_market.training import objectives
from sentinel_market.training.batches import Microbatch
from sentinel_market.training.model import StageModel
from sentinel_market.training.quantization import BLOCK_SIZE
from tests.support.models import CONFIGS, model_of

TOKENS, TARGETS = torch.randint(272, (2, 2, 16), generator=torch.Generator().manual_seed(0))


def stages_of(folder: Path, count: int, method: str = "lora") -> list[StageModel]:
    """Adapters are moved off zero, where half of their gradients would vanish."""
    model = model_of(folder, method=method)
    stages = [StageModel(model, stage, count) for stage in range(count)]
    for stage in stages:
        stage.load_weights(stage.initial_weights(0) + (0.02 * torch.randn(stage.size) if method == "lora" else 0))
    return stages


def losses_of(stages: list[StageModel], tokens: Tensor, targets: Tensor) -> Tensor:
    activation = None
    for stage in stages[:-1]:
        activation = stage(tokens, activation)
    return objectives.cross_entropy(stages[-1], Microbatch(tokens, targets, activation))


@pytest.mark.parametrize("count", [1, 2, 4])
@pytest.mark.parametrize("method", ["lora", "full"])
@pytest.mark.parametrize("family", CONFIGS)
def test_logits_and_gradients_are_those_of_the_uncut_model(folders, family, method, count):
    stages = stages_of(folders[family], count, method)
    uncut = AutoModelForCausalLM.from_pretrained(folders[family], dtype=torch.float32)
    if method == "lora":
        get_peft_model(uncut, lora_config(stages[0].section))
        for stage in stages:
            for spec in stage.specs:
                uncut.get_parameter(spec.name).data.copy_(stage.transformer.get_parameter(spec.name))
    expected = uncut.eval()(input_ids=TOKENS, labels=TARGETS, shift_labels=TARGETS, use_cache=False)
    expected.loss.backward()

    activation = None
    for stage in stages:
        activation = stage(TOKENS, activation)
    assert (stages[-1].compute_logits(activation) - expected.logits).norm() <= 1e-6 * expected.logits.norm()
    losses_of(stages, TOKENS, TARGETS).mean().backward()
    for stage in stages:
        gradient = stage.accumulated_gradient()
        assert not gradient[stage.padding_mask].any()
        for spec in stage.specs:
            expected_gradient = uncut.get_parameter(spec.name).grad
            assert (spec.of(gradient) - expected_gradient).norm() <= 1e-5 * expected_gradient.norm(), spec.name


@pytest.mark.parametrize("count", [1, 4])
@pytest.mark.parametrize("family", CONFIGS)
def test_a_packed_document_has_the_loss_that_it_has_alone(folders, family, count):
    stages, marked = stages_of(folders[family], count), TOKENS.clone()
    marked[0, 7] = ~marked[0, 7]
    packed, plain = (losses_of(stages, tokens, TARGETS).view(2, 16) for tokens in (marked, TOKENS))
    alone = losses_of(stages, TOKENS[:1, 7:], TARGETS[:1, 7:])
    torch.testing.assert_close(packed[0, 7:], alone)
    torch.testing.assert_close(packed[:, :7], plain[:, :7])
    torch.testing.assert_close(packed[1], plain[1])
    assert not torch.allclose(plain[0, 7:], alone, atol=1e-3)


def test_a_position_without_a_target_has_no_loss(folders):
    stages, masked = stages_of(folders["qwen3"], 2), TARGETS.clone()
    masked[0, :5] = masked[1, 9:] = IGNORED
    expected = losses_of(stages, TOKENS, TARGETS).view(2, 16)[masked != IGNORED]
    torch.testing.assert_close(losses_of(stages, TOKENS, masked), expected)


@pytest.mark.parametrize(("family", "method"), [("gemma-3", "lora"), ("llama-3.2", "full")])
def test_logits_in_chunks_give_the_same_losses_and_gradient(folders, monkeypatch, family, method):
    (stage,) = stages_of(folders[family], 1, method)
    expected = losses_of([stage], TOKENS, TARGETS)
    expected.sum().backward()
    expected_gradient = stage.accumulated_gradient()
    stage.zero_grad()

    monkeypatch.setattr(objectives, "MAX_LOGITS", 5 * 272)
    rows = []
    stage.transformer.lm_head.register_forward_pre_hook(lambda _head, inputs: rows.append(len(inputs[0])))
    losses = losses_of([stage], TOKENS, TARGETS)
    losses.sum().backward()
    assert rows == [5] * 6 + [2] + [5] * 6
    torch.testing.assert_close(losses, expected)
    torch.testing.assert_close(stage.accumulated_gradient(), expected_gradient)


def test_each_parameter_starts_a_block_of_the_quantizer(full):
    assert ALIGNMENT == BLOCK_SIZE
    assert all(spec.offset % BLOCK_SIZE == 0 for spec in layout(full, 1, 2))


def test_name_digest_and_seq_len_do_not_build_a_new_skeleton(folders):
    model = model_of(folders["qwen3"])
    assert skeleton(replace(model, name="other", digest="", seq_len=8)) is skeleton(model)
    for change in ({"method": "full"}, {"lora_rank": model.lora_rank + 1}, {"lora_alpha": model.lora_alpha + 1}):
        assert skeleton(replace(model, **change)) is not skeleton(model)


def test_a_tied_embedding_trains_in_one_stage_and_is_frozen_in_two(folders):
    model = model_of(folders["llama-3.2"], method="full")
    tied = table_names(model)[0]
    whole = [spec.name for spec in layout(model, 0, 1)]
    assert whole == [tied, *(spec.name for stage in range(2) for spec in layout(model, stage, 2))]


def test_stages_share_the_base_and_nothing_that_trains(folders):
    (first,), (second,) = stages_of(folders["llama-3.2"], 1), stages_of(folders["llama-3.2"], 1)
    embedding = table_names(first.section)[0]
    assert (
        first.transformer.get_parameter(embedding).data_ptr() == second.transformer.get_parameter(embedding).data_ptr()
    )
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


def test_choosing_a_device_turns_short_products_off():
    torch.set_float32_matmul_precision("high")
    require_device("cpu")
    assert torch.get_float32_matmul_precision() == "highest"
