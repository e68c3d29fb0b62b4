"""What a submitter can write into a job's model, and why it harms nobody."""

import json
from dataclasses import replace

import pytest
import torch

from sentinel_market.engine.config.spec import ModelSection, WeightFile
from sentinel_market.engine.models.architecture import get_meta_model, with_architecture
from sentinel_market.engine.models.base_model import require_base_model
from sentinel_market.engine.stages.checks import require_trainable
from sentinel_market.utils.errors import ConfigError
from testbed.models import ALL_CONFIGS


def model(family="qwen3", seq_len=16, **changes):
    config = ALL_CONFIGS[family] | changes
    return with_architecture(ModelSection(name="some/model", method="full", seq_len=seq_len), config)


def longrope(factors):
    return {"type": "longrope", "short_factor": factors, "long_factor": factors}


@pytest.fixture
def downloads(monkeypatch):
    """The requests for files of the hub."""
    asked = []
    monkeypatch.setattr("sentinel_market.engine.models.hub._request_range", lambda *request, **_: asked.append(request))
    return asked


@pytest.mark.parametrize(
    ("revision", "sentence"),
    [("/dev/zero", "is no commit"), ("../../key", "is no commit"), ("a" * 40, "far more than its config.json")],
)
def test_the_hub_is_asked_for_no_path_and_no_huge_file(downloads, revision, sentence):
    terabyte = WeightFile(name="model.safetensors", size=10**12, digest="cd" * 32)
    with pytest.raises(ConfigError, match=sentence):
        require_base_model(replace(model(), revision=revision, digest="ab" * 32, files=(terabyte,)))
    assert downloads == []


@pytest.mark.parametrize("setting", ["auto_map", "attn_implementation", "transformers_weights"])
def test_a_setting_that_could_bring_code_is_refused(setting):
    """To ignore it is not enough: a result's config.json has all that the job states."""
    assert setting not in model(**{setting: "evil/repo"}).architecture
    stated = json.dumps(json.loads(model().architecture) | {setting: "evil/repo"})
    with pytest.raises(ConfigError, match=setting):
        require_base_model(replace(model(), architecture=stated))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "changes"),
    [
        ("gemma-3", {"query_pre_attn_scalar": -1}),
        ("gemma-3", {"final_logit_softcapping": 0.0}),
        ("qwen3", {"layer_types": ["full_attention"] * 3 + ["linear_attention"]}),
        ("qwen2.5", {"layer_types": ["sliding_attention"] * 4}),
        ("mistral", {"rope_theta": 0.0}),
        ("llama-3.2", {"rms_norm_eps": -9.0}),
        ("gpt-2", {"layer_norm_epsilon": -9.0}),
        ("granite-3", {"logits_scaling": 0.0}),
        ("gemma-2", {"attn_logit_softcapping": 1e-60}),
        ("smollm3", {"hidden_act": "xielu"}),
        ("llama-3.2", {"hidden_size": 80, "partial_rotary_factor": 0.9}),
        ("phi-4-mini", {"hidden_size": 64, "rope_scaling": longrope([1.0] * 5 + [0.0])}),
    ],
)
def test_a_model_that_is_built_but_cannot_compute_is_refused(family, changes):
    require_trainable(model(family), 1)
    with pytest.raises(ConfigError, match="cannot compute"):
        require_trainable(model(family, **changes), 1)


@pytest.mark.parametrize(
    ("family", "changes", "sentence"),
    [
        ("phi-2", {"partial_rotary_factor": 1e9}, "partial_rotary_factor = 1000000000.0"),
        ("pythia", {"rotary_pct": -1}, "partial_rotary_factor = -1"),
        ("olmo-3", {"rope_parameters": {"full_attention": {"partial_rotary_factor": 1e9}}}, "partial_rotary_factor ="),
        ("glm-4", {"partial_rotary_factor": "all"}, "cannot build"),
        ("phi-2", {"partial_rotary_factor": 0.3}, "odd width"),
        ("stablelm-2", {"hidden_size": 65_536, "num_attention_heads": 8192}, "more than 16384 heads"),
        ("pythia", {"head_dim": 64}, "4 heads of width 64 for a hidden_size of 32"),
        ("granite-3", {"num_labels": 10**10}, "num_labels = 10000000000"),
        ("qwen3", {"rope_scaling": longrope([1.0] * 8)}, "longrope in a qwen3"),
        ("mixtral", {"num_experts": 10**9}, "num_experts = 1000000000"),
        ("qwen3-moe", {"num_local_experts": 10**9}, "num_local_experts = 1000000000"),
        ("qwen3-moe", {"num_experts": 1024, "num_hidden_layers": 65}, "65536 experts"),
        ("qwen3.5", {"linear_num_value_heads": 3}, "2 key heads for 3 value heads"),
        ("gpt-oss", {"num_experts_per_tok": 5}, "5 active experts of 4"),
        ("gemma-4-moe", {"top_k_experts": None}, "cannot build"),
        ("gemma-4-moe", {"global_head_dim": 10**10}, "global_head_dim = 10000000000"),
        ("gemma-4-moe", {"per_layer_config": {"1": {"head_dim": 10**10}}}, "head_dim = 10000000000"),
        ("gemma-4-moe", {"per_layer_config": {"1": {"num_key_value_heads": 3}}}, "3 key heads"),
        ("gemma-4-moe", {"per_layer_config": {"1": {"auto_map": "evil/repo"}}}, "layers of different sizes"),
        ("gemma-4-e2b", {"vocab_size_per_layer_input": 271}, "per-layer embedding"),
        ("gemma-4-e2b", {"use_bidirectional_attention": "all"}, "both directions"),
        ("qwen3.5", {"linear_num_value_heads": 10**9}, "linear_num_value_heads = 1000000000"),
        ("qwen4", {"hc_count": 10**9}, "hc_count = 1000000000"),
        ("qwen4-moe", {"ple_layer_ids": [1], "ngram_vocab_size_base": 10**30}, "ple_layer_ids"),
        ("qwen4-moe", {"mtp_num_hidden_layers": 10**10}, "mtp_num_hidden_layers = 10000000000"),
    ],
)
def test_sizes_that_are_too_large_or_do_not_fit_are_refused_before_building(family, changes, sentence):
    with pytest.raises(ConfigError, match=sentence):
        model(family, **changes)


def test_longrope_has_the_same_bits_on_every_processor():
    factors = [1 + index / 7 for index in range(48)]
    phi = model("phi-4-mini", hidden_size=512, rope_scaling=longrope(factors))
    require_trainable(phi, 1)
    powers = (10_000.0 ** (torch.arange(48) / 48).double()).float()
    assert torch.equal(get_meta_model(phi).model.rotary_emb.inv_freq, 1 / (torch.tensor(factors) * powers))


@pytest.mark.parametrize("theta", [2.0**-30, 1.5, 7.0, 1e6])
def test_rotary_frequencies_have_the_same_bits_on_every_processor(theta):
    frequencies = get_meta_model(model(head_dim=128, rope_theta=theta)).model.rotary_emb.inv_freq
    assert torch.equal(frequencies, 1 / torch.tensor([theta ** (index / 64) for index in range(64)]))
