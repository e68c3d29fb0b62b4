"""Shows an episode to people. It needs only the tokens, so it also works for the steps of a worker."""

from __future__ import annotations

import re

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.config.tool_format import TOOL_NAME
from sentinel_market.engine.corpus.vocabulary import Vocabulary
from sentinel_market.engine.values.completions import Episode
from sentinel_market.train.rewards.decoding import read_completion


def make_transcript(vocabulary: Vocabulary, prompt: list[int], episode: Episode, sampling: SamplingSection) -> str:
    """Return an episode with its calls as `name(argument=value)`, and the environment's texts after `->`.

    Thoughts are left out, unless the run has no tools. The caller must escape control characters.
    """
    tool_format = sampling.tool_format
    if tool_format is None:
        return read_completion(vocabulary.decode, prompt, episode[-1], sampling).text
    lines = []
    # The template's text around the next given part. It depends on whether the previous turn has called a tool.
    prefix, suffix = "", tool_format.after_user
    for given, turn in zip(episode[::2], episode[1::2], strict=True):
        text = vocabulary.decode(given).removeprefix(_as_decoded(prefix)).removesuffix(_as_decoded(suffix))
        separator = _as_decoded(tool_format.between_replies)
        replies = text.split(separator) if separator.strip() else [text]
        lines += [f"-> {reply.strip()}" for reply in replies if reply]

        (message,) = read_completion(vocabulary.decode, given or prompt, turn, sampling).messages
        lines.append(message["content"])
        prefix, suffix = tool_format.before_user, tool_format.after_user
        for call in message.get("tool_calls", ()):
            name = call["function"]["name"]
            arguments = call["function"]["arguments"]
            if isinstance(arguments, dict):
                arguments = ", ".join(f"{key}={value!r}" for key, value in arguments.items())
            lines.append(f"{name}({arguments})")
            prefix, suffix = tool_format.before_replies.replace(TOOL_NAME, name), tool_format.after_replies
    return "\n".join(filter(None, lines))


def _as_decoded(text: str) -> str:
    """Return a text of the chat template without its special tokens, which decoding drops."""
    return re.sub(r"<\|\w+\|>", "", text)
