"""The final answer is the text after the reasoning."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from sentinel_market import tune
from sentinel_market.cli.main import cli
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.reasoning import split_reasoning
from sentinel_market.train.planning.tiny_model import tiny_model

ANALYSIS = "<|channel|>analysis<|message|>"
FINAL = "<|channel|>final<|message|>"
THINK = (
    "{% for m in messages %}<|{{ m.role }}|>{% if m.role == 'assistant' %}<think>{{ m.reasoning_content }}</think>"
    "{% endif %}{{ m.content }}<|end|>{% endfor %}{% if add_generation_prompt %}<|assistant|><think>{% endif %}"
)


@pytest.mark.parametrize(
    ("prompt", "completion", "reasoning", "answer"),
    [
        ("", " red\n", "", " red\n"),
        ("", "<think>\nblue?\n</think>\n\nred", "blue?", "red"),
        ("", "<think>red", "red", ""),
        ("", "<think>a</think>red<think>b", "aredb", ""),
        ("assistant\n<think>\n", "blue?</think>red", "blue?", "red"),
        ("assistant\n<think>\n", "red", "red", ""),
        ("assistant\n<think>\n\n</think>\n\n", "red", "", "red"),
        ("Begin with <think>.\nassistant\n", "red", "", "red"),
        ("", "[THINK]blue?[/THINK]red", "blue?", "red"),
        ("", "<|channel>thought\nblue?\n<channel|>red", "thought\nblue?", "red"),
        ("assistant", f"{ANALYSIS}blue?<|end|>assistant{FINAL}red", "blue?", "red"),
        ("assistant", "<|channel|>final json<|message|>red<|end|>assistant", "", "red"),
        ("assistant", f"{ANALYSIS}red", "red", ""),
        ("assistant", f"{ANALYSIS}red<|end|>assistant<|channel|>final", "red", ""),
        ("assistant", "<|channel|>commentary to=functions.paint<|message|>red", "red", ""),
        (f"assistant{ANALYSIS}", "red", "red", ""),
        (f"assistant{FINAL}", "red", "", "red"),
    ],
)
def test_the_answer_follows_the_reasoning(prompt: str, completion: str, reasoning: str, answer: str) -> None:
    assert split_reasoning(completion, prompt) == (reasoning, answer)


@pytest.mark.parametrize("kind", ["ordinary", "added", "special"])
@pytest.mark.parametrize(
    ("prompt", "completion", "answer"),
    [
        ("<|assistant|>", "<think>blue?</think>red<|user|>", "red"),
        ("<|assistant|><think>\n", "blue?</think>red<|user|>", "red"),
        ("<|assistant|><think>\n", "red", ""),
        ("<|assistant|>", f"{ANALYSIS}blue?<|end|><|assistant|>{FINAL}red<|user|>", "red"),
        ("<|assistant|>", f"{ANALYSIS}red", ""),
    ],
)
def test_the_markers_are_found_among_the_tokens(kind: str, prompt: str, completion: str, answer: str) -> None:
    tokenizer = byte_tokenizer()
    if kind != "ordinary":
        tokenizer.add_tokens(["<think>", "</think>", "<|channel|>", "<|message|>"], special_tokens=kind == "special")
    prompt_ids, ids = (tokenizer.encode(text) for text in (prompt, completion))

    assert Encoder(tokenizer).read_response(prompt_ids, ids).answer == answer


@pytest.mark.slow
def test_the_metric_and_generate_see_the_final_answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    template = tmp_path / "think.jinja"
    template.write_text(THINK)
    rows = [{"prompt": str(number), "reasoning": "b?", "completion": "r"} for number in range(100)]
    options = {"chat_template": str(template), "metrics": ["exact"], "metric_examples": 2}
    (metric,) = tune(tiny_model(), rows, out=tmp_path / "out", steps=30, **options).record.metrics

    sample = json.loads((tmp_path / "out" / "samples.jsonl").read_text().splitlines()[0])
    assert metric.after == 1
    assert sample["expected"] == "r"
    assert sample["after"] == "r"
    assert sample["reasoning"][1] == "b?"
    result = CliRunner().invoke(cli, ["generate", str(tmp_path / "out"), "7"])
    assert result.stdout == "r\n"
    assert "b?" in result.stderr
