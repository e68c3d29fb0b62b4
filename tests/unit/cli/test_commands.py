"""Rules that hold for all commands."""

import re
from pathlib import Path

import click
import pytest

from scripts.cli_reference import list_commands, render
from sentinel_market.cli.main import cli

ROOT = Path(__file__).parents[3]
SOURCE_FOLDERS = ("sentinel_detector", "sentinel_market", "worker", "verifier", "lab", "examples")
MENTION = re.compile(r"""(?:[`"]|\\n|: +|^ *)sentinel ([a-z][^`"\\\n]*)""", re.MULTILINE)
"""A command after a backtick, a quote or a colon, or at the start of a line."""
NOT_COMMANDS = ("identity",)
"""An exported identity has the format name "sentinel identity"."""


def find_mistake(words: list[str]) -> str | None:
    """Return the first subcommand or option of a command line that does not exist."""
    command: click.Command = cli
    for word in words:
        if isinstance(command, click.Group) and re.fullmatch("[a-z][a-z-]*", word):
            subcommand = command.get_command(click.Context(command), word)
            if subcommand is None:
                return word
            command = subcommand
        elif option := re.match("--[a-z][a-z-]*", word):
            parameters = command.get_params(click.Context(command))
            known = {name for parameter in parameters for name in (*parameter.opts, *parameter.secondary_opts)}
            if option[0] not in known | {"--help"}:
                return word
    return None


def test_every_command_has_help_and_an_example() -> None:
    page = render()
    for name, command in list_commands():
        assert command.help, name
        assert name in (command.epilog or ""), name
        assert f"### `{name}`" in page


def test_only_the_programs_that_log_have_no_json() -> None:
    without_json = {
        name.removeprefix("sentinel ")
        for name, command in list_commands()
        if not any("--json" in parameter.opts for parameter in command.params)
    }
    assert without_json == {"join", "run worker", "run verifier", "run coordinator"}


@pytest.mark.slow
def test_every_command_and_option_that_the_source_names_exists() -> None:
    files = [file for folder in SOURCE_FOLDERS for file in (ROOT / folder).rglob("*")]
    mentions = [
        (file.name, command_line)
        for file in files
        if file.suffix in (".py", ".js", ".html", ".sh")
        for command_line in MENTION.findall(file.read_text(encoding="utf-8"))
        if command_line not in NOT_COMMANDS
    ]
    assert len(mentions) > 100
    assert [(name, command_line) for name, command_line in mentions if find_mistake(command_line.split())] == []


def test_every_command_accepts_yes() -> None:
    names = [name.split()[1:] for name, _ in list_commands()]
    assert [words for words in names if find_mistake([*words, "--yes"])] == []
