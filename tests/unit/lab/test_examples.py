"""The parts of `examples/` that need no network. tests/e2e/test_examples.py runs the examples themselves."""

from __future__ import annotations

import json
import runpy
import shlex
import sqlite3
from contextlib import closing
from pathlib import Path

import click
import pytest

from sentinel_market.cli.main import cli
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.train.rewards.grading import load_graders
from sentinel_market.train.rewards.inputs import Completion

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


def test_the_extraction_reward_counts_fields() -> None:
    scores = {
        '{"people": 2, "day": "Friday"}': 1,
        '{"day": "Fri", "people": 2}': 1 / 2,
        '{"people": 2}': 1 / 2,
        '{"day": "Friday", "people": 2, "time": null}': 2 / 3,
        '{"day": "Friday", "people": two}': 0,
        '["day", "people"]': 0,
        "": 0,
    }
    row = RewardRow(prompt=[{"role": "user", "content": "Hi"}], columns={"answer": '{"day": "Friday", "people": 2}'})
    completions = [Completion(text=text, answer=text) for text in scores]
    (grader,) = load_graders([f"{EXAMPLES / 'extraction' / 'rewards.py'}:fields_match"])

    assert grader.score([row] * len(scores), completions) == list(scores.values())


@pytest.mark.parametrize("name", ["notebook.ipynb", "colab.ipynb"])
def test_a_notebook_stores_no_output(name: str) -> None:
    for cell in json.loads((EXAMPLES / name).read_text())["cells"]:
        assert not cell.get("outputs")
        assert cell.get("execution_count") is None


@pytest.mark.parametrize(
    "sql",
    [
        "ATTACH ':memory:' AS other",
        "DELETE FROM orders",
        "SELECT SUM(a.price) FROM orders a, orders b, orders c, orders d",
        "SELECT randomblob(1000000)",
    ],
)
def test_the_sql_tool_only_reads_within_limits(sql: str) -> None:
    with closing(runpy.run_path(str(EXAMPLES / "sql" / "shop.py"))["Shop"]()) as shop:
        shop.reset(0, "SELECT COUNT(DISTINCT name) FROM orders")
        assert shop.answer == "12"
        with pytest.raises(sqlite3.DatabaseError):
            shop.query(sql)
