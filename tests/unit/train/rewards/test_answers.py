"""The final answer is the text after the reasoning."""

from __future__ import annotations

import pytest

from sentinel_market.train.rewards.answers import split_reasoning

ANALYSIS = "<|channel|>analysis<|message|>"
FINAL = "<|channel|>final<|message|>"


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
