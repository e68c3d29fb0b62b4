"""Decodes the token ids of a completion into the text and the messages that rewards get."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.train.rewards.answers import PROMPT_END_TOKENS, split_reasoning
from sentinel_market.train.rewards.formats import parse_turn
from sentinel_market.train.rewards.inputs import Completion


def read_completion(
    decode: Callable[..., str], prompt: Sequence[int], tokens: Sequence[int], sampling: SamplingSection
) -> Completion:
    """Decode the token ids of a completion.

    Args:
        decode: `Vocabulary.decode` or `Encoder.decode_answer`.
    """
    finished = bool(tokens) and tokens[-1] in sampling.stop_tokens
    ids = tokens[:-1] if finished else tokens
    with_markers = decode(ids, keep_special=True)
    prompt_end = decode(prompt[-PROMPT_END_TOKENS:], keep_special=True)
    reasoning, answer = split_reasoning(with_markers, prompt_end)
    text = decode(ids)
    # Without tools, the content keeps its thoughts as in TRL, because many rewards look for their tags.
    message = {"role": "assistant", "content": text}
    if sampling.tool_format:
        message = parse_turn(with_markers, sampling.tool_format, prompt_end)
    elif reasoning:
        message["reasoning_content"] = reasoning
    return Completion(
        text=text, answer=answer, reasoning=reasoning, finished=finished, tokens=tuple(tokens), messages=(message,)
    )
