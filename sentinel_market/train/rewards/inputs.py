"""The completion that a reward scores. Its other input is a `RewardRow` of the corpus."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

Message = dict[str, Any]
"""A message of a chat, as TRL has it: `role` and `content`, and maybe `tool_calls`, reasoning, or a tool's `name`."""


@dataclass(frozen=True, kw_only=True)
class Completion:
    """A model's completion of a prompt.

    Attributes:
        text: The whole text without special tokens, which a Python function gets.
        answer: The final answer, which built-in rewards get. It is empty if the reasoning is unfinished.
        reasoning: The thoughts before the final answer, without their markers.
        finished: Whether the model has ended the completion itself, before the limit on its tokens.
        transcript: A whole episode, or a continued text with its prompt, for display. It is empty during training.
        tokens: The token ids, with the stop token if there is one.
        messages: The chat after the prompt: the model's turns, and the replies of its tools.
    """

    text: str
    answer: str
    reasoning: str = ""
    finished: bool = True
    tokens: tuple[int, ...] = ()
    transcript: str = ""
    messages: tuple[Message, ...] = ()
