"""Turns what an environment says into the tokens that an episode appends, in the wording of the chat template.

A job's `tokenizer.json` is untrusted, so only a child process reads it. That process runs `reply_tokenizer`.
"""

from __future__ import annotations

import json
import pickle
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from sentinel_market.train.config.rewards import MEAN_TOKEN_BYTES
from sentinel_market.train.config.tool_format import TOOL_NAME, ToolFormat
from sentinel_market.train.rewards.inputs import Message
from sentinel_market.utils.errors import JobUnavailableError, RewardError
from sentinel_market.utils.settings import environment_without_settings
from sentinel_market.utils.text import shorten

_LIMIT_SIGNALS: Final = (signal.SIGPROF, signal.SIGABRT, signal.SIGSEGV)
"""These end a child that exceeds its time, its memory or its stack. Any other end is the machine's fault."""
_BASE_SECONDS: Final = 2
_SECONDS_PER_TOKEN: Final = 2e-4
"""This is about twice what a real tokenizer needs for `MEAN_TOKEN_BYTES` characters of its slowest text."""


def tokenizer_seconds(num_tokens: int) -> float:
    """Return the CPU time that all openings and replies of a batch can take, if it has room for this many tokens."""
    return _BASE_SECONDS + _SECONDS_PER_TOKEN * num_tokens


def render_opening(reset_text: str, tool_format: ToolFormat) -> list[tuple[str, str]]:
    """Return the rest of an open prompt, as pairs of the template's text and the untrusted text after it."""
    return [("", reset_text.rstrip() if tool_format.trims_user else reset_text), (tool_format.after_user, "")]


def render_replies(replies: Sequence[Message], tool_format: ToolFormat) -> list[tuple[str, str]]:
    """Return all text between two turns of the model, in the pairs of `render_opening`."""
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

    Its process starts with the first call, and ends with `close`, with this object, or with the program.
    Both methods raise RewardError if the tokenizer fails, and JobUnavailableError if this machine does.

    Args:
        vocab_size: The model's. A higher token id is a failure.
        max_tokens: The limit of an episode. A result is cut to this length, at which it leaves no room for a turn.
    """

    def __init__(self, tokenizer_json: bytes, tool_format: ToolFormat, vocab_size: int, *, max_tokens: int) -> None:
        self._settings = (tokenizer_json, vocab_size, max_tokens)
        self._max_tokens = max_tokens
        self._format = tool_format
        self._lock = threading.Lock()
        self._process: Any = None

    def encode_openings(self, reset_texts: Sequence[str]) -> list[list[int]]:
        """Return for each episode the text of `reset`, the end of the user's turn, and the generation prompt.

        This starts the time limit of a batch. Its replies share that limit, so that a job's price can include it.
        """
        seconds = tokenizer_seconds(len(reset_texts) * self._max_tokens)
        return self._encode([render_opening(text, self._format) for text in reset_texts], seconds)

    def encode_replies(self, replies: Sequence[Sequence[Message]]) -> list[list[int]]:
        """Return for each episode the tokens between the stop token of its turn and its next turn."""
        return self._encode([render_replies(messages, self._format) for messages in replies])

    def close(self) -> None:
        """End the process. A later call starts another."""
        if self._process:
            _kill(self._process)
            self._process = None

    def _encode(self, texts: list[list[tuple[str, str]]], seconds: float | None = None) -> list[list[int]]:
        texts = [list(self._cut(pairs)) for pairs in texts]
        with self._lock:
            try:
                return self._ask((texts, seconds))
            except OSError as error:
                self.close()
                raise JobUnavailableError(f"this machine cannot run the tokenizer: {error}") from error
            except BaseException:
                self.close()  # Otherwise the next call could read the answer to this one.
                raise

    def _cut(self, pairs: list[tuple[str, str]]) -> Iterator[tuple[str, str]]:
        """Cut off the text that cannot fit an episode, so that huge replies exceed no limit of the tokenizer."""
        room = MEAN_TOKEN_BYTES * self._max_tokens
        for header, text in pairs:
            yield header, text[:room]
            room = max(0, room - len(text))

    def _ask(self, request: object) -> list[list[int]]:
        """Send a request to the process, and return its answer. OSError means that the machine has failed."""
        if not self._process:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "sentinel_market.train.rewards.reply_tokenizer"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env=environment_without_settings(),
                start_new_session=True,  # After Ctrl-C, the program may still finish its step.
            )
            weakref.finalize(self, _kill, self._process)
            pickle.dump(self._settings, self._process.stdin)
        pickle.dump(request, self._process.stdin)
        self._process.stdin.flush()
        try:
            # This needs no timeout, because the child limits its own CPU time.
            answer: list[list[int]] | str = json.loads(self._process.stdout.readline())
        except ValueError:
            if -self._process.wait() not in _LIMIT_SIGNALS:
                raise OSError("its process has ended") from None
            answer = "it needs too much time or memory"
        if isinstance(answer, str):
            raise RewardError(
                f"tokenizer.json cannot encode a reply ({shorten(answer)}); use the model's original file"
            )
        return answer


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(OSError), process:  # Leaving the block closes its pipes, and waits for it.
        process.kill()


get_reply_encoder = lru_cache(maxsize=4)(ReplyEncoder)
"""Returns a shared `ReplyEncoder`, so that a job's tokenizer is not loaded again in each step."""
