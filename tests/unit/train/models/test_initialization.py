"""First weights: a function of the seed and the parameter's name only."""

from __future__ import annotations

import json
from pathlib import Path

import blake3
import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from lab.harness.corpus import small_llama
from sentinel_market.train.config.options import TrainOptions
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.models.base_model import resolve_model
from sentinel_market.train.models.initialization import EMBEDDING_STD, make_initial_weights, seeded_normals
from sentinel_market.train.models.layout import get_parameter_specs
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.utils.errors import ConfigError
from tests.support.models import ALL_CONFIGS, to_state_dict

CONFIG = small_llama(dim=64, num_layers=4, num_heads=4, num_kv_heads=2, ffn_dim=96, seq_len=16)


@pytest.mark.parametrize("num_stages", [2, 3, 4])
def test_the_cut_does_not_change_the_weights(num_stages: int) -> None:
    uncut = to_state_dict(CONFIG, [make_initial_weights(CONFIG, 0, 1, seed=7)])
    torch.manual_seed(0)  # must not matter
    cut = to_state_dict(
        CONFIG, [make_initial_weights(CONFIG, stage, num_stages, seed=7) for stage in range(num_stages)]
    )
    assert uncut.keys() == cut.keys()
    for name, weight in uncut.items():
        assert torch.equal(cut[name], weight), name


def test_seed_and_name_matter() -> None:
    first, second = (to_state_dict(CONFIG, [make_initial_weights(CONFIG, 0, 1, seed=seed)]) for seed in (1, 2))
    name = "model.layers.{}.self_attn.q_proj.weight"
    assert not torch.equal(first[name.format(0)], second[name.format(0)])
    assert not torch.equal(first[name.format(0)], first[name.format(1)])


def test_spread_follows_fan_in_and_depth() -> None:
    weights = to_state_dict(CONFIG, [make_initial_weights(CONFIG, 0, 1, seed=1)])
    layer = "model.layers.1."
    assert weights["model.embed_tokens.weight"].std().item() == pytest.approx(EMBEDDING_STD, rel=0.05)
    assert weights[layer + "self_attn.q_proj.weight"].std().item() == pytest.approx(64**-0.5, rel=0.05)
    assert weights[layer + "self_attn.o_proj.weight"].std().item() == pytest.approx((64 * 8) ** -0.5, rel=0.05)
    assert weights[layer + "mlp.down_proj.weight"].std().item() == pytest.approx((96 * 8) ** -0.5, rel=0.05)
    assert torch.equal(weights["model.norm.weight"], torch.ones(64))


def initialize(folder: Path, config: dict) -> dict[str, torch.Tensor]:
    (folder / "config.json").write_text(json.dumps(config))
    model, _ = resolve_model(ModelSection(name=str(folder), method="full"))
    return to_state_dict(model, [make_initial_weights(model, 0, 1, seed=1)])


@pytest.mark.parametrize("family", ["llama-3.2", "gpt-2", "starcoder2"])
def test_a_stated_initializer_range_gives_the_spreads_of_transformers(family: str, tmp_path: Path) -> None:
    config = ALL_CONFIGS[family] | {"initializer_range": 0.006}
    torch.manual_seed(0)
    theirs = AutoModelForCausalLM.from_config(AutoConfig.for_model(**config))

    for name, weight in initialize(tmp_path, config).items():
        assert weight.std().item() == pytest.approx(theirs.get_parameter(name).std().item(), rel=0.2), name


def test_the_default_initializer_range_of_transformers_is_not_a_stated_one(tmp_path: Path) -> None:
    config = {name: value for name, value in CONFIG.settings.items() if name != "initializer_range"}

    embedding = initialize(tmp_path, config)["model.embed_tokens.weight"]

    assert embedding.std().item() == pytest.approx(EMBEDDING_STD, rel=0.05)


@pytest.mark.parametrize("method", [None, "lora"])
def test_experts_without_weights_get_one_answer_for_either_method(method: str | None, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(ALL_CONFIGS["mixtral"]))

    with pytest.raises(ConfigError, match="dense architecture") as refusal:
        prepare_run(str(tmp_path), "unread.txt", TrainOptions(method=method))

    assert "--method" not in str(refusal.value)


def test_normals_are_normal_and_chunks_do_not_show(monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = seeded_normals(1, "x", 100_000)
    assert abs(numbers.mean()) < 0.02
    assert numbers.std() == pytest.approx(1, abs=0.02)
    assert (np.abs(numbers) < 1).mean() == pytest.approx(0.6827, abs=0.01)
    monkeypatch.setattr("sentinel_market.train.models.initialization._CHUNK", 777)
    assert np.array_equal(seeded_normals(1, "x", 100_000), numbers)


def test_the_bits_are_pinned() -> None:
    """Parties on different machines and versions sign this digest: a change of it is a change of the protocol."""
    weights = make_initial_weights(CONFIG, 1, 4, seed=42)
    flat = torch.cat([spec.view(weights).view(-1) for spec in get_parameter_specs(CONFIG, 1, 4)])
    assert blake3.blake3(flat.numpy().tobytes()).hexdigest() == (
        "f7820ebb3aecdeac30f669f6e7abe0d109af21490b73f41e6b8ba2740312716f"
    )
