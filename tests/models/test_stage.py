"""Stages against the uncut model of ``transformers`` and ``peft``."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, replace
from pathlib import Path

import pytest
import torch

from lab.bench.uncut import differences, random_flats
from sentinel_market.errors import ConfigError
from sentinel_market.evidence.recompute import recompute
from sentinel_market.models.architecture import skeleton
from sentinel_market.models.device import device, use_device
from sentinel_market.models.evaluate import build_stages, token_losses
from sentinel_market.models.layout import layout, table_names
from sentinel_market.models.packing import IGNORED, with_marks
from sentinel_market.models.stage import Stage
from tests.support.models import CONFIGS, model_of

TOKENS, TARGETS = torch.randint(272, (2, 2, 16), generator=torch.Generator().manual_seed(0))


def stages_of(folder: Path, count: int, method: str = "lora") -> list[Stage]:
    model = model_of(folder, method=method)
    return build_stages(model, random_flats(model, count))


@pytest.mark.parametrize("stages", [1, 2, 4])
@pytest.mark.parametrize("method", ["lora", "full"])
@pytest.mark.parametrize("family", CONFIGS)
def test_logits_and_gradients_are_those_of_the_uncut_model(folders, family, method, stages):
    assert max(differences(model_of(folders[family], method=method), stages)) <= 1e-6


@pytest.mark.parametrize("count", [1, 4])
@pytest.mark.parametrize("family", CONFIGS)
def test_a_packed_document_has_the_loss_that_it_has_alone(folders, family, count):
    stages, packed = stages_of(folders[family], count), TOKENS.clone()
    packed[0, 7] = ~packed[0, 7]
    found, plain = token_losses(stages, packed, TARGETS), token_losses(stages, TOKENS, TARGETS)
    alone = token_losses(stages, TOKENS[:1, 7:], TARGETS[:1, 7:])
    torch.testing.assert_close(found[:1, 7:], alone)
    torch.testing.assert_close(found[:, :7], plain[:, :7])
    torch.testing.assert_close(found[1], plain[1])
    assert not torch.allclose(plain[:1, 7:], alone, atol=1e-3)


def test_a_position_without_a_target_has_no_loss(folders):
    stages, masked = stages_of(folders["qwen3"], 2), TARGETS.clone()
    masked[0, :5] = masked[1, 9:] = IGNORED
    expected = token_losses(stages, TOKENS, TARGETS) * (masked != IGNORED)
    torch.testing.assert_close(token_losses(stages, TOKENS, masked), expected)


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("family", CONFIGS)
def test_padding_after_the_last_target_is_not_computed_and_changes_no_gradient(folders, family, count):
    stages, masked = stages_of(folders[family], count), TARGETS.clone()
    masked[0, 11:] = masked[1, 9:] = IGNORED
    (token_losses(stages, TOKENS, TARGETS) * (masked != IGNORED)).mean().backward()
    expected = [stage.flat_grad.clone() for stage in stages]
    for stage in stages:
        stage.zero_grad_flat()
    with stages[-1].inner_activations() as seen:
        token_losses(stages, TOKENS, masked).mean().backward()
    assert seen[0].shape[1] == 11
    torch.testing.assert_close([stage.flat_grad for stage in stages], expected)


@pytest.mark.parametrize("method", ["lora", "full"])
@pytest.mark.parametrize("family", CONFIGS)
def test_the_precise_recompute_is_fp64_and_leaves_the_stage_as_it_was(folders, family, method):
    first, last = stages_of(folders[family], 2, method)
    between = first(TOKENS).detach()
    for stage, x, incoming in ((first, TOKENS, between), (last, with_marks(between, TOKENS), TARGETS)):
        plain, precise, again = (
            recompute(stage, job_id=1, step=0, input=x, incoming=incoming, backward=True, precise=one)
            for one in (False, True, False)
        )
        assert precise.output.dtype == precise.sketch.dtype == torch.float64
        assert 0 < (precise.sketch - plain.sketch).norm() < 1e-4 * plain.sketch.norm()
        assert torch.equal(again.sketch, plain.sketch)
    assert plain.gradient.shape == between.shape


@pytest.mark.parametrize("method", ["lora", "full"])
@pytest.mark.parametrize("family", CONFIGS)
def test_a_base_that_is_cast_in_parts_gives_what_a_base_in_fp64_gives(folders, family, method, monkeypatch):
    monkeypatch.setattr("sentinel_market.models.stage._CAST_ROWS", 7)
    (first, last), cast = stages_of(folders[family], 2, method), stages_of(folders[family], 2, method)
    between = first(TOKENS).detach()
    for stage, x, incoming in ((first, TOKENS, between), (last, between, TARGETS)):
        for one in cast[stage.stage].model.parameters():
            one.data = one.data if one.requires_grad else one.data.double()
        found, expected = (
            recompute(one, job_id=1, step=0, input=x, incoming=incoming, backward=True, precise=True)
            for one in (stage, cast[stage.stage])
        )
        torch.testing.assert_close(astuple(found), astuple(expected), rtol=1e-10, atol=1e-12)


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
    """A verifier recomputes for its driver and for an accuser at the same time, with the weights of different steps."""
    (one,), (other,) = stages_of(folders["llama-3.2"], 1), stages_of(folders["llama-3.2"], 1)
    name = table_names(one.config)[0]
    assert one.weight(name).data_ptr() == other.weight(name).data_ptr()
    expected, both = one(TOKENS), threading.Barrier(2)

    def meanwhile() -> None:
        with other.using(other.flat.double() * 3):
            both.wait()
            both.wait()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(meanwhile)
        both.wait()
        found = one(TOKENS)
        both.wait()
    assert torch.equal(found, expected)


def test_gradients_add_up_in_the_flat_buffer_and_leave_its_padding_zero(folders):
    (stage,) = stages_of(folders["qwen3"], 1, "full")
    stage.token_loss(TOKENS, TARGETS).mean().backward()
    once = stage.flat_grad.clone()
    stage.token_loss(TOKENS, TARGETS).mean().backward()
    torch.testing.assert_close(stage.flat_grad, 2 * once)
    for spec in stage.specs:
        assert spec.of(once).any()
        spec.of(once).zero_()
    assert not once.any()


def test_wrong_calls_are_refused(folders):
    first, _ = stages_of(folders["qwen3"], 2)
    with pytest.raises(ValueError, match="takes fp32"):
        first.load_flat(first.flat.double())
    with pytest.raises(ValueError, match="has no loss"):
        first.token_loss(TOKENS, TARGETS)
    with pytest.raises(ValueError, match="4 layers has no stage 0 of 5"):
        Stage(first.config, 0, 5)


@pytest.mark.parametrize("name", ["cuda:99", "gpu", "meta"])
def test_a_device_that_is_not_there_is_refused(name):
    with pytest.raises(ConfigError, match=f"--device {name} does not work on this machine .*; use --device cpu"):
        use_device(name)
    assert device() == "cpu"


def test_choosing_a_device_turns_short_products_off():
    torch.set_float32_matmul_precision("high")
    use_device("cpu")
    assert torch.get_float32_matmul_precision() == "highest"
