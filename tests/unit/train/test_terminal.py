"""A run's progress is a bar on a terminal and plain lines in a pipe. A stranger's text is never markup."""

from dataclasses import replace

import pytest

from sentinel_market.engine.config.metrics import ValidationPoint
from sentinel_market.train.evaluation.progress import TrainProgress
from sentinel_market.train.terminal import ProgressPrinter, Terminal


def print_progress() -> None:
    with ProgressPrinter(Terminal()) as printer:
        for step in range(1, 101):
            printer.show(TrainProgress(steps=100, step=step, loss=2.0, notes=("[red]x[/blue] :bug: \x1b[2J",)))


def test_a_pipe_gets_about_ten_plain_lines(capsys: pytest.CaptureFixture[str]) -> None:
    print_progress()
    output = capsys.readouterr().out
    assert "\x1b" not in output
    assert output.count("[red]x[/blue] :bug: \\x1b[2J\n") == 1
    assert output.count("/100") == 11
    assert output.endswith("step 100/100  loss 2.000\n")


def test_a_wait_gets_one_line_each_time_it_changes(capsys: pytest.CaptureFixture[str]) -> None:
    with ProgressPrinter(Terminal()) as printer:
        for wait in ("first", "first", "second \x1b[2J", None, "first"):
            printer.show(TrainProgress(steps=100, wait=wait))
    assert capsys.readouterr().out.splitlines() == ["first", "second \\x1b[2J", "first"]


def test_events_are_printed_once_and_in_their_order(capsys: pytest.CaptureFixture[str]) -> None:
    waiting = TrainProgress(steps=2, wait="waiting")
    first = TrainProgress(steps=2, step=1, loss=3.0, validation=(ValidationPoint(0, "", 4.0),), notes=("a note",))
    first = replace(first, validation_coverage="9 of 44 sequences")
    last = replace(first, step=2, loss=2.0, validation=(*first.validation, ValidationPoint(2, "", 1.0)))
    with ProgressPrinter(Terminal()) as printer:
        for progress in (waiting, waiting, first, replace(first, seconds_left=9), last, last):
            printer.show(progress)
    expected = ["waiting", "4.000", "3.000", "a note", "2.000", "1.000 after step 2, on 9 of 44 sequences"]
    assert all(part in line for part, line in zip(expected, capsys.readouterr().out.splitlines(), strict=True))


def test_a_terminal_gets_a_bar(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    print_progress()
    output = capsys.readouterr().out
    assert "━" in output
    assert "step 57/100" in output
    assert "\x1b[2J" not in output
    assert output.count("[red]x[/blue] :bug: \\x1b[2J\n") == 1
