"""Every command in the documentation runs. `tests/support/pages.py` explains how, and which comments a page can use.

The commands keep their model names: a private cache of the hub holds a tiny model under each name. The data files are
small, so a job has few steps. `make test-docs` runs all pages, and `make test` only the README.
"""

import json
import os
import re
import shlex
import shutil
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import click
import pytest

from sentinel_market.cli.main import cli
from sentinel_market.engine.models.folder import describe_folder
from sentinel_market.engine.models.store import add_base_model, mark_public
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.utils.settings import environment_without_settings
from testbed.models import write_model
from tests.support.pages import Step, Terminal, read_steps
from tests.support.shared_network import assert_no_verifier_has_crashed
from tests.support.tutorial import TUTORIAL

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]

ROOT = Path(__file__).parents[2]
MODELS = ["HuggingFaceTB/SmolLM2-135M-Instruct", "HuggingFaceTB/SmolLM2-135M"]
REVISION = "1" * 40
ADDRESS = "0x" + "12" * 20


def list_pages() -> list[Any]:
    """Return all pages that have commands. Those that CI leaves out have the mark `docs`."""
    paths = sorted([*ROOT.glob("docs/*.md"), *ROOT.glob("docs/reference/*.md")])
    paths.remove(TUTORIAL)  # test_tutorial.py runs it.
    with_commands = [path for path in paths if re.search(r"^```(sh|python)$", path.read_text(), re.MULTILINE)]
    names = [path.relative_to(ROOT).as_posix() for path in with_commands]
    readme = pytest.param("README.md", marks=pytest.mark.quick)
    return [readme, *(pytest.param(name, marks=pytest.mark.docs) for name in names)]


def write_hub_cache(folder: Path) -> None:
    """Write a cache of the Hugging Face hub in which each of `MODELS` is a tiny model."""
    for name in MODELS:
        repository = folder / "hub" / f"models--{name.replace('/', '--')}"
        byte_tokenizer().save_pretrained(write_model(repository / "snapshots" / REVISION))
        (repository / "refs").mkdir()
        (repository / "refs" / "main").write_text(REVISION)


def mark_models_as_public(hub_folder: Path, cache_home: Path) -> None:
    """Store the tiny models as if they had been downloaded without a token, so that they serve strangers' jobs."""
    with patch.dict(os.environ, XDG_CACHE_HOME=str(cache_home)):
        for snapshot in hub_folder.glob(f"hub/*/snapshots/{REVISION}"):
            (file,) = describe_folder(snapshot, snapshot.name).files
            mark_public(add_base_model(snapshot), file)


def write_reader_files(folder: Path) -> None:
    """Write the files of a checkout that the pages use, with smaller datasets. A page must create any other."""
    (folder / ".venv").symlink_to(sys.prefix)
    for name in ("examples", "docs", "contracts"):
        shutil.copytree(ROOT / name, folder / name)

    answers = {f"What is {number} + 1?": str(number + 1) for number in range(6)}
    answers |= {f"Paint door {number}.": "Done." for number in range(6)}
    chats = [
        {"messages": [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]}
        for prompt, answer in answers.items()
    ]
    for name in ("chat/train.jsonl", "commands/train.jsonl"):
        assert (ROOT / "examples" / name).is_file()
        (folder / "examples" / name).write_text("".join(json.dumps(row) + "\n" for row in chats))
    (folder / "CONTRIBUTING.md").write_text("".join(f"Day {day} was cold and long.\n" for day in range(120)))


def create_terminal(folder: Path) -> Terminal:
    """Return the shell of a reader who has a new home, and cannot reach the hub."""
    write_hub_cache(folder / "huggingface")
    write_reader_files(folder)
    (folder / "home").mkdir()
    mark_models_as_public(folder / "huggingface", folder / "home" / ".cache")
    environment = environment_without_settings() | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "HOME": str(folder / "home"),
        "XDG_CACHE_HOME": str(folder / "home" / ".cache"),
        "XDG_CONFIG_HOME": str(folder / "home" / ".config"),
        "HF_HOME": str(folder / "huggingface"),
        "HF_HUB_CACHE": str(folder / "huggingface" / "hub"),
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        "ADDRESS": ADDRESS,
    }
    return Terminal(folder, environment)


def parse_command(line: str) -> None:
    """Raise click.UsageError if `line` is a `sentinel` command with a subcommand or an option that does not exist."""
    match = re.match(r"(?:\w+=\S* +)*sentinel (.*)", line)
    if match is None:
        return
    arguments = shlex.split(match[1])
    command: click.Command = cli
    while isinstance(command, click.Group):
        _, subcommand, arguments = command.resolve_command(click.Context(command), arguments)
        assert subcommand is not None
        command = subcommand
    command.make_context(command.name, arguments)


@pytest.mark.live
@pytest.mark.parametrize("page", list_pages())
def test_the_commands_of_a_page_run(page: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    steps = list(read_steps((ROOT / page).read_text(encoding="utf-8")))
    not_run = [step for step in steps if step.kind == "not run"]
    for step in not_run:
        parse_command(step.text)

    with closing(create_terminal(tmp_path)) as terminal:
        for step in steps:
            terminal.perform(step)
        terminal.stop_background()
    if page == "README.md":
        assert_no_verifier_has_crashed(tmp_path / "home" / ".sentinel")

    num_run = sum(step.kind == "shell" for step in steps)
    with capsys.disabled():
        click.echo(f"\n{page}: {num_run} commands run, {len(not_run)} not run")
        for step in not_run:
            click.echo(f"  {step.text.splitlines()[0][:60]}: {step.argument}")


@pytest.mark.parametrize("line", ["sentinel tnue model data", "sentinel network up --shar3 market.example"])
def test_a_wrong_command_is_noticed_even_if_it_is_not_run(line: str) -> None:
    with pytest.raises(click.UsageError):
        parse_command(line)


@pytest.mark.parametrize("line", ["echo the cause && false", "echo the cause # sentinel run worker alice"])
def test_a_command_that_fails_or_ends_too_early_fails_its_page(line: str, tmp_path: Path) -> None:
    with closing(Terminal(tmp_path, os.environ)) as terminal, pytest.raises(AssertionError, match="\nthe cause"):
        terminal.perform(Step("shell", line))
