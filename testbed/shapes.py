"""Jobs on models with the shapes of Llama 3. They have no weights and no data."""

from typing import Any

from sentinel_market.engine.config.spec import ComputeClass, DataSection, ModelSection, TrainingSection
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.protocol.job import JobSpec, RoundsSection

_COMMON = {"model_type": "llama", "num_key_value_heads": 8, "vocab_size": 128_256, "max_position_embeddings": 8192}
_SIZES = {
    "8B": {"hidden_size": 4096, "intermediate_size": 14_336, "num_hidden_layers": 32, "num_attention_heads": 32},
    "70B": {"hidden_size": 8192, "intermediate_size": 28_672, "num_hidden_layers": 80, "num_attention_heads": 64},
}


def llama_config(name: str, num_layers: int | None = None) -> dict[str, Any]:
    """Return the `config.json` of `8B` or `70B`, optionally with fewer layers."""
    config = _COMMON | _SIZES[name] | {"dtype": "bfloat16"}
    return config if num_layers is None else config | {"num_hidden_layers": num_layers}


def llama_spec(
    name: str, *, quantization: Any, seq_len: int, num_layers: int | None = None, **training: Any
) -> JobSpec:
    """Return LoRA of rank 16 in bf16 with microbatches of one sequence. `training` changes the `TrainingSection`."""
    model = ModelSection(name=name, seq_len=seq_len, digest="0" * 64, base_bits=16, quantization=quantization)
    defaults: dict[str, Any] = {"steps": 1, "local_steps": 1, "learning_rate": 1e-4}
    defaults |= {"microbatch_size": 1, "precision": "bf16"}
    return JobSpec(
        name=name,
        model=with_architecture(model, llama_config(name, num_layers)),
        data=DataSection(digest="0" * 64, size=1),
        training=TrainingSection(**(defaults | training)),
        rounds=RoundsSection(steps=1, step_seconds=1800),
        compute_class=ComputeClass(id="0" * 64, name="none", kind="cpu"),
    )
