"""Messages become the tokens of a prompt for generation."""

from typing import Any

import pytest

from sentinel_market.train.data.errors import DropRowError
from sentinel_market.train.data.parsing.examples import read_prompt
from sentinel_market.train.data.tokenization.encoder import Encoder
from tests.unit.train.data.support import assistant, user
from tests.unit.train.data.templates import get_tokenizer


@pytest.mark.parametrize(
    ("prefill", "continued"),
    [("Let me see.\n<think>", "Let me see.\n<think>"), ("It is ", "<think>\n\n</think>\n\nIt is ")],
)
def test_a_prefill_is_continued(prefill: str, continued: str) -> None:
    encoder = Encoder(get_tokenizer("qwen3"))
    tokens = encoder.encode_prompt(read_prompt([user("q"), assistant(prefill)]))
    assert encoder.decode(tokens) == f"<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\n{continued}"


@pytest.mark.parametrize(
    ("messages", "reason"),
    [(["q"], "no list of messages"), ([assistant("a")], "no prompt"), ([user("q"), assistant("a"), user("")], "last")],
)
def test_messages_that_are_no_prompt_are_refused(messages: list[Any], reason: str) -> None:
    with pytest.raises(DropRowError, match=reason):
        read_prompt(messages)
