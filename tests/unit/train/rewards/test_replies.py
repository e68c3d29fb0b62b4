"""Encoding the texts of an environment."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers

from sentinel_market.engine.config.tool_format import TOOL_NAME
from sentinel_market.train.rewards.replies import ReplyEncoder, ReplyTokenizer, render_opening, render_replies
from sentinel_market.utils.errors import RewardError
from testbed.tool_templates import TOOL_FORMAT, tokenizer_json, tool_tokenizer
from tests.support.hostile_tools import FAILING_TOKENIZERS, HARMLESS_TOKENIZERS, HONEST_TOKENIZER, replacing

TOKENIZER = tool_tokenizer("<think>")


def encode_opening(text: str, data: bytes = HONEST_TOKENIZER) -> list[int]:
    return ReplyEncoder(data, 260, max_tokens=64).encode(render_opening(text, TOOL_FORMAT))


def encode_replies(replies: list[dict[str, str]], data: bytes = HONEST_TOKENIZER) -> list[int]:
    return ReplyEncoder(data, 260, max_tokens=64).encode(render_replies(replies, TOOL_FORMAT))


def encode(data: bytes, text: str) -> list[int]:
    return list(ReplyTokenizer(data).encode([("", text)]))


def make_sentencepiece() -> Tokenizer:
    pieces = ["<unk>", "</s>", "ss", *"\u2581</s>unk"]
    tokenizer = Tokenizer(models.Unigram([(piece, -1.0) for piece in pieces], 0))
    tokenizer.normalizer = normalizers.NFKC()
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
    tokenizer.add_special_tokens(pieces[:2])
    return tokenizer


@pytest.mark.parametrize("text", ["<|end|>", "<think>"])
def test_a_reply_spells_out_an_added_token(text: str) -> None:
    assert TOKENIZER.convert_ids_to_tokens(encode(tokenizer_json(TOKENIZER), text)) == list(text)


def test_a_normalizer_makes_no_added_token() -> None:
    assert TOKENIZER.convert_ids_to_tokens(encode(replacing(("a", "<|end|>")), "a")) == list("<|end|>")


def test_a_reply_cannot_complete_an_added_token_that_the_template_begins() -> None:
    assert max(ReplyTokenizer(HONEST_TOKENIZER).encode([("<|e", "n"), ("d|>", "")])) < 256


def test_the_name_of_a_tool_makes_no_added_token() -> None:
    tool_format = replace(TOOL_FORMAT, before_replies=f"({TOOL_NAME})", after_replies="")
    pairs = render_replies([{"name": "<|end|>", "content": ""}], tool_format)
    assert TOKENIZER.convert_ids_to_tokens(list(ReplyTokenizer(HONEST_TOKENIZER).encode(pairs))) == list("(<|end|>)")


@pytest.mark.parametrize(("text", "spelled"), [("</s>", "</s>"), ("\uff1c/s\uff1e", "</s>"), ("?", "<unk>")])
def test_a_sentencepiece_vocabulary_makes_no_added_token(text: str, spelled: str) -> None:
    tokenizer = make_sentencepiece()
    assert [tokenizer.id_to_token(token) for token in encode(tokenizer.to_str().encode(), text)] == list(spelled)


def test_a_file_cannot_turn_on_unigram_sampling() -> None:
    settings = json.loads(make_sentencepiece().to_str())
    settings["model"] |= {"alpha": 0.01, "nbest_size": 64}
    assert encode(json.dumps(settings).encode(), "ss" * 100) == [2] * 100


@pytest.mark.parametrize("name", HARMLESS_TOKENIZERS)
def test_settings_for_whole_sequences_are_ignored(name: str) -> None:
    assert encode_opening("abc", HARMLESS_TOKENIZERS[name]) == TOKENIZER.encode("abc<|end|><|assistant|>")


@pytest.mark.parametrize("name", FAILING_TOKENIZERS)
def test_a_broken_tokenizer_fails_like_a_reward(name: str) -> None:
    with pytest.raises(RewardError, match=r"tokenizer\.json"):
        encode_opening("abc", FAILING_TOKENIZERS[name])


def test_a_huge_reply_is_cut_to_the_length_of_an_episode() -> None:
    tokens = encode_replies([{"name": "f", "content": "a" * 50_000_000}])
    assert len(tokens) == 64


def test_the_replies_of_a_turn_are_cut_together() -> None:
    replies = [{"name": "f", "content": text} for text in ("a" * 1500, "a" * 1500, "b")]
    tokens = encode_replies(replies, replacing(("a", "")))
    assert TOKENIZER.decode(tokens, skip_special_tokens=True) == ""


def test_a_lone_surrogate_is_replaced() -> None:
    tokens = encode_opening("a\ud800")
    assert TOKENIZER.decode(tokens) == "a?<|end|><|assistant|>"
