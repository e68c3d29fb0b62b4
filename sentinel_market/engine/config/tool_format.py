"""The description of how a chat template writes tool calls and their replies, as a spec holds it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final, Literal

from pydantic import ConfigDict, Field, with_config

TOOL_NAME: Final = "__tool_name__"
"""In the text before a reply, this stands for the name of the tool."""

FormatName = Literal["qwen_json", "qwen_xml", "llama", "harmony", "none"]
_Text = Annotated[str, Field(max_length=512)]


@with_config(ConfigDict(extra="forbid", strict=True))
@dataclass(frozen=True, kw_only=True, slots=True)
class ToolFormat:
    """All that an episode needs of a chat template.

    Attributes:
        name: The syntax of the model's calls, or `none` in a conversation without tools.
        before_user: The text from the stop token of a turn to the user's next message.
        after_user: The text from the end of the user's message to the model's first token.
        before_replies: The text from the stop token of a turn to its first reply.
        between_replies: The text between two replies. Llama and Harmony make only one call in a turn.
        after_replies: The text from the last reply to the model's next token.
        trims_user: Whether a user's message loses the white space at its end.
        trims_replies: Whether a reply loses the white space at both ends.
        quotes_replies: Whether a reply is written as a JSON string.
        string_parameters: The parameters that take a string, as `tool.parameter`. XML writes 7 and "7" alike.
    """

    name: FormatName
    before_user: _Text = ""
    after_user: _Text
    before_replies: _Text = ""
    between_replies: _Text = ""
    after_replies: _Text = ""
    trims_user: bool = False
    trims_replies: bool = False
    quotes_replies: bool = False
    string_parameters: Annotated[tuple[_Text, ...], Field(max_length=4096)] = ()
