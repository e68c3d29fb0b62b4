"""The models and data on which the training and verification libraries are measured."""

import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import torch

from sentinel_market.engine.config.spec import (
    ModelSection,
)
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.models.base_model import identify_weights, require_base_model, resolve_model
from sentinel_market.engine.values.batches import Batch, make_batch
from testbed.corpus import python_sources, small_llama
from testbed.preparing import prepare_with

REAL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
_COMMANDS = Path(__file__).parents[1] / "examples" / "commands"


@dataclass(frozen=True)
class Workload:
    """A model with its data and settings."""

    section: ModelSection
    corpus: Corpus
    config: TrainingConfig

    def validation_batch(self, max_sequences: int = 64) -> Batch:
        """Return a batch of evenly spaced validation sequences."""
        num_rows = len(self.corpus.validation)
        rows = list(range(0, num_rows, max(1, num_rows // max_sequences)))[:max_sequences]
        return make_batch(self.corpus.validation, rows, 8)


def store_weights(model: ModelSection) -> ModelSection:
    """Put all weights of a model from `resolve_model` into the store, and return the model with their digest."""
    model = identify_weights(model)
    require_base_model(model)
    return model


def make_training_config(*, learning_rate: float, steps: int, **settings: Any) -> TrainingConfig:
    """Return settings with a warm-up over a tenth of the steps, unless they say otherwise."""
    settings.setdefault("warmup_steps", steps // 10)
    return TrainingConfig(learning_rate=learning_rate, steps=steps, **settings)


def tiny_workload(steps: int, *, bits: int = 8, seed: int = 0, num_layers: int = 4) -> Workload:
    """Return a Llama of width 32, which learns Python source code from random weights."""
    section = small_llama(dim=32, num_layers=num_layers, num_heads=4, num_kv_heads=2, ffn_dim=96, seq_len=32)
    config = make_training_config(learning_rate=0.01, steps=steps, microbatch_size=4, bits=bits, seed=seed)
    return Workload(section, python_sources().corpus(section.seq_len), config)


def tiny_base(family: str, method: Literal["lora", "full"]) -> ModelSection:
    """Return a random model of a family, sized like `tiny_workload`. It is added to this machine's model store."""
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"hidden_size": 32, "num_hidden_layers": 4, "num_attention_heads": 4, "vocab_size": 256}
    if family != "gpt2":
        sizes |= {"num_key_value_heads": 2, "head_dim": 8, "intermediate_size": 96}
    config = AutoConfig.for_model(family, **sizes, initializer_range=0.1, bos_token_id=0, eos_token_id=0)
    torch.manual_seed(0)
    with tempfile.TemporaryDirectory() as directory:
        AutoModelForCausalLM.from_config(config).save_pretrained(directory)  # type: ignore[no-untyped-call]
        return store_weights(resolve_model(ModelSection(name=directory, method=method, lora_rank=4, seq_len=32))[0])


def commands_workload(steps: int, *, seed: int = 0, method: Literal["lora", "full"] = "lora") -> Workload:
    """Return SmolLM2 with the demo's data, in steps of 4 examples. LoRA has rank 16."""
    from transformers import AutoTokenizer

    section, folder = resolve_model(ModelSection(name=REAL_MODEL, method=method))
    train, validation = str(_COMMANDS / "train.jsonl"), str(_COMMANDS / "validation.jsonl")
    corpus = prepare_with(train, AutoTokenizer.from_pretrained(folder), max_seq_len=256, validation=validation).corpus
    config = make_training_config(learning_rate=1e-3, steps=steps, batch_size=4, microbatch_size=4, seed=seed)
    return Workload(store_weights(replace(section, seq_len=corpus.seq_len)), corpus, config)
