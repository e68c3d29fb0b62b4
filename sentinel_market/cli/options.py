"""Derives the flags of `sentinel tune` and `sentinel job continue` from the declared options, and parses them."""

import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import click

from sentinel_market.engine.config.fields import COMMON, DATA
from sentinel_market.train.keywords import find_mistakes
from sentinel_market.train.options import LENGTH_OPTIONS, TrainOptions
from sentinel_market.train.validation import SYNONYMS, Option, get_options, refuse, sift_values
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import KEY_LIKE, decode_text, escape_controls, hide_keys

_MAX_FILE_BYTES: Final = 1 << 20
_TYPES: Final = {"integer": click.INT, "number": click.FLOAT}
_MAIN_FLAGS: Final = """
--epochs --steps --batch-size --learning-rate --out --merge --config --dry-run --yes --network --local
--stages --replicas --audit --allow-workers
--map --validation --seq-len --method --quantization --lora-rank --device --budget --data --best
""".split()  # noqa: SIM905 (a list would take 24 lines)
"""The flags that `--help` lists. Only `job continue` has the last two."""
_UNSTORED_FLAGS: Final = (
    "--out",
    "--merge",
    "--dry-run",
    "--yes",
    "--report-to",
    "--network",
    "--local",
    "--key",
    "--json",
)
"""These control the command and not the training, so a config file cannot have them."""


class OptionFlag(click.Option):
    """The flag of a declared option. Its value is None unless the user gives it."""

    def __init__(self, option: Option) -> None:
        self.option = option
        schema = option.schema
        kind = schema.get("type", "")
        metavar = f"{option.metavar},..." if option.comma_separated else option.metavar
        value_type = click.Choice(schema["enum"]) if "enum" in schema else _TYPES.get(kind)
        super().__init__(
            [option.flag, option.name],
            type=value_type,
            is_flag=kind == "boolean" or None,
            multiple=kind == "array" or option.comma_separated or option.once,
            default=None,
            metavar=metavar or None,
            help=option.help,
            callback=self._parse,
        )

    def _parse(self, _context: click.Context, _flag: click.Parameter, value: Any) -> Any:
        """Join the values of a flag that may be repeated. The single item `none` gives an empty list."""
        if not self.multiple:
            return value
        if not value:
            return None
        joined = ",".join(value)
        if self.option.schema["type"] == "string":  # For an option that is given once, several values are invalid.
            return joined
        if self.option.comma_separated:
            value = tuple(item.strip() for item in joined.split(","))
        return () if value == ("none",) else value


class TrainCommand(click.Command):
    """A command with a flag for each option. `--help` lists the main flags, and `--help-all` lists all."""

    is_continuation = False
    """Whether the command continues a run, and so has no flags for the options that cannot change."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse a command line. The market's flags are slow to import, so they are loaded only if a flag is unknown."""
        known_flags = set()
        for flag in (*self.params, *self._trainer_flags):
            known_flags.update(flag.opts)
        typed_flags = {word.partition("=")[0] for word in args if word.startswith("-")}
        ctx.meta["is_trainer_only"] = typed_flags <= known_flags
        ctx.meta["has_short_help"] = "--help-all" not in args
        return super().parse_args(ctx, args)

    def get_help_option_names(self, ctx: click.Context) -> list[str]:
        """Return the flags that print the help."""
        del ctx
        return ["-h", "--help", "--help-all"]

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Return the command's own parameters, and the flags of the options."""
        market_flags = [] if ctx.meta.get("is_trainer_only") else self._market_flags
        return [*self._trainer_flags, *super().get_params(ctx), *market_flags]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write a section for each group. The command's own flags are among the common ones."""
        is_short = ctx.meta.get("has_short_help")
        groups: dict[str, list[tuple[str, str]]] = {}
        for flag in self.get_params(ctx):
            if is_short and flag.opts[0] not in _MAIN_FLAGS:
                continue
            record = flag.get_help_record(ctx)
            if isinstance(flag, click.Option) and record:
                title = flag.option.group if isinstance(flag, OptionFlag) else COMMON
                groups.setdefault(title, []).append(record)
        for title, records in groups.items():
            with formatter.section(title):
                formatter.write_dl(records)
        if is_short:
            formatter.write("\nThese are the main options. --help-all lists all of them.\n")

    @cached_property
    def _trainer_flags(self) -> list[OptionFlag]:
        return self._make_flags(get_options(TrainOptions).values())

    @cached_property
    def _market_flags(self) -> list[OptionFlag]:
        from sentinel_market.submitter.options import Options

        shared = get_options(TrainOptions)
        market_options = [option for name, option in get_options(Options).items() if name not in shared]
        return self._make_flags(market_options)

    def _make_flags(self, options: Iterable[Option]) -> list[OptionFlag]:
        flags = []
        for option in options:
            if not self.is_continuation:
                flags.append(OptionFlag(option))
            elif option.inherit != "fixed" or option.group == DATA:
                flags.append(OptionFlag(_describe_for_continuation(option)))
        return flags


class ContinueCommand(TrainCommand):
    """A `TrainCommand` that continues a run."""

    is_continuation = True


def collect_values(
    flags: Mapping[str, Any], config: Path | None, options_class: type, *, is_new_run: bool = False
) -> dict[str, Any]:
    """Return the options that the user has given. A flag overrides the file of `--config`.

    Args:
        is_new_run: See `find_mistakes`.

    Raises:
        ConfigError: Some flags or keys of the file are wrong. The message names all of them.
    """
    given = {name: value for name, value in flags.items() if value is not None}
    problems = []
    for name in sorted(given.keys() - get_options(options_class).keys()):
        del given[name]
        problems.append(f"{name} is not an option of this run, which is local; remove it, or use --network LINE")
    typed, flag_problems = sift_values(options_class, given)
    stored = read_config(config) if config else {}
    for name in list(stored):
        if way_out := _advise_on_unstored(SYNONYMS.get(name, name)):
            del stored[name]
            problems.append(f"{config} cannot set {name}; remove it there, and {way_out}")
    from_file, file_problems = sift_values(options_class, stored)
    problems += flag_problems + [f"in {config}, {problem}" for problem in file_problems]
    if given.keys() & LENGTH_OPTIONS:  # For example, --steps also overrides `epochs` in the file.
        from_file = {name: value for name, value in from_file.items() if name not in LENGTH_OPTIONS}
    values = from_file | typed
    # A key of the file might resolve a contradiction once it is mended.
    is_new_run &= not file_problems
    refuse(problems + find_mistakes(values, options_class, refused=given.keys() - typed.keys(), is_new_run=is_new_run))
    return values


def _advise_on_unstored(name: str) -> str:
    """Return how to pass a value that only the command line can have, or "" for any other name."""
    if name in ("model", "data"):
        return f"name the {name} in the command"
    flag = "--" + name.replace("_", "-")
    return f"add {flag} to the command" if flag in _UNSTORED_FLAGS else ""


def read_config(path: Path) -> dict[str, Any]:
    """Return the unchecked values of a TOML file. Raises ConfigError if it cannot be read, or has a table."""
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_FILE_BYTES + 1)
        if len(content) > _MAX_FILE_BYTES:
            raise ConfigError(f"{path} is too large for a config file; pass a TOML file")
        values = tomllib.loads(decode_text(content))
    except OSError as error:
        raise ConfigError(f"cannot read {path} ({error.strerror}); pass a TOML file") from None
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} is not UTF-8 text at byte {error.start}; save it as UTF-8") from None
    except (ValueError, RecursionError) as error:
        problem = hide_keys(str(error))[:200]
        if isinstance(error, tomllib.TOMLDecodeError):  # The cause may be invisible, as a no-break space is.
            problem += _quote_rest(error.doc, error.pos)
        raise ConfigError(escape_controls(f"{path} is not TOML ({problem}); write lines like steps = 9")) from None
    for name, value in values.items():
        if isinstance(value, dict) and name not in SYNONYMS and name not in get_options(TrainOptions):
            table = escape_controls(hide_keys(name)[:80])
            raise ConfigError(f"{path} has the table [{table}]; write all options at the top, without tables")
    return values


def _quote_rest(document: str, position: int) -> str:
    """Return a clause with the text at which the parser has stopped. That may be in the middle of a pasted key."""
    start = next((key.start() for key in KEY_LIKE.finditer(document) if position in range(*key.span())), position)
    rest = hide_keys(document[start:])
    return f", before {rest[:40]!r}" if rest else ""


def format_flags(options: TrainOptions, names: Iterable[str]) -> list[str]:
    """Return the command-line arguments for the options in `names`, skipping those with default values."""
    declared = get_options(type(options))
    given = options.non_defaults()
    words = []
    for name in names:
        value = given.get(name, [])
        items = value if isinstance(value, list | tuple) else [value]
        for item in items:
            words.append(declared[name].flag)
            if item is not True:  # A switch takes no value.
                words.append(str(item))
    return words


def _describe_for_continuation(option: Option) -> Option:
    """Remove a new run's default from the help of an option whose value follows from the earlier run."""
    if option.inherit != "resolved" and option.name not in LENGTH_OPTIONS:
        return option
    return replace(option, default=None, description=option.description.partition(" Default: ")[0])
