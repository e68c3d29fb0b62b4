"""First weights: a function of the seed and the parameter's name only."""

import json
from pathlib import Path

import blake3
import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

import sentinel_market
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.base_model import resolve_model
from sentinel_market.engine.models.initialization import EMBEDDING_STD, make_initial_weights, seeded_normals
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.verify import find_changes
from sentinel_market.train.planning.prepare import prepare_run
from sentinel_market.utils.errors import ConfigError
from testbed.corpus import small_llama
from testbed.models import ALL_CONFIGS, to_state_dict

CONFIG = small_llama(dim=64, num_layers=4, num_heads=4, num_kv_heads=2, ffn_dim=96, seq_len=16)
PRETRAINABLE = [name for name in ALL_CONFIGS if not name.startswith("gemma-4")]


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


@pytest.mark.parametrize(("family", "router"), [("mixtral", "gate"), ("gpt-oss", "router")])
def test_experts_and_routers_start_like_linear_layers(family: str, router: str, tmp_path: Path) -> None:
    sizes = {"hidden_size": 32, "intermediate_size": 128, "num_hidden_layers": 2, "tie_word_embeddings": False}
    weights = initialize(tmp_path, ALL_CONFIGS[family] | sizes)
    expected = {f"{router}.weight": 32**-0.5, "experts.gate_up_proj": 32**-0.5, "experts.down_proj": (128 * 4) ** -0.5}
    for name, std in expected.items():
        assert weights[f"model.layers.1.mlp.{name}"].std().item() == pytest.approx(std, rel=0.2), name


@pytest.mark.parametrize("family", ["llama-3.2", "gpt-2", "starcoder2"])
def test_a_stated_initializer_range_gives_the_spreads_of_transformers(family: str, tmp_path: Path) -> None:
    config = ALL_CONFIGS[family] | {"initializer_range": 0.006}
    torch.manual_seed(0)
    theirs = AutoModelForCausalLM.from_config(AutoConfig.for_model(**config))

    for name, weight in initialize(tmp_path, config).items():
        assert weight.std().item() == pytest.approx(theirs.get_parameter(name).std().item(), rel=0.2), name


@pytest.mark.parametrize("is_tied", [True, False])
@pytest.mark.parametrize(
    "family",
    [pytest.param(name, marks=[] if name in ("gemma", "gemma-3") else pytest.mark.soak) for name in PRETRAINABLE],
)
def test_the_first_loss_is_that_of_transformers(family: str, is_tied: bool, tmp_path: Path) -> None:
    """An untied head has logits of variance 1, which cost half a nat."""
    config = ALL_CONFIGS[family] | {"tie_word_embeddings": is_tied, "final_logit_softcapping": None}
    if family.startswith(("gemma", "granite")):  # They scale the embedding, which shows more in a wide model.
        config["hidden_size"] = 256
    weights = initialize(tmp_path, config)
    torch.manual_seed(0)
    network = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(tmp_path)).eval().requires_grad_(False)
    tokens = torch.randint(272, (8, 32))
    theirs = network(tokens, labels=tokens).loss

    for name, weight in weights.items():
        network.get_parameter(name).copy_(weight)

    assert network(tokens, labels=tokens).loss < theirs + (0.1 if is_tied else 0.75)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "settings", "stated", "embedding_std"),
    [
        ("phi3", {}, None, EMBEDDING_STD),  # Its default ids are 32,000.
        ("gemma", {"head_dim": 8, "eos_token_id": 1, "pad_token_id": 256}, 0.02, 0.02),
    ],
)
def test_the_saved_settings_are_those_of_the_run(
    family: str, settings: dict, stated: float | None, embedding_std: float, tmp_path: Path
) -> None:
    base, out = tmp_path / "base", tmp_path / "out"
    byte_tokenizer().save_pretrained(base)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = {"model_type": family, "vocab_size": 260, "num_hidden_layers": 1, **sizes, **settings}
    (base / "config.json").write_text(json.dumps(config))
    (base / "generation_config.json").write_text('{"eos_token_id": [32000]}')
    rows = [{"text": f"Text number {number}."} for number in range(20)]

    sentinel_market.tune(base, rows, out=out, steps=1, seq_len=16, validation=0, learning_rate=1e-6)

    saved = json.loads((out / "config.json").read_text())
    assert [saved[f"{name}_token_id"] for name in ("bos", "eos", "pad")] == [None, 256, None]
    assert json.loads((out / "generation_config.json").read_text())["eos_token_id"] == [256]
    assert saved.get("initializer_range") == stated
    embedding = AutoModelForCausalLM.from_pretrained(out).get_input_embeddings().weight
    assert embedding.std().item() == pytest.approx(embedding_std, rel=0.05)
    assert not find_changes(out)


@pytest.mark.parametrize("method", [None, "lora"])
def test_gemma_4_without_weights_gets_one_answer_for_either_method(method: str | None, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(ALL_CONFIGS["gemma-4-moe"]))

    with pytest.raises(ConfigError, match="Gemma 4") as refusal:
        prepare_run(str(tmp_path), "unread.txt", TrainOptions(method=method))

    assert "--method" not in str(refusal.value)


def test_normals_are_normal_and_chunks_do_not_show(monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = seeded_normals(1, "x", 100_000)
    assert abs(numbers.mean()) < 0.02
    assert numbers.std() == pytest.approx(1, abs=0.02)
    assert (np.abs(numbers) < 1).mean() == pytest.approx(0.6827, abs=0.01)
    monkeypatch.setattr("sentinel_market.engine.models.initialization._CHUNK", 777)
    assert np.array_equal(seeded_normals(1, "x", 100_000), numbers)


def test_the_bits_are_pinned() -> None:
    """Parties on different machines and versions sign this digest: a change of it is a change of the protocol."""
    weights = make_initial_weights(CONFIG, 1, 4, seed=42)
    flat = torch.cat([spec.view(weights).view(-1) for spec in get_parameter_specs(CONFIG, 1, 4)])
    assert blake3.blake3(flat.numpy().tobytes()).hexdigest() == (
        "f7820ebb3aecdeac30f669f6e7abe0d109af21490b73f41e6b8ba2740312716f"
    )
