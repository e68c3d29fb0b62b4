"""Report a finished run from its folder. This needs no network, and repeats only the steps whose files are missing."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from pydantic import BaseModel

import sentinel_market
from lab.demo.open_run.money import Money
from lab.demo.real_run.figure import draw_figure
from lab.demo.real_run.inputs import MODEL, RECIPE, STEP_TOKENS, TRAIN, VALIDATION
from lab.demo.real_run.summary import SUMMARY_FILE, Summary
from sentinel_market.cli.output import format_table
from sentinel_market.train.evaluation.inference import generate_text
from sentinel_market.train.output.record import RECORD_FILE, read_record
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import FatalError, UserError
from sentinel_market.utils.files import write_atomically

SWARM: Final = "swarm"
LOCAL: Final = "local"
_PROMPTS: Final = ("It was", "She could not", '"I am')
_SAMPLE_TOKENS: Final = 40


class Quality(BaseModel):
    """A model's loss in nats on all validation text, and its first sample for each prompt."""

    loss: float
    samples: list[str]


def list_local_arguments(folder: Path, steps: int) -> list[str]:
    """Return the arguments of `sentinel` that train one replica with the swarm's recipe and optimizer."""
    arguments = ["tune", str(folder / MODEL), str(folder / TRAIN), f"--validation={folder / VALIDATION}", *RECIPE]
    return [*arguments, f"--steps={steps}", "--optimizer=muon", f"--out={folder / LOCAL}", "--local", "--yes"]


def take_screenshot(folder: Path, url: str) -> None:
    """Save the run's page. The first call records the coordinator's answers, and later calls replay them."""
    script = Path(__file__).with_name("screenshot.mjs")
    command = ["node", str(script), shutil.which("chromium") or "chromium", url]
    if subprocess.run(command, cwd=folder, check=False).returncode:
        raise FatalError(f"Chromium has taken no screenshot of {url}; see its error above")


def read_finished(folder: Path) -> tuple[Summary, Money]:
    """Return a run's raw results. Raises UserError unless its swarm has finished."""
    file = folder / SUMMARY_FILE
    summary = Summary.model_validate_json(file.read_bytes()) if file.exists() else Summary()
    if summary.money is None:
        raise UserError(f"{folder} has no finished run; name a folder that `make real-run` has completed")
    return summary, summary.money


def write_report(folder: Path, summary: Summary, money: Money) -> str:
    """Write report.txt and the pictures, and return the report. Raises FatalError if a command fails."""
    if not (folder / LOCAL / RECORD_FILE).exists():
        command = [sys.executable, "-m", "sentinel_market", *list_local_arguments(folder, summary.steps)]
        if subprocess.run(command, stdout=sys.stderr, check=False).returncode:
            raise FatalError(f"the local run has failed; go on with --report {folder}")
    if not (folder / "page-run.png").exists():
        take_screenshot(folder, summary.page_url)
    points = read_record(folder / LOCAL).validation
    local_losses = {point.steps: point.loss for point in points if point.loss is not None}
    write_atomically(folder / "real-run.svg", draw_figure(summary, local_losses))

    paragraphs = [_describe_model(folder, SWARM), _describe_model(folder, LOCAL)]
    paragraphs += [_describe_jobs(summary), _describe_bill(summary), money.describe()]
    report = "\n\n".join(paragraphs)
    write_atomically(folder / "report.txt", report + "\n")
    return report


def _describe_model(folder: Path, name: str) -> str:
    model = folder / name
    file = folder / f"{name}.json"
    if not file.exists():  # Samples are random. The first ones are kept, so that nobody picks them.
        loss = sentinel_market.evaluate(model, str(folder / VALIDATION)).loss
        assert loss is not None
        samples = [generate_text(model, prompt, max_tokens=_SAMPLE_TOKENS).transcript for prompt in _PROMPTS]
        write_atomically(file, Quality(loss=loss, samples=samples).model_dump_json(indent=2))
    quality = Quality.model_validate_json(file.read_bytes())
    steps = read_record(model).end.steps
    title = f"{name}: {steps:,} steps, {steps * STEP_TOKENS:,} tokens, validation loss {quality.loss:.3f}"
    return "\n  ".join([title, *map(repr, quality.samples)])


def _describe_jobs(summary: Summary) -> str:
    lines = []
    for number, job in enumerate(summary.jobs, start=1):
        num_updates = sum(map(len, job.rounds))
        pay = ", ".join(f"{steps:,} {state}" for state, steps in job.pay.items() if steps)
        lines += [
            f"Job {number}: {job.recorded_steps:,} of {job.planned_steps:,} steps in {len(job.rounds)} rounds.",
            f"  {num_updates} updates, and {job.proven_audits} of {job.owed_audits} owed audits. Steps: {pay}.",
        ]
        for name, trigger in job.findings.items():
            lines.append(f"  {name} failed an audit ({trigger}), and lost {show_amount(job.lost_stake.get(name, 0))}.")
    lines += [
        f"Workers sent the coordinator {summary.uploaded_bytes:,} bytes, and got {summary.coordinator_bytes:,}.",
        f"S3 served {summary.store_bytes:,} bytes. {summary.num_cuts} connections were cut.",
    ]
    return "\n".join(lines)


def _describe_bill(summary: Summary) -> str:
    bill = summary.jobs[-1].cost
    rows = [(part, show_amount(quoted), show_amount(bill[part])) for part, quoted in summary.quoted_cost.items()]
    accepted_at = max(event.time for event in summary.events if event.steps == 0)
    trained_at = min(event.time for event in summary.events if event.steps == summary.steps)
    rows.append(("steps", f"{summary.jobs[0].planned_steps:,}", f"{summary.steps:,}"))
    rows.append(("minutes", f"{summary.quoted_seconds / 60:.0f}", f"{(trained_at - accepted_at) / 60:.0f}"))
    return format_table(("", "QUOTE", "BILL"), rows)
