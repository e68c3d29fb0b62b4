"""Turns what an environment says into the tokens that an episode appends, in the wording of the chat template."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import islice
from typing import Any, Final

from tokenizers import Tokenizer
from tokenizers.pre_tokenizers import Metaspace

from sentinel_market.engine.config.tool_format import TOOL_NAME, ToolFormat
from sentinel_market.train.rewards.inputs import Message
from sentinel_market.utils.errors import RewardError
from sentinel_market.utils.library_errors import catch_tokenizer_errors
from sentinel_market.utils.text import shorten

_MEAN_TOKEN_CHARACTERS: Final = 32
"""An upper estimate of the mean characters per token, by which a text is cut before it is tokenized."""


def render_opening(reset_text: str, tool_format: ToolFormat) -> list[tuple[str, str]]:
    """Return the rest of an open prompt, as pairs of the template's text and the untrusted text after it."""
    return [("", reset_text.rstrip() if tool_format.trims_user else reset_text), (tool_format.after_user, "")]


def render_replies(replies: Sequence[Message], tool_format: ToolFormat) -> list[tuple[str, str]]:
    """Return all text between two turns of the model, in the pairs of `render_opening`."""
    if replies[0].get("role") == "user":
        text = replies[0]["content"]
        return [
            (tool_format.before_user, text.strip() if tool_format.trims_user else text),
            (tool_format.after_user, ""),
        ]
    pairs = []
    header = tool_format.before_replies
    for reply in replies:
        if TOOL_NAME in header:
            before_name, _, header = header.partition(TOOL_NAME)
            pairs.append((before_name, reply["name"]))  # The model has chosen the name, so it is untrusted too.
        text = str(reply["content"])  # As in TRL, a list stays a list for the rewards.
        if tool_format.trims_replies:
            text = text.strip()
        if tool_format.quotes_replies:
            text = json.dumps(text, ensure_ascii=False)
        pairs.append((header, text))
        header = tool_format.between_replies
    return [*pairs, (tool_format.after_replies, "")]


class ReplyEncoder:
    """Encodes the texts of an environment, which never make an added token. Any thread may use it.

    Args:
        vocab_size: The size of the model's vocabulary. A token id outside of it is an error.
        max_tokens: The token limit of an episode. A text is cut to this length, which is already too long to fit.
    """

    def __init__(self, tokenizer_json: bytes, vocab_size: int, *, max_tokens: int) -> None:
        self._tokenizer_json = tokenizer_json
        self._vocab_size = vocab_size
        self._max_tokens = max_tokens

    def encode(self, pairs: list[tuple[str, str]]) -> list[int]:
        """Return the token ids of a result of `render_opening` or `render_replies`. Raises RewardError."""
        try:
            with catch_tokenizer_errors():
                tokenizer = _load_tokenizer(self._tokenizer_json)
                tokens = list(islice(tokenizer.encode(self._cut(pairs)), self._max_tokens))
                if max(tokens, default=0) >= self._vocab_size:
                    raise ValueError("it makes a token that the model lacks")
        except Exception as error:  # noqa: BLE001 - A damaged tokenizer can also cause errors outside of its library.
            reason = shorten(str(error.__cause__ or error))
            raise RewardError(
                f"tokenizer.json cannot encode a reply ({reason}); use the model's original file"
            ) from None
        return tokens

    def _cut(self, pairs: list[tuple[str, str]]) -> Iterator[tuple[str, str]]:
        """Cut off the text that cannot fit an episode, so that huge replies take little time."""
        room = _MEAN_TOKEN_CHARACTERS * self._max_tokens
        for header, text in pairs:
            yield header, text[:room]
            room = max(0, room - len(text))


class ReplyTokenizer:
    """A tokenizer that makes added tokens, such as `<|im_end|>` and `<think>`, only from the template's text."""

    def __init__(self, tokenizer_json: bytes) -> None:
        original: Any = Tokenizer.from_buffer(tokenizer_json)
        if getattr(original.model, "dropout", None):
            raise ValueError("it has dropout, so its tokens are random")
        self._added = {index: token.content for index, token in original.get_added_tokens_decoder().items()}
        longest_first = sorted(self._added.values(), key=len, reverse=True)
        self._added_pattern = re.compile(f"({'|'.join(map(re.escape, longest_first))})")
        self._token_to_id = original.token_to_id
        # This copy has no added tokens, no padding, no truncation and no post-processor.
        self._plain: Any = Tokenizer(original.model)
        self._plain.normalizer = original.normalizer
        self._plain.pre_tokenizer = original.pre_tokenizer
        # SentencePiece puts a space before the first word of a chat, but these texts continue one.
        if isinstance(self._plain.pre_tokenizer, Metaspace) and self._plain.pre_tokenizer.prepend_scheme == "first":
            self._plain.pre_tokenizer.prepend_scheme = "never"

    def encode(self, pairs: Iterable[tuple[str, str]]) -> Iterator[int]:
        """Yield the token ids of pairs of the template's text and an untrusted text."""
        # All text between two added tokens is encoded together, as it would be in the whole chat.
        pending = ""
        for template_text, untrusted_text in pairs:
            for index, part in enumerate(self._added_pattern.split(template_text)):
                if index % 2 == 0:  # `split` puts its matches at the odd places.
                    pending += part
                    continue
                yield from self._encode_plain(pending)
                yield self._token_to_id(part)
                pending = ""
            pending += untrusted_text
        yield from self._encode_plain(pending)

    def _encode_plain(self, text: str) -> Iterator[int]:
        without_surrogates = text.encode(errors="replace").decode()
        for token in self._plain.encode(without_surrogates).ids:
            if token not in self._added:
                yield token
                continue
            # SentencePiece has its added tokens in the ordinary vocabulary too. Spell such a token byte by byte.
            for byte in self._added[token].replace("\u2581", " ").encode():
                spelled = self._token_to_id(f"<0x{byte:02X}>") or self._token_to_id(chr(byte))
                if spelled is None or spelled in self._added:
                    raise ValueError("it has only an added token for some text")
                yield spelled


_load_tokenizer = lru_cache(maxsize=4)(ReplyTokenizer)
