"""Tiny models of each family, and small data."""

import json
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import torch

from sentinel_market.engine.compute.classes import identify_class
from sentinel_market.engine.config.spec import (
    ComputeClass,
    DataSection,
    ModelSection,
    ParallelismSection,
    TrainingSection,
)
from sentinel_market.engine.corpus.sequences import IGNORED, Corpus, Sequences
from sentinel_market.engine.models.base_model import resolve_model
from sentinel_market.engine.models.families import FAMILIES, parse_config
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.models.store import store_folder
from sentinel_market.protocol.job import JobSpec, RoundsSection
from testbed.corpus import python_sources
from testbed.workloads import store_weights

_SIZES = {
    "hidden_size": 32,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "intermediate_size": 48,
    "vocab_size": 272,
    "max_position_embeddings": 128,
}
_LLAMA_3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
CONFIGS: dict[str, dict[str, Any]] = {
    "llama-3.2": {
        **_SIZES,
        "model_type": "llama",
        "tie_word_embeddings": True,
        "rope_theta": 500_000.0,
        "rope_scaling": {**_LLAMA_3, "original_max_position_embeddings": 16},
    },
    "qwen2.5": {
        **_SIZES,
        "model_type": "qwen2",
        "rope_scaling": {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32},
    },
    "qwen3": {**_SIZES, "model_type": "qwen3", "head_dim": 16},
    "mistral": {**_SIZES, "model_type": "mistral", "sliding_window": 5},
    "gemma-3": {
        **_SIZES,
        "model_type": "gemma3_text",
        "head_dim": 16,
        "sliding_window": 5,
        "sliding_window_pattern": 3,
        "final_logit_softcapping": 2.0,
    },
    "gpt-2": {"model_type": "gpt2", "n_embd": 32, "n_layer": 4, "n_head": 4, "vocab_size": 272, "n_positions": 128},
}
"""A few families that differ much from each other. Tests that take long run on these."""
_TOKEN_IDS = {"bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0}
_ALTERNATING = {"sliding_window": 5, "layer_types": ["sliding_attention", "full_attention"] * 2}
_OTHER_CONFIGS: dict[str, dict[str, Any]] = {
    "phi-2": {"model_type": "phi", "hidden_size": 40, "partial_rotary_factor": 0.4, "resid_pdrop": 0.1},
    "phi-3": {"model_type": "phi3", "sliding_window": 5, "original_max_position_embeddings": 128},
    "phi-4-mini": {
        "model_type": "phi3",
        "tie_word_embeddings": True,
        "partial_rotary_factor": 0.75,
        "original_max_position_embeddings": 32,
        "rope_scaling": {"type": "longrope", "short_factor": [1.0, 1.1, 1.5], "long_factor": [2, 9.0, 40.0]},
    },
    "narrow-llama": {"model_type": "narrow_llama", "boundary_channels": 8, "boundary_layers": [2]},
    "olmo": {"model_type": "olmo", "clip_qkv": 1.0},
    "olmo-2": {"model_type": "olmo2", "rope_theta": 500_000},
    "olmo-3": {
        **_ALTERNATING,
        "model_type": "olmo3",
        "rope_theta": 500_000,
        "rope_scaling": {
            "rope_type": "yarn",
            "factor": 8.0,
            "attention_factor": 1.2,
            "original_max_position_embeddings": 16,
        },
    },
    "granite-3": {
        "model_type": "granite",
        "tie_word_embeddings": True,
        "embedding_multiplier": 12.0,
        "attention_multiplier": 0.125,
        "residual_multiplier": 0.22,
        "logits_scaling": 8.0,
    },
    "smollm3": {"model_type": "smollm3", "no_rope_layers": [1, 0, 1, 0], "rope_theta": 5e6},
    "gemma": {"model_type": "gemma", "head_dim": 16, "hidden_act": "gelu"},
    "gemma-2": {
        "model_type": "gemma2",
        "head_dim": 16,
        "sliding_window": 5,
        "query_pre_attn_scalar": 16,
        "attn_logit_softcapping": 0.5,
        "final_logit_softcapping": 2.0,
    },
    "pythia": {"model_type": "gpt_neox", "num_key_value_heads": 4, "rotary_pct": 0.5, "rotary_emb_base": 500},
    "command-r": {"model_type": "cohere", "use_qk_norm": True, "logit_scale": 0.5},
    "command-r7b": {"model_type": "cohere2", "sliding_window": 5, "sliding_window_pattern": 2, "logit_scale": 0.25},
    "stablelm-2": {"model_type": "stablelm", "qk_layernorm": True, "use_parallel_residual": True},
    "starcoder2": {"model_type": "starcoder2", "sliding_window": 5, "embedding_dropout": 0.1, "residual_dropout": 0.1},
    "ministral": {**_ALTERNATING, "model_type": "ministral", "head_dim": 16},
    "exaone-4": {**_ALTERNATING, "model_type": "exaone4", "head_dim": 8, "sliding_window_pattern": "LG"},
    "glm-4": {"model_type": "glm4", "head_dim": 16, "partial_rotary_factor": 0.5},
}
_EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2}
_HYBRID = {
    "head_dim": 16,
    "full_attention_interval": 2,
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
}
_SHARED_EXPERT = {**_EXPERTS, "moe_intermediate_size": 16, "shared_expert_intermediate_size": 16}
_QWEN_4 = {**_HYBRID, "hc_count": 2, "hc_lowrank": 8, "indexer_n_heads": 2, "indexer_head_dim": 8, "indexer_budget": 8}
_QWEN_4 |= {"indexer_kv_heads": 1, "indexer_compress_ratio": 4, "partial_rotary_factor": 0.5}
_GEMMA_4 = {**_ALTERNATING, "head_dim": 8, "global_head_dim": 16, "final_logit_softcapping": 2.0}
_LARGE_GEMMA_4 = {**_GEMMA_4, "attention_k_eq_v": True, "num_global_key_value_heads": 1}
_YARN = {"rope_type": "yarn", "rope_theta": 1e4, "factor": 16.0, "original_max_position_embeddings": 8}
_OTHER_CONFIGS |= {
    "gemma-3-4b": {"model_type": "gemma3_text", "head_dim": 16, "sliding_window": 5, "sliding_window_pattern": 2},
    "gemma-4-e2b": {
        **_GEMMA_4,
        "model_type": "gemma4_text",
        "hidden_size_per_layer_input": 8,
        "vocab_size_per_layer_input": 272,
        "num_kv_shared_layers": 2,
        "use_double_wide_mlp": True,
    },
    "gemma-4-moe": {
        **_LARGE_GEMMA_4,
        "model_type": "gemma4_text",
        "use_bidirectional_attention": "vision",
        "hidden_size_per_layer_input": 0,
        "enable_moe_block": True,
        "num_experts": 4,
        "top_k_experts": 2,
        "moe_intermediate_size": 16,
    },
    "gemma-4-unified": {**_LARGE_GEMMA_4, "model_type": "gemma4_unified_text"},
    "ministral-3": {
        "model_type": "ministral3",
        "head_dim": 16,
        "rope_parameters": {**_YARN, "llama_4_scaling_beta": 0.1},
    },
    "qwen3.5": {**_HYBRID, "model_type": "qwen3_5_text", "tie_word_embeddings": True},
    "qwen3.5-moe": {**_HYBRID, **_SHARED_EXPERT, "model_type": "qwen3_5_moe_text"},
    "qwen4": {**_QWEN_4, "model_type": "qwen4_text"},
    "qwen4-moe": {**_QWEN_4, **_SHARED_EXPERT, "model_type": "qwen4_moe_text"},
    "qwen4-exp": {**_QWEN_4, **_SHARED_EXPERT, "model_type": "qwen4_exp_text"},
    "qwen3-moe": {
        **_EXPERTS,
        "model_type": "qwen3_moe",
        "head_dim": 16,
        "moe_intermediate_size": 16,
        "mlp_only_layers": [1],
    },
    "gpt-oss": {**_EXPERTS, "model_type": "gpt_oss", "head_dim": 8, "sliding_window": 5, "rope_parameters": _YARN},
    "mixtral": {**_EXPERTS, "model_type": "mixtral", "router_jitter_noise": 0.1, "output_router_logits": True},
    "olmoe": {**_EXPERTS, "model_type": "olmoe", "clip_qkv": 1.0},
}
_ENCODER = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
_QWEN_ENCODER = {"hidden_size": 16, "intermediate_size": 16, "depth": 1, "num_heads": 2, "out_hidden_size": 32}
IMAGE_ENCODERS: dict[str, dict[str, Any]] = {
    "gemma-3-4b": {**_ENCODER, "image_size": 32, "patch_size": 2},
    "gemma-4-e2b": {**_ENCODER, "num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 8},
    "gemma-4-moe": {**_ENCODER, "num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 8},
    "gemma-4-unified": {"mm_embed_dim": 16, "output_proj_dims": 16, "mm_posemb_size": 8, "patch_size": 2},
    "ministral-3": {**_ENCODER, "model_type": "pixtral", "head_dim": 8, "image_size": 32},
    **dict.fromkeys(("qwen3.5", "qwen3.5-moe", "qwen4", "qwen4-moe", "qwen4-exp"), _QWEN_ENCODER),
}
"""These models are published as multimodal checkpoints, and `write_model` writes them so."""
ALL_CONFIGS = CONFIGS | {name: _SIZES | _TOKEN_IDS | config for name, config in _OTHER_CONFIGS.items()}
"""Every family, with the kinds of settings that set it apart. Windows and caps are so small that they take effect."""


def write_model(
    folder: Path,
    family: str = "llama-3.2",
    *,
    dtype: torch.dtype = torch.float32,
    changes: dict[str, Any] | None = None,
    **saving: Any,
) -> Path:
    """Write a model as the hub has it. Biases and norms are random too, so that a test sees if any is left out."""
    from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

    parse_config(ALL_CONFIGS[family])  # This registers a family that transformers lacks.
    torch.manual_seed(0)
    config = AutoConfig.for_model(**json.loads(json.dumps(ALL_CONFIGS[family] | (changes or {}))))
    auto_class: Any = AutoModelForCausalLM
    if family in IMAGE_ENCODERS:
        auto_class = AutoModelForImageTextToText
        config = AutoConfig.for_model(
            FAMILIES[config.model_type].wrapper,
            text_config=config,
            vision_config=dict(IMAGE_ENCODERS[family]),
            tie_word_embeddings=config.tie_word_embeddings,
        )
    network = auto_class.from_config(config)
    scalars = [buffer for name, buffer in network.named_buffers() if name.endswith("layer_scalar")]
    for parameter in (*network.parameters(), *scalars):
        parameter.data += 0.1 * torch.randn_like(parameter)
    network.to(dtype).save_pretrained(folder, **saving)
    return folder


def write_peft_adapter(folder: Path, base: Path, **settings: Any) -> Any:
    """Save a random adapter with plain `peft`, and return its model. The settings are those of `LoraConfig`."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    network = get_peft_model(AutoModelForCausalLM.from_pretrained(base), LoraConfig(task_type="CAUSAL_LM", **settings))
    for parameter in network.parameters():
        if parameter.requires_grad:
            parameter.data += 0.05 * torch.randn_like(parameter)
    network.save_pretrained(str(folder))
    return network.eval()


def is_mapped_from_store(tensor: torch.Tensor) -> bool:
    """Return whether a tensor's values are a file of the store, and no copy."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, stop = (int(address, 16) for address in line.split()[0].split("-"))
        if start <= tensor.data_ptr() < stop:
            return str(store_folder()) in line
    return False


def load_test_model(name: Path | str, **settings: Any) -> ModelSection:
    """Return the model as a posted job describes it, and put its weights into the store."""
    settings = {"seq_len": 16, "lora_rank": 4} | settings
    model, _ = resolve_model(ModelSection(name=str(name), **settings))
    return store_weights(model)


def to_state_dict(model: ModelSection, flats: list[torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the trained parameters of all stages by name."""
    return {
        spec.name: spec.view(flat)
        for stage, flat in enumerate(flats)
        for spec in get_parameter_specs(model, stage, len(flats))
    }


@cache
def cpu_class() -> ComputeClass:
    """Return this machine's native class with one thread. `conftest` puts the test process into it."""
    return identify_class("cpu")


def make_job_spec(model: ModelSection, *, stages: int = 1, replicas: int = 1, **training: Any) -> JobSpec:
    """Return a job of 600 steps whose data does not exist."""
    return JobSpec(
        name="test",
        model=model,
        data=DataSection(digest="da" * 32, size=1000),
        training=TrainingSection(**({"steps": 600, "local_steps": 1, "learning_rate": 0.003} | training)),
        rounds=RoundsSection(steps=50),
        compute_class=cpu_class(),
        parallelism=ParallelismSection(stages=stages, replicas=replicas),
    )


def with_corpus(spec: JobSpec, corpus: Corpus) -> JobSpec:
    """Return the job with this data."""
    size = len(corpus.to_bytes())
    data = DataSection(digest=corpus.digest, size=size, shards=len(corpus.shards), shard_bytes=corpus.shard_bytes)
    return replace(spec, data=data)


def chats() -> Corpus:
    """Return sequences of 16 positions like packed chats: two documents, no loss on their prompts, then padding."""
    rows = python_sources().corpus(16).train
    tokens, targets = rows.tokens[:512].clone(), rows.targets[:512].clone()
    for row in range(len(tokens)):
        second, end = 5 + row % 3, 12 + row % 5
        tokens[row, second], tokens[row, end:] = ~tokens[row, second], 0
        targets[row, :3] = targets[row, second : second + 4] = targets[row, end:] = IGNORED
    return Corpus(Sequences(tokens[8:], targets[8:]), Sequences(tokens[:8], targets[:8]))
