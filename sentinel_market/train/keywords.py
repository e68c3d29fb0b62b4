"""Helpers for the Python API. They check the model's name, and rewrite the flags in error messages as keywords."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from sentinel_market.engine.config.fields import get_options
from sentinel_market.train.options import TrainOptions
from sentinel_market.utils.errors import ConfigError, SentinelError

_COMMAND_FLAGS: Final = {
    "--data": "data",
    "--key": "key",
    "--local": "network=False",
    "--out": "out",
    "--report-to": "report_to",
}
"""The Python spelling of the flags that are not fields of `TrainOptions`."""

# In a message, a flag is followed either by its value or by more prose. So a word counts as a value only if it looks
# like one (NAME=VALUE, FOLDER, 20M, cuda:1), or is one of the listed choices.
_QUOTE_OR_FLAG: Final = r"""(?x)
    (?<!\w) ([`'"]) .*? \1                                        # A shell command, or a value of the user.
    | (?<![^\s(]) (?P<flag> --[a-z0-9-]+ ) (?! [\w/-] | \.\w )    # A flag, but no part of a path.
      (?: [ ] (?:
          (?P<literal> '[^']*' | \d+ (?:\.\d+)? )                 # Its value, which Python writes in the same way,
        | (?P<text> (?: \w+= | [A-Z]{2} | \d | cuda ) \S*?        # or in quotes.
            | cpu | native | portable | lora | full | sft | dpo | grpo | nf4 | fp32 | wsd | number | fold-system )
      ) (?= [.,;)]* (?:\s|$) ) )?
"""


@contextmanager
def keyword_errors(options_class: type = TrainOptions) -> Iterator[None]:
    """Reword the errors of a block or a function, so that `--seq-len 64` becomes `seq_len=64`.

    Quoted text stays as it is, and so do the flags of other programs, such as a worker's.
    """
    keywords = _COMMAND_FLAGS | {item.flag: item.name for item in get_options(options_class).values()}

    def translate(match: re.Match[str]) -> str:
        keyword = keywords.get(match["flag"])
        if not keyword:
            return match[0]
        value = repr(match["text"]) if match["text"] else match["literal"]
        return f"{keyword}={value}" if value else keyword

    try:
        yield
    except SentinelError as error:
        error.args = (re.sub(_QUOTE_OR_FLAG, translate, str(error)),)
        raise


def require_model_name(model: object) -> str:
    """Return the name or the path of a model. Raises ConfigError for any other object, such as a loaded model."""
    if not isinstance(model, str | os.PathLike):
        raise ConfigError(
            f"the model is a {type(model).__name__}, not a name or a path; pass a name on the Hub, the folder of a "
            "result, or a folder into which save_pretrained has written the model and its tokenizer"
        )
    return str(model)
