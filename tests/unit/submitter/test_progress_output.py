"""A job's progress is a bar on a terminal and plain lines in a pipe. A stranger's text is never markup."""

from __future__ import annotations

from dataclasses import replace

import pytest
from sentinel_market.cli.job_output import ProgressPrinter

from sentinel_market.cli.common import CommandContext
from sentinel_market.submitter import Client, JobProgress


def print_progress() -> None:
    with ProgressPrinter(CommandContext()) as printer:
        for step in range(1, 101):
            printer.show(JobProgress(steps=100, step=step, loss=2.0, notes=("[red]x[/blue] :bug: \x1b[2J",)))


def test_a_pipe_gets_about_ten_plain_lines(capsys: pytest.CaptureFixture[str]) -> None:
    print_progress()
    output = capsys.readouterr().out
    assert "\x1b" not in output and output.count("[red]x[/blue] :bug: \\x1b[2J\n") == 1
    assert output.count("/100") == 11 and output.endswith("step 100/100  loss 2.000\n")


def test_a_wait_gets_one_line_each_time_it_changes(capsys: pytest.CaptureFixture[str]) -> None:
    with ProgressPrinter(CommandContext()) as printer:
        for wait in ("first", "first", "second \x1b[2J", None, "first"):
            printer.show(JobProgress(steps=100, wait=wait))
    assert capsys.readouterr().out.splitlines() == ["first", "second \\x1b[2J", "first"]


def test_watching_gives_one_line_for_each_event_in_their_order(monkeypatch: pytest.MonkeyPatch) -> None:
    waiting = JobProgress(steps=2, wait="waiting")
    first = JobProgress(steps=2, step=1, loss=3.0, held_out=((0, 4.0),), notes=("a note",))
    last = replace(first, step=2, loss=2.0, held_out=((0, 4.0), (2, 1.0)))
    reports = [waiting, waiting, first, replace(first, seconds_left=9), last, replace(last, recorded=2, paid=5)]
    monkeypatch.setattr(Client, "follow", lambda *_: iter(reports))
    expected = ["waiting", "4.000", "3.000", "a note", "2.000", "1.000"]
    assert all(part in line for part, line in zip(expected, Client().watch(1), strict=True))


def test_a_terminal_gets_a_bar(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    print_progress()
    output = capsys.readouterr().out
    assert "━" in output and "step 57/100" in output
    assert "\x1b[2J" not in output and output.count("[red]x[/blue] :bug: \\x1b[2J\n") == 1
