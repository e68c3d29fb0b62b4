"""From texts and chats to tokens, and which of them have a loss."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from sentinel_market.data.examples import Chat, RowError, message
from sentinel_market.data.files import brief
from sentinel_market.errors import ConfigError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_PLAIN_TEMPLATE = (
    "{{ bos_token or '' }}{% for message in messages %}{{ message.role | capitalize }}: {{ message.content }}"
    "{{ eos_token if message.role == 'assistant' else '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
# Some templates write today's date. The same data must give the same tokens tomorrow.
_FIXED_DATE = "{% macro strftime_now(format) %}01 Jan 2025{% endmacro +%}"
# A tokenizer needs over 100 bytes of memory a character. So it gets a long text in parts, cut after a word.
_PART = re.compile(r".{1,50000}\Z|.{1,50000}(?<=\S)(?= )|.{50000}", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Document:
    """Token ids [n + 1], and for each whether the model learns to write it. Its length n is the positions it fills."""

    ids: NDArray[np.int32]
    learned: NDArray[np.bool_]
    chat: bool = False
    system: str = ""
    question: str = ""
    """The message before the first answer."""

    def __len__(self) -> int:
        return len(self.ids) - 1

    def piece(self, start: int, length: int) -> Document:
        """At most ``length`` positions, from ``start`` on."""
        span = slice(start, start + length + 1)
        return Document(self.ids[span], self.learned[span], self.chat, self.system, self.question)


def chat_template(tokenizer: PreTrainedTokenizerBase) -> str:
    """The template that chats are trained with: the model's own, or else lines of ``User:`` and ``Assistant:``."""
    return tokenizer.get_chat_template() if tokenizer.chat_template else _PLAIN_TEMPLATE


def prompt_tokens(tokenizer: PreTrainedTokenizerBase, text: str, chat: bool, system: str = "") -> list[int]:
    """A prompt as training formats it; ``chat`` and ``system`` are those of ``Prepared``.

    ConfigError if the model's chat template refuses it.
    """
    encoder = Encoder(tokenizer)
    if not chat:
        return encoder.start + encoder.ids(text)
    turns = [message("system", system)] if system else []
    try:
        return encoder.ids(encoder.render([*turns, message("user", text)], ask=True))
    except RowError as error:
        raise ConfigError(f"{error}; change the prompt or the system message") from None


class Encoder:
    """Makes documents with one tokenizer. ConfigError if that cannot mark where an answer begins and ends."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        if not tokenizer.is_fast or tokenizer.eos_token_id is None:
            raise ConfigError(
                f"the model {tokenizer.name_or_path} needs a tokenizer.json with an end-of-text token; choose another"
            )
        self._tokenizer = tokenizer
        self._template = _FIXED_DATE + chat_template(tokenizer)
        self._turn_ends = tuple(token.content for token in tokenizer.added_tokens_decoder.values() if token.special)
        self.start = [token for token in tokenizer.encode("a")[:1] if token == tokenizer.bos_token_id]
        self.end: int = tokenizer.eos_token_id

    def ids(self, text: str) -> list[int]:
        """The tokens of this text alone."""
        return list(self._tokenizer.encode(text, add_special_tokens=False, verbose=False))

    def render(self, chat: Chat, *, ask: bool) -> str:
        """The chat as one text; with ``ask``, up to where the next answer begins. RowError if the template refuses."""
        try:
            text = self._tokenizer.apply_chat_template(
                chat, chat_template=self._template, add_generation_prompt=ask, tokenize=False
            )
        except Exception as error:  # noqa: BLE001 (a template is a program, and can raise anything)
            raise RowError(f"the model's chat template refuses the chat ({brief(error)})") from None
        return str(text)

    def documents(self, example: str | Chat) -> list[Document]:
        """One document as a rule. RowError if the template refuses the chat.

        Some templates rewrite earlier answers (Qwen3 removes their reasoning). Then each answer is a document of its
        own, so that it is learned after exactly the text that the model will see in use.
        """
        if isinstance(example, str):
            parts = [np.array(self.ids(part[0]), np.int32) for part in _PART.finditer(example)]
            ids = np.concatenate([np.array(self.start, np.int32), *parts, np.array([self.end], np.int32)])
            return [Document(ids, np.ones(len(ids), np.bool_))]
        documents, text = [], ""
        answers: dict[int, range] = {}
        for turn in range(1, len(example)):
            if example[turn]["role"] != "assistant":
                continue
            asked = self.render(example[:turn], ask=True)
            answered = self.render(example[: turn + 1], ask=False).rstrip()
            if not answered.endswith(self._turn_ends):
                answered += self._tokenizer.eos_token
            if not answered.startswith(text):
                documents.append(self._chat_document(example, text, answers))
                answers = {}
            text = answered
            prompt = os.path.commonprefix([asked, answered])  # noqa: RUF071 (texts, not paths)
            answers[turn] = range(len(prompt), len(answered))
        return [*documents, self._chat_document(example, text, answers)]

    def _chat_document(self, chat: Chat, text: str, answers: dict[int, range]) -> Document:
        """``answers``: for each turn to learn, its characters in ``text``."""
        encoded = self._tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        ends = np.array([end for _, end in encoded["offset_mapping"]])
        learned = np.zeros(len(ends), np.bool_)
        for answer in answers.values():
            learned |= (ends > answer.start) & (ends <= answer.stop)
        system = chat[0]["content"] if chat[0]["role"] == "system" else ""
        question = chat[min(answers) - 1]["content"]
        return Document(np.array(encoded["input_ids"], np.int32), learned, True, system, question)
