"""The tokens with which chat models mark their reasoning and their tool calls."""

from __future__ import annotations

from typing import Final

THINK_BLOCKS: Final = {"<think>": "</think>", "[THINK]": "[/THINK]", "<|channel>": "<channel|>"}
"""The markers around a thought: Qwen's and DeepSeek's, Mistral's, and Gemma's."""
CHANNEL: Final = "<|channel|>"
MESSAGE: Final = "<|message|>"
END: Final = "<|end|>"
_CALL_MARKERS: Final = ("<tool_call>", "</tool_call>", "<|constrain|>")
MARKERS: Final = frozenset((*THINK_BLOCKS, *THINK_BLOCKS.values(), CHANNEL, MESSAGE, END, *_CALL_MARKERS))
"""The texts that `split_reasoning` and `parse_turn` read. Decoding must keep them, even as special tokens."""
