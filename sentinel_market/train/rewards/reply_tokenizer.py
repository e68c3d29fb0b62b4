"""The child process of `replies.ReplyEncoder`, which runs an untrusted tokenizer within limits.

It reads pickles: first its settings, and then requests. A request has texts, and a new time limit or None. Each answer
is a line of JSON with the token ids or the reason of a failure. The module imports little, so that it starts quickly.
"""

from __future__ import annotations

import json
import pickle
import re
import resource
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from tokenizers import Tokenizer
from tokenizers.pre_tokenizers import Metaspace

_MEMORY_BYTES: Final = 2 << 30
_LOAD_SECONDS: Final = 15
"""This is less than the time that a step plans for its environment, so it fits the margin of the step's time limit."""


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

    def encode(self, pairs: list[tuple[str, str]]) -> Iterator[int]:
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


def _serve() -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(ValueError):  # macOS refuses this limit, and so does a machine that has a lower one.
        resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES, _MEMORY_BYTES))
    tokenizer_json, vocab_size, max_tokens = pickle.load(sys.stdin.buffer)
    # This is read first, so that a bad file cannot break the parent's write.
    texts, seconds = pickle.load(sys.stdin.buffer)
    # The timer counts CPU time, so a busy machine fails no job. Its signal ends the process even inside a regex.
    signal.setitimer(signal.ITIMER_PROF, _LOAD_SECONDS)
    tokenizer = ReplyTokenizer(tokenizer_json)
    while True:
        if seconds:
            signal.setitimer(signal.ITIMER_PROF, seconds)
        rows = [list(islice(tokenizer.encode(pairs), max_tokens)) for pairs in texts]
        if any(token >= vocab_size for row in rows for token in row):
            raise ValueError("it makes a token that the model lacks")
        print(json.dumps(rows), flush=True)  # noqa: T201 (the parent reads it)
        texts, seconds = pickle.load(sys.stdin.buffer)


if __name__ == "__main__":
    try:
        _serve()
    except BaseException as error:  # noqa: BLE001 (a panic of the tokenizers library is no Exception)
        print(json.dumps(str(error)))  # noqa: T201 (the parent reads it)
