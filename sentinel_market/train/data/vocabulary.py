"""The byte table of a vocabulary, with which GRPO decodes completions for grading.

The table is stored with the run's data, so that another machine grades completions without an untrusted tokenizer.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from sentinel_market.train.config.rewards import MAX_TOKEN_BYTES, MEAN_TOKEN_BYTES
from sentinel_market.train.config.spec import SamplingSection
from sentinel_market.train.data.texts import SPECIAL, WORD_START, Texts
from sentinel_market.train.rewards.answers import MARKERS, PROMPT_END_TOKENS, split_reasoning
from sentinel_market.train.rewards.formats import parse_turn
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.utils.errors import ConfigError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_BYTE_TOKEN: Final = re.compile(r"<0x([0-9A-F]{2})>")
_PROBE: Final = 'It is 1,024.5 - "yes"!\n\n  {café: 東京}'


def make_vocabulary(tokenizer: PreTrainedTokenizerBase, vocab_size: int) -> Texts:
    """Return the bytes of each of a model's token ids.

    Unused and special tokens are empty, except for the markers of reasoning and calls, which get the prefix `SPECIAL`.

    Raises:
        ConfigError: The tokenizer is neither byte-level BPE nor of SentencePiece's kind.
    """
    added = tokenizer.added_tokens_decoder
    special = {index: token.content for index, token in added.items() if token.special}
    vocabulary = tokenizer.get_vocab()
    probe = tokenizer.encode(_PROBE, add_special_tokens=False)
    expected = str(tokenizer.decode(probe, skip_special_tokens=True, clean_up_tokenization_spaces=False))
    # Try both encodings, and keep the table that decodes a probe text as the tokenizer does.
    for convert in (_from_byte_level, _from_sentencepiece):
        table = dict(zip(vocabulary.values(), convert(vocabulary), strict=True))
        table |= {index: b"" if token.special else token.content.encode() for index, token in added.items()}
        table |= {index: SPECIAL + text.encode() for index, text in special.items() if text in MARKERS}
        decoded = b"".join(table[index] for index in probe).decode(errors="replace")
        if decoded == f" {expected}":  # The tokenizer drops the space before the first word.
            table |= {index: WORD_START + text[1:] for index, text in table.items() if text.startswith(b" ")}
        if decoded.strip() == expected.strip():
            return Texts.from_list([table.get(index, b"")[:MAX_TOKEN_BYTES] for index in range(vocab_size)])
    raise ConfigError(
        f"the tokens of {tokenizer.name_or_path} cannot be decoded one by one, which rewards need; "
        "choose a model with a byte-level or a SentencePiece tokenizer"
    )


def read_completion(
    decode: Callable[..., str], prompt: Sequence[int], tokens: Sequence[int], sampling: SamplingSection
) -> Completion:
    """Decode the token ids of a completion. Its text is bounded, so that long tokens cannot make grading slow.

    Args:
        decode: A vocabulary's `Texts.decode`, or `Encoder.decode_answer`.
    """
    finished = bool(tokens) and tokens[-1] in sampling.stop_tokens
    ids = tokens[:-1] if finished else tokens
    max_length = MEAN_TOKEN_BYTES * sampling.max_tokens
    with_markers = decode(ids, keep_special=True)[:max_length]
    prompt_end = decode(prompt[-PROMPT_END_TOKENS:], keep_special=True)
    reasoning, answer = split_reasoning(with_markers, prompt_end)
    text = decode(ids)[:max_length]
    # Without tools, the content keeps its thoughts as in TRL, because many rewards look for their tags.
    message = {"role": "assistant", "content": text}
    if sampling.tool_format:
        message = parse_turn(with_markers, sampling.tool_format, prompt_end)
    elif reasoning:
        message["reasoning_content"] = reasoning
    return Completion(
        text=text, answer=answer, reasoning=reasoning, finished=finished, tokens=tuple(tokens), messages=(message,)
    )


def _from_byte_level(tokens: Iterable[str]) -> Sequence[bytes]:
    """Invert GPT-2's byte-level alphabet, which maps unprintable bytes to the characters from 256 on."""
    printable = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    others = [byte for byte in range(256) if byte not in printable]
    to_latin1 = dict(enumerate(others, start=256))
    return [token.translate(to_latin1).encode("latin-1", errors="replace") for token in tokens]


def _from_sentencepiece(tokens: Iterable[str]) -> Sequence[bytes]:
    """Decode SentencePiece tokens, which write a raw byte as `<0xAB>` and a space as U+2581."""
    pieces = []
    for token in tokens:
        byte = _BYTE_TOKEN.fullmatch(token)
        pieces.append(bytes.fromhex(byte[1]) if byte else token.replace("\u2581", " ").encode())
    return pieces
