"""The parts of `examples/` that need no network. tests/e2e/test_examples.py runs the examples themselves."""

import json
import shlex
from pathlib import Path

import click
import pytest

from sentinel_market.cli.main import cli

EXAMPLES = Path(__file__).parents[3] / "examples"


def parse_command_line(line: str) -> None:
    """Parse a `sentinel` command without running it. Raises click.UsageError."""
    program, *arguments = shlex.split(line)
    assert program == "sentinel"
    command: click.Command = cli
    while isinstance(command, click.Group):
        _, subcommand, arguments = command.resolve_command(click.Context(command), arguments)
        assert subcommand is not None
        command = subcommand
    command.make_context(command.name, arguments)


@pytest.mark.parametrize("name", ["train.jsonl", "validation.jsonl"])
def test_the_demo_teaches_only_commands_that_exist(name: str) -> None:
    rows = [json.loads(line) for line in (EXAMPLES / "commands" / name).read_text().splitlines()]
    assert rows
    for row in rows:
        parse_command_line(row["messages"][-1]["content"])


@pytest.mark.parametrize("name", ["notebook.ipynb", "colab.ipynb"])
def test_a_notebook_stores_no_output(name: str) -> None:
    for cell in json.loads((EXAMPLES / name).read_text())["cells"]:
        assert not cell.get("outputs")
        assert cell.get("execution_count") is None
