"""Writes the reference page from the commands: `python -m sentinel_market.cli.reference > docs/cli.md`."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import click

from sentinel_market.cli.common import EXIT_CODES
from sentinel_market.cli.main import Root, cli
from sentinel_market.config.settings import SETTINGS

_HEAD = """# The command `sentinel`

`python -m sentinel_market.cli.reference > docs/cli.md` writes this page. A test fails when it is out of date.

Every subcommand takes `--help` and `--json`. With `--json` it prints one JSON document, or `{"error": ...}`. A program
that runs for long prints one object a line. Amounts are in the network's currency on the command line, and in base
units in JSON, where large ones are decimal strings. `JOB` is a job's number, and `NAME` is an identity's name.
"""


def list_commands(root: Root = cli) -> Iterator[tuple[str, click.Command]]:
    """Yield each subcommand of a program with its full name."""
    context = click.Context(root, info_name=root.name)
    for word in root.table:
        name, command = f"{root.name} {word}", root.get_command(context, word)
        assert command is not None
        if not isinstance(command, click.Group) or command.invoke_without_command:
            yield name, command
        if isinstance(command, click.Group):
            for child_name, child in sorted(command.commands.items()):
                if not child.hidden:
                    yield f"{name} {child_name}", child


def render_commands(root: Root) -> str:
    """Return a section with the help of each subcommand."""
    sections = []
    for name, command in list_commands(root):
        # A command keeps the help option that it is first asked for, so ask as the command line does.
        settings = {"help_option_names": root.context_settings["help_option_names"]}
        context = click.Context(command, info_name=name, max_content_width=100, terminal_width=100, **settings)
        sections.append(f"\n### `{name}`\n\n```\n{command.get_help(context)}\n```\n")
    return "".join(sections)


def render() -> str:
    """Return the whole page."""
    lines = [_HEAD, "## Exit codes\n", "| code | meaning |", "|---|---|"]
    lines += [f"| {code} | {text} |" for code, text in EXIT_CODES.items()]
    lines += ["\n## Settings\n", "| variable | default | meaning |", "|---|---|---|"]
    lines += [f"| `{setting.name}` | {setting.default} | {setting.meaning} |" for setting in SETTINGS]
    return "\n".join([*lines, "\n## Subcommands\n"]) + render_commands(cli)


if __name__ == "__main__":
    sys.stdout.write(render())
