"""Resolve `--chat-template` to a Jinja template, which replaces the tokenizer's own in training and in the result.

Raw text and a folded system message are templates too. So any program that reads the result formats a prompt as
training did.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from sentinel_market.train.data.tokenization.chat_template import PLAIN_TEMPLATE, TemplateSource
from sentinel_market.train.data.tokenization.documents import Document
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.template_header import reads_variable, with_argument, with_header
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import expand_path
from sentinel_market.utils.library_errors import short_reason
from sentinel_market.utils.text import decode_text

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_RAW: Final = (
    "{% for message in messages %}{{ message.content }}"
    "{% if message.role == 'assistant' %}{{ eos_token }}{% endif %}{% endfor %}"
)
_FOLD_SYSTEM: Final = (
    "{% if messages | length > 1 and messages[0].role == 'system' and messages[1].role == 'user' %}"
    "{% set messages = [{'role': 'user', 'content': messages[0].content + '\\n\\n' + messages[1].content}]"
    " + messages[2:] %}{% endif %}\n"
)
_ARGUMENT: Final = re.compile(r"(\w+)=(\w+)", re.ASCII)
_PROBE: Final = "A question of the user"


def read_template_option(option: str, tokenizer: PreTrainedTokenizerBase, inherited: TemplateSource = "") -> str:
    """Return the template that `none`, `fold-system`, `NAME=VALUE` or a file stands for, or "" for an empty option.

    Args:
        inherited: The template of the adapter from which the run starts. If given, `NAME=VALUE` applies to it.

    Raises:
        ConfigError: The file holds no chat template, or the model's template does not suit the option.
    """
    if not option:
        return ""
    if option == "none":
        start = "{{ bos_token }}" if Encoder(tokenizer).start_ids else ""
        return start + _RAW
    if option == "fold-system":
        if not tokenizer.chat_template:
            raise ConfigError("the model has no chat template, so fold-system is not needed; remove --chat-template")
        return _FOLD_SYSTEM + str(tokenizer.get_chat_template())
    argument = _ARGUMENT.fullmatch(option)
    if argument:
        name, value = argument.groups()
        source = inherited or tokenizer.chat_template or ""
        template = source["default"] if isinstance(source, dict) else source
        if not reads_variable(template, name):
            raise ConfigError(f"the model's chat template has no argument {name}; remove --chat-template {option}")
        parsed = _parse_value(value)
        if name == "enable_thinking" and not isinstance(parsed, bool):
            raise ConfigError(f"enable_thinking is {value}; it must be true or false")
        return with_argument(template, name, parsed)
    try:
        template = decode_text(expand_path(option).read_bytes()).replace("\r\n", "\n")
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"{option} cannot be read ({short_reason(error)}); "
            "give --chat-template a Jinja file, none, fold-system or one NAME=VALUE"
        ) from None
    require_template(template, tokenizer, name=option)
    return template


def _parse_value(text: str) -> int | bool | str:
    if text.isdecimal():
        return int(text)
    if text.lower() in ("true", "false"):
        return text.lower() == "true"
    return text


def require_template(source: TemplateSource, tokenizer: PreTrainedTokenizerBase, *, name: str) -> None:
    """Raise ConfigError unless a template writes the user's message."""
    template = source["default"] if isinstance(source, dict) else source
    try:
        messages = [{"role": "user", "content": _PROBE}]
        text = tokenizer.apply_chat_template(messages, chat_template=template or " ", tokenize=False)
        problem = "" if _PROBE in text else "it does not write the user's message"
    except Exception as error:  # noqa: BLE001 (a template is a program, and can raise anything)
        problem = short_reason(error)
    after_brace = template.lstrip().removeprefix("{").lstrip()
    if after_brace.startswith('"'):  # A JSON config that holds a template can pass the test above.
        problem = "it is JSON"
    if problem:
        raise ConfigError(
            f"{name} is not a valid chat template ({problem}); give --chat-template a model's chat_template.jinja"
        )


def make_saved_template(tokenizer: PreTrainedTokenizerBase, chats: Sequence[Document]) -> TemplateSource:
    """Return the template of a result that was trained on these chats with this tokenizer."""
    template = tokenizer.chat_template or PLAIN_TEMPLATE
    if isinstance(template, dict):
        return {name: with_header(text, chats) for name, text in template.items()}
    return with_header(template, chats)
