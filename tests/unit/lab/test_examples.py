"""The parts of `examples/` that need no network. tests/e2e/test_examples.py runs the examples themselves."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from examples import experts
from sentinel_market.cli.main import cli
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.utils.errors import ConfigError
from tests.support.models import write_model

EXAMPLES = Path(experts.__file__).parent
NEW_PROMPTS = ("What is 77 + 1?", "Paint door 77 for me.")


def write_two_tasks(path: Path) -> None:
    """Write 20 sums whose answer is "aaaaaa", and then 20 chats whose answer is "zzzzzz"."""
    rows: list[object] = [{"prompt": f"What is {number} + 1?", "completion": "aaaaaa"} for number in range(20)]
    for number in range(20):
        messages = [
            {"role": "system", "content": "Obey."},
            {"role": "user", "content": f"Paint door {number} for me."},
            {"role": "assistant", "content": "zzzzzz"},
        ]
        rows.append({"messages": messages})
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.fixture(autouse=True)
def in_a_folder_with_two_tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    write_two_tasks(Path("rows.jsonl"))
    Path("job.toml").write_text("steps = 12\n")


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


@pytest.mark.parametrize("name", ["train.jsonl", "held_out.jsonl"])
def test_the_demo_teaches_only_commands_that_exist(name: str) -> None:
    rows = experts.read_rows(EXAMPLES / "commands" / name)
    assert rows
    for row in rows:
        parse_command_line(row["messages"][-1]["content"])


def test_the_notebook_stores_no_output() -> None:
    for cell in json.loads((EXAMPLES / "notebook.ipynb").read_text())["cells"]:
        assert not cell.get("outputs")
        assert cell.get("execution_count") is None


def test_the_clusters_of_the_experts_are_the_tasks() -> None:
    rows = experts.read_rows(Path("rows.jsonl"))
    centroids = experts.fit_centroids([experts.get_prompt(row) for row in rows], 2)

    clusters = experts.split_rows(rows, centroids)

    assert [clusters[expert] for expert in experts.route(NEW_PROMPTS, centroids)] == [rows[:20], rows[20:]]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("rows.jsonl", "job.toml"), "job.toml"),
        (("job.toml", "out"), "line 1 of job.toml has no prompt"),
        (("rows.jsonl", "out", "--experts", "30"), "too few prompts for 30 experts"),
    ],
)
def test_a_mistake_is_named_before_any_expert_trains(arguments: tuple[str, ...], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        CliRunner().invoke(experts.cli, ["train", "base", *arguments, "--yes"], catch_exceptions=False)


def test_no_expert_trains_without_consent() -> None:
    byte_tokenizer().save_pretrained(write_model(Path("base"), "qwen3"))

    result = CliRunner().invoke(
        experts.cli, ["train", "base", "rows.jsonl", "out", "--steps", "12"], input="n\n", catch_exceptions=False
    )

    assert "Start these 2 jobs?" in result.output
    assert result.output.count("12 steps") >= 2
    assert not Path("out").exists()
