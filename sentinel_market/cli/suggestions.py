"""Suggests the right name for an unknown option or command.

click's own guesses are often unrelated, and click stops at the first mistake.
"""

import re
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Any, Final

import click

from sentinel_market.cli.options import ContinueCommand, OptionFlag, TrainCommand
from sentinel_market.engine.config.fields import REMOVED, SYNONYMS, Problems, describe_removed, get_options, read_config
from sentinel_market.train.keywords import find_mistakes
from sentinel_market.train.options import TrainOptions

_COMMANDS: Final = {
    "cancel": "job close",
    "download": "job pull",
    "eval": "evaluate",
    "export": "model export",
    "finetune": "tune",
    "logs": "job watch",
    "merge": "model merge",
    "post": "tune",
    "pull": "job pull",
    "push": "model push",
    "resume": "job continue",
    "submit": "tune",
    "train": "tune",
}
"""Our command for a word that users try after `sentinel` or `sentinel job`."""
_COMMANDS_WITH_REMOVED: Final = ("tune", "continue", "watch", "generate", "evaluate")
"""The commands that had options of `REMOVED`."""


def list_mistakes(args: Sequence[str], context: click.Context) -> list[str]:
    """Return one sentence for each wrong flag, value or key of `--config` in a command line that click has refused."""
    given, unknown = _split_flags(args, context)
    had_them = context.command.name in _COMMANDS_WITH_REMOVED
    removed = [flag for flag in unknown if had_them and _to_name(flag) in REMOVED]
    problems = Problems()
    for flag in unknown:
        if flag not in removed:
            problems.sentences.append(f"No such option {flag!r:.80}. {suggest_option(flag, context)}")
    problems.sentences += describe_removed(removed)
    values = {}
    for parameter, texts in given.items():
        try:
            with problems.collect():
                text = texts if parameter.multiple else texts[-1]
                values[str(parameter.name)] = _parse_value(parameter, text, context)
        except click.BadParameter as error:
            problems.sentences.append(error.format_message())
    if isinstance(context.command, TrainCommand) or context.command.name == "evaluate":
        has_config = any(parameter.name == "config" for parameter in given)  # It might resolve a contradiction.
        is_new_run = context.command.name == "tune" and not has_config
        problems.sentences += find_mistakes(values, TrainOptions, is_new_run=is_new_run)
    return problems.sentences


def suggest_command(name: str, context: click.Context) -> str:
    """Return the way out for a subcommand that the context's group lacks."""
    group = context.command
    assert isinstance(group, click.Group)
    if name in _COMMANDS and group.name in ("sentinel", "job"):
        return f"Use `sentinel {_COMMANDS[name]}`."
    similar = get_close_matches(name, group.list_commands(context), cutoff=0.75)
    return f"Did you mean {similar[0]}?" if similar else "--help lists the commands."


def suggest_option(flag: str, context: click.Context) -> str:
    """Return the way out for a flag that the context's command lacks."""
    command = context.command
    flags = {}
    for parameter in command.get_params(context):
        if isinstance(parameter, click.Option):
            flags[parameter.name] = max(parameter.opts, key=len)

    name = _to_name(flag)
    advice = SYNONYMS.get(name, name)
    with_flags = re.sub(r"\w+", lambda word: flags.get(word[0], word[0]), advice)
    if with_flags != advice:
        return f"Use {with_flags}."
    if isinstance(command, TrainCommand) and advice == "data":
        return "Use the second argument, which names the data."
    if isinstance(command, ContinueCommand) and advice in get_options(TrainOptions):
        return "A continued run cannot change it. Remove it, or start a new run with `sentinel tune --adapter`."
    if isinstance(command, TrainCommand) and name in SYNONYMS:
        return f"Use {advice}."
    similar = get_close_matches(flag, list(flags.values()), cutoff=0.8)
    if similar:
        return f"Did you mean {similar[0]}?"
    help_flag = "--help-all" if isinstance(command, TrainCommand) else "--help"
    return f"{help_flag} lists the options."


def _to_name(flag: str) -> str:
    return flag.lstrip("-").replace("-", "_")


def _split_flags(args: Sequence[str], context: click.Context) -> tuple[dict[click.Option, list[str]], list[str]]:
    """Return the values of each known flag that takes one, and the unknown flags."""
    known: dict[str, click.Option] = {}
    for parameter in context.command.get_params(context):
        if isinstance(parameter, click.Option):
            known |= dict.fromkeys((*parameter.opts, *parameter.secondary_opts), parameter)
    given: dict[click.Option, list[str]] = {}
    unknown = []
    words = iter(args)
    for word in words:
        flag, has_value, attached = word.partition("=")
        if word == "--":
            break
        if flag not in known:
            if re.match("--?[A-Za-z]", flag) and flag not in unknown:
                unknown.append(flag)
        elif not known[flag].is_flag:
            value = attached if has_value else next(words, None)
            if value is not None:
                given.setdefault(known[flag], []).append(value)
    return given, unknown


def _parse_value(parameter: click.Option, text: Any, context: click.Context) -> Any:
    """Return a flag's value. Raises click.BadParameter or ConfigError if it is wrong."""
    value = parameter.process_value(context, text)
    if isinstance(parameter, OptionFlag):
        parameter.option.validate(value)
    elif parameter.name == "config" and isinstance(context.command, TrainCommand):
        from sentinel_market.submitter.options import Options

        read_config(value, Options)
    return value
