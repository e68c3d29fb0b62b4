"""Jobs on models with the shapes of Llama 3 and Qwen3. They have no weights and no data."""

from __future__ import annotations

from typing import Any

from sentinel_market.engine.config.rewards import Reward
from sentinel_market.engine.config.spec import ComputeClass, DataSection, ModelSection, SamplingSection, TrainingSection
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.train.planning.plan import DataShape
from testbed.machines import MACHINES, market_of

_COMMON = {"model_type": "llama", "num_key_value_heads": 8, "vocab_size": 128_256, "max_position_embeddings": 8192}
_SIZES = {
    "8B": {"hidden_size": 4096, "intermediate_size": 14_336, "num_hidden_layers": 32, "num_attention_heads": 32},
    "70B": {"hidden_size": 8192, "intermediate_size": 28_672, "num_hidden_layers": 80, "num_attention_heads": 64},
}
_QWEN3_COMMON = {
    "model_type": "qwen3",
    "num_key_value_heads": 8,
    "head_dim": 128,
    "vocab_size": 151_936,
    "tie_word_embeddings": True,
    "max_position_embeddings": 40_960,
}
QWEN3_SIZES = {
    "1.7B": {"hidden_size": 2048, "intermediate_size": 6144, "num_hidden_layers": 28, "num_attention_heads": 16},
    "4B": {"hidden_size": 2560, "intermediate_size": 9728, "num_hidden_layers": 36, "num_attention_heads": 32},
}
PROMPT_TOKENS = 256


def llama_config(name: str, num_layers: int | None = None) -> dict[str, Any]:
    """Return the `config.json` of `8B` or `70B`, optionally with fewer layers."""
    config = _COMMON | _SIZES[name] | {"dtype": "bfloat16"}
    return config if num_layers is None else config | {"num_hidden_layers": num_layers}


def llama_spec(
    name: str, *, quantization: Any, seq_len: int, num_layers: int | None = None, **training: Any
) -> JobSpec:
    """Return LoRA of rank 16 in bf16 with microbatches of one sequence. `training` changes the `TrainingSection`."""
    model = ModelSection(name=name, seq_len=seq_len, digest="0" * 64, base_bits=16, quantization=quantization)
    defaults: dict[str, Any] = {"steps": 1, "learning_rate": 1e-4, "microbatch_size": 1, "precision": "bf16"}
    return JobSpec(
        name=name,
        model=with_architecture(model, llama_config(name, num_layers)),
        data=DataSection(digest="0" * 64, size=1),
        training=TrainingSection(**(defaults | training)),
        rounds=RoundsSection(steps=1, step_seconds=1800),
        compute_class=ComputeClass(id="0" * 64, name="none", kind="cpu"),
    )


def grpo_request(name: str, **options: Any) -> JobRequest:
    """Return a usual GRPO job on Qwen3 `1.7B` or `4B`, for a market of cards with 24 GB.

    Each of its 100 steps has 32 prompts of `PROMPT_TOKENS`, with 8 completions of up to 1,024 tokens each.
    """
    sampling = SamplingSection(max_tokens=1024, stop_tokens=(151_645,), rewards=(Reward(kind="number"),))
    seq_len = PROMPT_TOKENS + sampling.max_tokens
    model = ModelSection(name=f"Qwen3-{name}", seq_len=seq_len, digest="0" * 64, base_bits=16)
    defaults: dict[str, Any] = {"batch_size": 256, "steps": 100, "compute_class": "native"}
    return JobRequest(
        model=with_architecture(model, _QWEN3_COMMON | QWEN3_SIZES[name]),
        data=DataSection(digest="0" * 64, size=10**7, mean_length=PROMPT_TOKENS),
        shape=DataShape(sequences=3200, examples=3200, mean_length=PROMPT_TOKENS, validation_sequences=64),
        sampling=sampling,
        options=Options(objective="grpo", rewards=["number"], **(defaults | options)),
        market=market_of(MACHINES["24gb"]),
    )


def grpo_spec(name: str, **options: Any) -> JobSpec:
    """Return the job file that the quote makes of `grpo_request`, with its sizes of waves and microbatches."""
    return plan_job(grpo_request(name, **options)).spec
