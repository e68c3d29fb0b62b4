"""`generate` and `evaluate` give exactly the greedy answers of plain `transformers` and `peft` on a saved result."""

from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from transformers import (
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    AutoTokenizer,
    BitsAndBytesConfig,
    GenerationConfig,
)

from sentinel_market import evaluate, generate, tune
from sentinel_market.engine.stages import inference
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.evaluation.generation import Completion, TextGenerator
from testbed.models import ALL_CONFIGS, IMAGE_ENCODERS, write_model

# An adapter of Qwen3.5 has its tensors under the names of two classes.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Found unexpected adapter keys")]

TEMPLATE = (
    "{% for message in messages %}<|{{ message.role }}|>{{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
# The prompts differ in length, so their batch is padded. They are longer than the test models' sliding windows.
ROWS = [{"prompt": prompt, "completion": "abcdefgh"} for prompt in ("Hi 42", "Why so, Bob?", "Tell me 1 2 3 4 5")]
MAX_TOKENS = 10
METHODS: dict[str, dict[str, Any]] = {
    "lora": {},
    "full": {"method": "full"},
    "tokens": {"trainable_tokens": ["<|user|>", "<|assistant|>", "a"]},
    "nf4": {"quantization": "nf4"},
}
UNLIKE_LLAMA = ("mistral", "gpt-2", "gpt-oss", "gemma-4-e2b", "qwen3.5")
"""These have sliding windows, learned positions, experts, shared keys and values, and recurrent layers."""
OTHER_FAMILIES = sorted(ALL_CONFIGS.keys() - {"llama-3.2", *UNLIKE_LLAMA})
CASES = [
    *(("llama-3.2", method) for method in METHODS),
    *((family, "lora") for family in UNLIKE_LLAMA),
    *(pytest.param(family, "lora", marks=pytest.mark.soak) for family in OTHER_FAMILIES),
]


def load_plainly(base: Path, result: Path, family: str, method: str) -> Any:
    if method == "full":
        return AutoModelForCausalLM.from_pretrained(result, dtype=torch.float32)
    if method == "nf4":
        quantization = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        model: Any = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32, quantization_config=quantization)
        # On some CPUs, bitsandbytes would multiply in bf16.
        return PeftModel.from_pretrained(model.dequantize(), result)
    auto_class: Any = AutoModelForImageTextToText if family in IMAGE_ENCODERS else AutoModelForCausalLM
    return PeftModel.from_pretrained(auto_class.from_pretrained(base, dtype=torch.float32), result)


def answer_plainly(model: Any, result: Path, prompts: list[str]) -> tuple[list[list[int]], torch.Tensor]:
    """Return the greedy tokens of a batch that is padded on the left, and their logits: shape [B, T, V]."""
    tokenizer: Any = AutoTokenizer.from_pretrained(result, padding_side="left")
    tokenizer.pad_token = tokenizer.eos_token
    chats = [[{"role": "user", "content": prompt}] for prompt in prompts]
    inputs = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
    stop_tokens = GenerationConfig.from_pretrained(result).eos_token_id
    options = {"max_new_tokens": MAX_TOKENS, "do_sample": False, "eos_token_id": stop_tokens}
    output = model.generate(**inputs, **options, output_logits=True, return_dict_in_generate=True)
    return output.sequences[:, inputs["input_ids"].shape[1] :].tolist(), torch.stack(output.logits, dim=1)


@pytest.mark.parametrize(("family", "method"), CASES)
def test_the_answers_are_those_of_transformers(
    family: str, method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    changes = {"hidden_size": 64, "intermediate_size": 64} if method == "nf4" else {}  # NF4 has blocks of 64 weights.
    base = write_model(tmp_path / "base", family, changes=changes)
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(base)
    result = tune(base, ROWS, out=tmp_path / "out", steps=2, learning_rate=0.01, validation=0, **METHODS[method]).folder
    plain = load_plainly(base, result, family, method)
    plain.config.output_router_logits = False  # With this setting, transformers fails on a padded batch.
    prompts = [row["prompt"] for row in ROWS]

    (plain_tokens,), _ = answer_plainly(plain, result, prompts[:1])
    assert list(generate(result, prompts[0], max_tokens=MAX_TOKENS).tokens) == plain_tokens

    completions: list[Completion] = []
    step_logits: list[torch.Tensor] = []
    generate_all = TextGenerator.generate

    def record(*arguments: Any, **options: Any) -> list[Completion]:
        completions.extend(generate_all(*arguments, **options))
        return completions

    def record_logits(_tokens: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
        step_logits.append(logits)
        return logits

    monkeypatch.setattr(TextGenerator, "generate", record)
    monkeypatch.setattr(inference, "_require_finite", record_logits)
    evaluate(result, ROWS, metrics=["exact"], max_tokens=MAX_TOKENS)

    # A tiny model often repeats one token whatever it reads, so the logits are compared too.
    logits = torch.stack(step_logits, dim=1)
    plain_rows, plain_logits = answer_plainly(plain, result, prompts)
    assert logits.shape == plain_logits.shape
    for row, (completion, plain_tokens) in enumerate(zip(completions, plain_rows, strict=True)):
        length = len(completion.tokens)  # Padding follows a stop token.
        assert list(completion.tokens) == plain_tokens[:length]
        torch.testing.assert_close(logits[row, :length], plain_logits[row, :length], rtol=0, atol=1e-4)
