"""Prints a job's progress and result for `sentinel tune` and `sentinel job`.

A terminal gets a progress bar, and a pipe gets plain lines. The result is read from the receipt.
"""

from __future__ import annotations

import math
import shlex
import sys
import textwrap
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Self

import click
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn
from rich.text import Text

from sentinel_market.cli.common import CommandContext
from sentinel_market.cli.output import format_paragraph
from sentinel_market.submitter import JobProgress, Quote
from sentinel_market.submitter.progress import describe_changes
from sentinel_market.submitter.receipt import BEST_FOLDER, ResultReceipt, TaskMetric
from sentinel_market.train.evaluation.metrics import AnswerComparison
from sentinel_market.train.evaluation.rewards import SampledGroup
from sentinel_market.utils.text import escape_controls

_PROGRESS_LINES: Final = 10
_MAX_SILENT_SECONDS: Final = 30.0
_LABEL_COLUMNS: Final = 12
_SAMPLE_COLUMNS: Final = 80
_MAX_PROMPT_CHARACTERS: Final = 200
_MAX_ANSWER_CHARACTERS: Final = 2000


def print_line(context: CommandContext, text: str = "") -> None:
    """Print a line. With --json it goes to the standard error, because the standard output is kept for the result."""
    with suppress(OSError):  # A closed terminal or pipe must not end the command before the model is saved.
        click.echo(text, err=context.as_json)


class ProgressPrinter:
    """Prints what is new in a job's progress: each held-out loss, each note, each wait, and about ten lines of steps.

    A long job gets more lines, because a new step is also printed after 30 silent seconds.
    Inside a `with` block on a terminal, a progress bar takes the place of the lines of steps.
    """

    def __init__(self, context: CommandContext) -> None:
        self._context = context
        self._bar: Progress | None = None
        self._previous = JobProgress(steps=0)
        self._printed_step = 0
        self._printed_at = -math.inf

    def __enter__(self) -> Self:
        console = Console(markup=False, highlight=False, emoji=False)
        if not self._context.as_json and sys.stdout.isatty() and console.is_interactive:
            label = TextColumn("{task.description}", markup=False)
            self._bar = Progress(BarColumn(), label, console=console, auto_refresh=False, redirect_stdout=False)
            self._bar.add_task("", total=None)
            with suppress(OSError):
                self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            with suppress(OSError):
                self._bar.stop()
            self._bar = None

    def show(self, progress: JobProgress) -> None:
        """Print what has changed since the last call."""
        if self._bar is not None:
            (task,) = self._bar.task_ids
            description = str(replace(progress, wait=None))
            self._bar.update(task, description=description, completed=progress.step, total=progress.steps)
            with suppress(OSError):
                self._bar.refresh()
        with_step = self._bar is None and self._is_step_due(progress)
        if with_step:
            self._printed_step = progress.step
            self._printed_at = time.monotonic()
        for line in describe_changes(self._previous, progress, with_step=with_step):
            self._print(line)
        if progress.sample and progress.sample != self._previous.sample:
            self._print(_describe_group(progress.sample))
        self._previous = progress

    def _is_step_due(self, progress: JobProgress) -> bool:
        """A line is due after each tenth of the job, at its last step, and after a long silence."""
        if progress.loss is None or progress.step <= self._printed_step:
            return False
        is_due = progress.step >= min(progress.steps, self._printed_step + progress.steps / _PROGRESS_LINES)
        return is_due or time.monotonic() - self._printed_at > _MAX_SILENT_SECONDS

    def _print(self, text: str) -> None:
        if self._bar is None:
            print_line(self._context, text)
            return
        with suppress(OSError):
            self._bar.console.print(Text(text), soft_wrap=True)


def show_answers(
    context: CommandContext, comparisons: Sequence[AnswerComparison], metrics: Sequence[TaskMetric] = ()
) -> None:
    """Print answers before and after training, and the task metrics."""
    paragraphs = []
    for comparison in comparisons:
        answers = {"reference": comparison.expected} if comparison.expected else {}
        answers |= {"before": comparison.before, "after": comparison.after}
        answers |= {label: f"{answers[label]} [token limit]" for label in comparison.cut_off}
        paragraphs.append(_format_sample("Prompt", comparison.prompt, answers))
    if metrics:
        paragraphs.append("\n".join(f"Metric {escape_controls(metric.grader)}: {metric}." for metric in metrics))
    for paragraph in paragraphs:
        print_line(context, f"\n{paragraph}")


def show_result(context: CommandContext, folder: Path, receipt: ResultReceipt) -> None:
    """Print the losses, the warnings, and how to use the folder."""
    lines = ["", *_describe_losses(receipt)]
    lines += map(format_paragraph, receipt.warnings())
    steps_before = receipt.spec.start.steps  # These are the steps of the earlier jobs that this one continues.
    total_steps = steps_before + receipt.spec.training.steps
    lines.append(f"The model after step {steps_before + receipt.steps} of {total_steps} is in {folder}")
    if receipt.has_best:
        lines.append(f"The best validation result came from an earlier checkpoint, which is in {folder / BEST_FOLDER}")
    lines.append(f'Try it: sentinel generate {shlex.quote(str(folder))} "your prompt"')
    print_line(context, "\n".join(lines))


def result_json(folder: Path, receipt: ResultReceipt) -> dict[str, Any]:
    """Return what --json prints for a result."""
    return {
        "job": None if receipt.local else receipt.job_number,
        "steps": receipt.steps,
        "steps_before": receipt.spec.start.steps,
        "first_loss": receipt.first_loss,
        "last_loss": receipt.last_loss,
        "held_out": [{"steps": point.steps, "loss": point.loss} for point in receipt.held_out],
        "accuracy": None if receipt.has_rewards else receipt.accuracy,
        "held_out_reward": receipt.accuracy if receipt.has_rewards else None,
        "metrics": receipt.metrics,
        "warnings": receipt.warnings(),
        "result": str(folder),
    }


def quote_json(quote: Quote) -> dict[str, Any]:
    """Return what --json prints for a quote that was not started."""
    return {
        "started": False,
        "steps": quote.spec.training.steps,
        "device": quote.workload.machines.worker.device,
        "verifier_device": quote.workload.machines.verifier.device,
        "seconds": quote.seconds,
        "cost": str(quote.cost),
        "budget": str(quote.budget),
        "verifiers": quote.options.verifiers,
        "warnings": quote.warnings,
        "job": quote.spec,
        "data": quote.prepared.report.to_json() if quote.prepared else None,
    }


def _describe_group(group: SampledGroup) -> str:
    answers = {"reference": group.reference} if group.reference else {}
    answers |= {f"got {reward:.2f}": text for text, reward in (group.worst, group.best)}
    text = _format_sample(f"Step {group.step}", group.prompt, answers)
    if group.flat_groups:
        text += f"\n  {group.flat_groups} of {group.num_groups} groups had equal rewards, and so no gradient."
    return text


def _describe_losses(receipt: ResultReceipt) -> list[str]:
    before, after = receipt.initial_held_out_loss, receipt.held_out_loss
    losses_by_name = {
        "Training": {"at first": receipt.first_loss, "at the end": receipt.last_loss},
        "Held-out": {"before": before, "after": after},
    }
    lines = []
    for name, losses in losses_by_name.items():
        known = {when: loss for when, loss in losses.items() if loss is not None}
        values = [f"{1 - loss if receipt.has_rewards else loss:.3f} {when}" for when, loss in known.items()]
        if values:
            lines.append(f"{name} {'reward' if receipt.has_rewards else 'loss'}: {', '.join(values)}.")
    if receipt.accuracy is not None and not receipt.has_rewards:
        lines.append(f"Held-out pairs ranked correctly: {100 * receipt.accuracy:.0f} %. Chance is 50 %.")
    if before is not None and after is not None and after > before:
        lines.append("The model got worse. Train again with a lower --learning-rate, or fewer --epochs.")
    return lines


def _format_sample(title: str, prompt: str, answers: Mapping[str, str]) -> str:
    """Return a prompt and its labelled answers as wrapped paragraphs."""
    texts = {title: _shorten(prompt, _MAX_PROMPT_CHARACTERS)}
    texts |= {f"  {label}": _shorten(text, _MAX_ANSWER_CHARACTERS) for label, text in answers.items()}
    return "\n".join(
        textwrap.fill(f"{label:{_LABEL_COLUMNS - 1}} {text}", _SAMPLE_COLUMNS, subsequent_indent=" " * _LABEL_COLUMNS)
        for label, text in texts.items()
    )


def _shorten(text: str, max_characters: int) -> str:
    """Return a text as one line. A long one loses its middle, because questions and results come at the end."""
    line = escape_controls(" ".join(text.split()))
    half = max_characters // 2
    return line if len(line) <= max_characters else f"{line[:half]} [...] {line[-half:]}"
