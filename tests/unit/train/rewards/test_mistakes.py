"""The usual mistakes with a reward function are found early, and each message has a way out."""

from __future__ import annotations

from pathlib import Path

import pytest

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from testbed.models import write_model
from tests.support.command_line import CommandLine
from tests.unit.submitter.support import write_rows

pytestmark = pytest.mark.slow

_REWARDS = """import string

calls = []


def letters(completions, **kwargs):
    return [sum(map(text.count, string.ascii_letters)) for text in completions]


def crash(completions, **kwargs):
    calls.append(1)
    return [1 / (len(calls) < 4)] * len(completions)


def typo(completions, levle, **kwargs): ...


def closed(completions, level): ...
"""
_TUNE = ("tune", "base", "rows.jsonl", "--steps", "2", "-y")
_GRPO = (*_TUNE, "--objective", "grpo", "--max-tokens", "2", "--group-size", "2", "--batch-size", "2")


@pytest.fixture
def sentinel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    monkeypatch.chdir(tmp_path)
    byte_tokenizer().save_pretrained(write_model(tmp_path / "base"))
    write_rows(Path("rows.jsonl"), [{"prompt": f"Say {n}.", "level": n} for n in range(40)])
    Path("mine.py").write_text(_REWARDS)
    return CommandLine(tmp_path / "home")


def _output(sentinel: CommandLine, *arguments: str, code: int = 2) -> str:
    return " ".join(sentinel(*arguments, code=code).output.split())


@pytest.mark.parametrize("function", ["typo", "closed"])
def test_wrong_parameters_are_found_before_training(sentinel: CommandLine, function: str) -> None:
    output = _output(sentinel, *_GRPO, "--reward", f"mine.py:{function}", "--dry-run")
    assert f"{function} (mine.py, line" in output
    assert "cannot be called" in output
    assert "level" in output


def test_data_without_answers(sentinel: CommandLine) -> None:
    assert "--objective grpo" in _output(sentinel, *_TUNE, "--dry-run")
    assert "see the reference" not in _output(sentinel, *_GRPO, "--reward", "mine.py:letters", "--dry-run", code=0)


def test_the_ways_on_after_a_crash(sentinel: CommandLine) -> None:
    output = _output(sentinel, *_GRPO, "--reward", "mine.py:letters", "--reward", "mine.py:crash", "--out", "out")
    assert "ZeroDivisionError" in output
    assert "the same command resumes" in output
    assert "Step 1 Say" in output

    resume = ("job", "continue", "out", "--out", "more", "-y")
    assert "each function with --reward" in _output(sentinel, *resume, "--reward", "mine.py:crash", "--dry-run")
    output = _output(sentinel, *resume)
    assert "mine.py:letters" in output
    output = _output(sentinel, *resume, "--reward", "mine.py:letters", "--reward", "mine.py:typo", "--dry-run")
    assert "cannot be called" in output
    output = _output(sentinel, *resume, "--reward", "mine.py:letters", "--reward", "mine.py:crash", "--dry-run", code=0)
    assert "Nothing was started" in output
