"""Checks the arguments of a call or a command, and rewrites the flags in the Python API's errors as keywords.

Nothing here imports torch, so a mistake is reported at once.
"""

import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from sentinel_market.train.data.parsing.columns import ColumnMap
from sentinel_market.train.data.parsing.field_templates import FieldTemplate
from sentinel_market.train.options import TrainOptions, parse_share
from sentinel_market.train.validation import OptionsError, get_options, refuse, sift_values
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
            | cpu | native | portable | lora | full | nf4 | fp32 | wsd | number | fold-system | cp1252 | any )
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


def find_mistakes(
    valid: Mapping[str, Any], options_class: type, *, refused: Collection[str], is_new_run: bool
) -> list[str]:
    """Return a sentence for each mistake that `sift_values` misses, and that needs neither model nor data.

    Args:
        valid: The options that `sift_values` has accepted.
        refused: The names that it has refused.
        is_new_run: Whether no other values are inherited, so that contradictions can be found too.
    """
    contradictions = _try(options_class, **valid) if is_new_run else []
    # A refused option seems to be missing. So a sentence that names it may be false, and waits until it is mended.
    flags = [item.flag for name, item in get_options(options_class).items() if name in refused]
    problems = [sentence for sentence in contradictions if not any(flag in sentence for flag in flags)]
    templates = {}
    for name in ("prompt", "completion"):
        if valid.get(name):
            mistakes = _try(FieldTemplate.parse, f"--{name}", valid[name])
            problems += mistakes
            if not mistakes:
                templates[name] = valid[name]
    problems += _try(ColumnMap.parse, valid.get("map", ""), **templates)
    return problems + _try(parse_share, valid.get("validation"))


def _try(check: Callable[..., object], /, *args: object, **kwargs: object) -> list[str]:
    """Return the problems that a call's ConfigError lists, so that the user learns of all mistakes at once."""
    try:
        check(*args, **kwargs)
    except ConfigError as error:
        return error.problems if isinstance(error, OptionsError) else [str(error)]
    return []


def check_arguments(
    model: object,
    values: Mapping[str, Any],
    options_class: type,
    names: Collection[str] = (),
    *,
    is_new_run: bool = False,
) -> None:
    """Raise one ConfigError for all that is wrong with a call's model and keywords. See `find_mistakes`."""
    valid, problems = sift_values(options_class, values, names)
    problems += find_mistakes(valid, options_class, refused=values.keys() - valid.keys(), is_new_run=is_new_run)
    with keyword_errors(options_class):
        refuse(_try(require_model_name, model) + problems)


def check_changes(folder: object, changes: Mapping[str, Any]) -> None:
    """Check the arguments of a continued run, which also takes `data`, and None for "unchanged". Raises ConfigError."""
    known = get_options(TrainOptions)
    unchecked = {"data", *(name for name in known if changes.get(name) is None)}
    check_arguments(folder, {name: value for name, value in changes.items() if name not in unchecked}, TrainOptions)


def require_model_name(model: object) -> str:
    """Return the name or the path of a model. Raises ConfigError for any other object, such as a loaded model."""
    if not isinstance(model, str | os.PathLike):
        raise ConfigError(
            f"the model is a {type(model).__name__}, not a name or a path; pass a name on the Hub, the folder of a "
            "result, or a folder into which save_pretrained has written the model and its tokenizer"
        )
    return str(model)
