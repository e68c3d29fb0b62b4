"""Tiny models of each family, and small data."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch

from lab.corpus import standard_library
from sentinel_market.config.job import (
    DataSection,
    JobSpec,
    ModelSection,
    ParallelismSection,
    RoundsSection,
    TrainingSection,
)
from sentinel_market.data.corpus import Corpus, Sequences
from sentinel_market.models.base import look_up, with_weights
from sentinel_market.models.layout import layout
from sentinel_market.models.packing import IGNORED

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


def write_model(folder: Path, family: str = "llama-3.2", **saving: Any) -> Path:
    """A model as the hub has it. Biases and norms are random too, so that leaving one out shows."""
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    whole = AutoModelForCausalLM.from_config(AutoConfig.for_model(**json.loads(json.dumps(CONFIGS[family]))))  # type: ignore[no-untyped-call]
    for one in whole.parameters():
        one.data += 0.1 * torch.randn_like(one)
    whole.save_pretrained(folder, **saving)
    return folder


def model_of(name: Path | str, **settings: Any) -> ModelSection:
    """As a posted job has it; the base is in the store afterwards."""
    return with_weights(look_up(ModelSection(name=str(name), **{"seq_len": 16, "lora_rank": 4, **settings}))[0])


def to_state_dict(model: ModelSection, flats: list[torch.Tensor]) -> dict[str, torch.Tensor]:
    """The trained parameters of all stages by name."""
    return {spec.name: spec.of(flat) for stage, flat in enumerate(flats) for spec in layout(model, stage, len(flats))}


def spec_for(model: ModelSection, *, stages: int = 1, replicas: int = 1, **training: Any) -> JobSpec:
    """A job of 600 steps whose data does not exist."""
    return JobSpec(
        name="test",
        model=model,
        data=DataSection(digest="da" * 32, size=1000),
        training=TrainingSection(**({"steps": 600, "learning_rate": 0.003} | training)),
        rounds=RoundsSection(steps=50),
        parallelism=ParallelismSection(stages=stages, replicas=replicas),
    )


def chats() -> Corpus:
    """Sequences of 16 positions like packed chats: two documents, no loss on their prompts, then padding."""
    rows = standard_library().corpus(16).train
    tokens, targets = rows.tokens[:512].clone(), rows.targets[:512].clone()
    for row in range(len(tokens)):
        second, end = 5 + row % 3, 12 + row % 5
        tokens[row, second], tokens[row, end:] = ~tokens[row, second], 0
        targets[row, :3] = targets[row, second : second + 4] = targets[row, end:] = IGNORED
    return Corpus(Sequences(tokens[8:], targets[8:]), Sequences(tokens[:8], targets[:8]))
