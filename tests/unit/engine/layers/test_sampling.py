"""Sampling with a KV cache draws from the distribution that training computes."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.engine.compute.classes import portable_class
from sentinel_market.engine.compute.portable import _RULES, portable_arithmetic
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.layers.decoder import RANDOM_BITS, draw_tokens
from sentinel_market.engine.models.architecture import cache_sizes, with_architecture
from sentinel_market.engine.models.families import get_family
from sentinel_market.engine.stages.checks import require_trainable_spec
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.completions import PADDING
from sentinel_market.utils.errors import ConfigError
from testbed.models import ALL_CONFIGS, load_test_model, make_job_spec, write_model
from testbed.prompts import DIGITS_SAMPLING, digits_corpus
from tests.support.variants import soak_except
from tests.unit.support import make_config

pytestmark = pytest.mark.slow

PROMPTS = [[9], list(range(20, 30)), [40, 41, 42, 43], [50, 51]]
SAMPLING = replace(DIGITS_SAMPLING, temperature=0.7)
CONFIG = make_config(objective="grpo", sampling=SAMPLING, batch_size=16, microbatch_size=1)
"""With microbatches this small, the prompts are read in several passes."""


def load_model(section: ModelSection, **options: Any) -> StageModel:
    model = StageModel(section, **options)
    model.load_weights(0.05 * torch.randn(model.size, generator=torch.Generator().manual_seed(0)))
    return model


@torch.no_grad()
def predict(model: StageModel, prompt: list[int], completion: list[int]) -> torch.Tensor:
    """Return the distribution of each token of a completion, computed without a cache and without padding."""
    with portable_arithmetic() if model.portable else nullcontext():
        activation = model(torch.tensor([prompt + completion[:-1]]))[0, len(prompt) - 1 :]
        return (model.compute_logits(activation) / SAMPLING.temperature).softmax(dim=1)


def measure_mismatch(model: StageModel) -> torch.Tensor:
    """Return the relative difference between each sampled token's probability and that of a forward pass."""
    tokens, probabilities = model.sample(PROMPTS, CONFIG, 0)
    errors = []
    for row, ids in enumerate(tokens):
        completion = ids[ids != PADDING].tolist()
        expected = predict(model, PROMPTS[row // 4], completion)[range(len(completion)), completion]
        errors.append((probabilities[row, : len(completion)] / expected - 1).abs())
    return torch.cat(errors)


@pytest.mark.parametrize("family", soak_except(ALL_CONFIGS, "gpt-2", "gemma-3", "qwen4"))
def test_each_family_samples_with_the_probabilities_of_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    if "indexer_n_heads" in ALL_CONFIGS[family]:
        # With two heads, a quarter of the scores of sparse attention are 0, and a cache breaks such ties differently.
        monkeypatch.setitem(ALL_CONFIGS[family], "indexer_n_heads", 16)
    section = load_test_model(write_model(tmp_path, family, dtype=torch.bfloat16))
    assert measure_mismatch(load_model(section)).max() <= 1e-3
    errors = measure_mismatch(load_model(section, portable=True))
    if get_family(section).is_recurrent:  # The next test shows the cause.
        assert errors.quantile(0.9) <= 2e-2
        assert errors.max() <= 0.5  # A few tokens amplify the rounding, as when a router is nearly tied.
    else:
        assert errors.max() == 0

    cache = StageModel(section).transformer(torch.ones((1, section.seq_len), dtype=torch.int64), use_cache=True)
    keys = [getattr(layer, "keys", None) for layer in cache.past_key_values.layers]
    assert 0 < 2 * sum(tensor.numel() for tensor in keys if tensor is not None) <= cache_sizes(section).cache


def test_the_rounded_products_of_chunks_cause_the_mismatch_of_recurrent_layers(
    folders: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = load_model(load_test_model(folders["qwen3.5"]), portable=True)
    rounded = measure_mismatch(model)
    assert 0 < rounded.mean() <= 0.01
    assert rounded.max() <= 0.1

    monkeypatch.setitem(_RULES, "bmm", torch.bmm)
    monkeypatch.setattr("sentinel_market.engine.compute.products.multiply_tokens", torch.bmm)
    assert measure_mismatch(model).mean() <= rounded.mean() / 4


def test_a_completion_ends_at_its_first_stop_token_or_at_the_limit(lora: ModelSection) -> None:
    tokens, probabilities = load_model(lora).sample(PROMPTS * 4, CONFIG, 0)
    completions = [row[row != PADDING].tolist() for row in tokens]
    short = [ids for ids in completions if len(ids) < SAMPLING.max_tokens]
    assert short
    assert all(ids[-1] in SAMPLING.stop_tokens for ids in short)
    assert not any(token in SAMPLING.stop_tokens for ids in completions for token in ids[:-1])
    assert torch.equal(probabilities > 0, tokens != PADDING)


def test_only_the_seed_and_the_index_choose_the_completions(lora: ModelSection) -> None:
    model = load_model(lora)
    tokens, probabilities = model.sample(PROMPTS, CONFIG, 3)
    torch.manual_seed(1)
    again = load_model(lora, checkpoint_activations=True).sample(PROMPTS, CONFIG, 3)
    assert torch.equal(again[0], tokens)
    assert torch.equal(again[1], probabilities)
    assert len(tokens.unique(dim=0)) == len(tokens)
    assert not torch.equal(model.sample(PROMPTS, CONFIG, 4)[0], tokens)
    assert not torch.equal(model.sample(PROMPTS, replace(CONFIG, seed=1), 3)[0], tokens)


def test_greedy_decoding_takes_the_likeliest_tokens(lora: ModelSection) -> None:
    model = load_model(lora)
    prompts = [digits_corpus().validation.prompt(row) for row in range(3)]
    for prompt, ids in zip(prompts, model.sample(prompts, CONFIG, None)[0], strict=True):
        completion = ids[ids != PADDING].tolist()
        assert predict(model, prompt, completion).argmax(dim=1).tolist() == completion


def test_tokens_are_drawn_as_often_as_they_are_likely() -> None:
    distribution = torch.tensor([0.0, 0.125, 0.0, 0.625, 0.25, 0.0])
    numbers = torch.arange(16) << (RANDOM_BITS - 4)  # These hit each boundary.
    counts = draw_tokens(distribution.expand(16, -1), numbers).flatten().bincount(minlength=6)
    assert torch.equal(counts / 16, distribution)


def test_padding_never_enters_a_recurrent_state(tmp_path: Path) -> None:
    """A microbatch has fewer tokens than there are prompts."""
    model = load_model(load_test_model(write_model(tmp_path, "qwen3.5"), seq_len=12))
    prompts = [list(range(20, 20 + length)) for length in range(1, 10)]
    config = replace(CONFIG, sampling=replace(SAMPLING, max_tokens=1))
    tokens, probabilities = model.sample(prompts, config, None)
    expected = [predict(model, prompt, ids)[0, ids[0]] for prompt, ids in zip(prompts, tokens.tolist(), strict=True)]
    torch.testing.assert_close(probabilities[:, 0], torch.stack(expected), rtol=1e-3, atol=0)


@pytest.mark.parametrize(
    ("family", "settings", "portable"),
    [
        ("mistral", {"sliding_window": 2**70}, True),
        ("qwen3.5", {"full_attention_interval": 9}, False),
    ],
)
def test_a_model_that_cannot_sample_is_refused(family: str, settings: dict[str, int], portable: bool) -> None:
    model = with_architecture(ModelSection(name="base", method="full", seq_len=16), ALL_CONFIGS[family] | settings)
    spec = make_job_spec(model, objective="grpo", sampling=SAMPLING)
    with pytest.raises(ConfigError, match=r"cannot (sample|compute)"):
        require_trainable_spec(replace(spec, compute_class=portable_class()) if portable else spec)
