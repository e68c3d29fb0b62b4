"""Report a finished run from its folder. This needs no network, and repeats only the steps whose files are missing."""

import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from pydantic import BaseModel, ValidationError

import sentinel_market
from lab.demo.real_run.baselines import BATCH_SIZES, train_baselines
from lab.demo.real_run.cards import compute_share_in_use
from lab.demo.real_run.figure import draw_figure
from lab.demo.real_run.inputs import BATCH_SIZE, SEQ_LEN, VALIDATION
from lab.demo.real_run.summary import SUMMARY_FILE, FinalSummary, JobSummary, Summary
from sentinel_market.cli.output import format_table
from sentinel_market.network.testnet.tools import find_node
from sentinel_market.train.evaluation.inference import generate_text
from sentinel_market.train.output.record import read_record
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import FatalError, UserError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.text import format_count

PIPELINES: Final = "pipelines"
"""The folder of the job's model."""
_PROMPTS: Final = ("It was", "She could not", '"I am')
_SAMPLE_TOKENS: Final = 40


class Quality(BaseModel):
    """A model's loss in nats on all validation text, and its first sample for each prompt."""

    loss: float
    samples: list[str]


def take_screenshot(folder: Path, url: str) -> None:
    """Save the run's page. The first call records the coordinator's answers, and later calls replay them."""
    script = Path(__file__).with_name("screenshot.mjs")
    command = [str(find_node()), str(script), shutil.which("chromium") or "chromium", url]
    if subprocess.run(command, cwd=folder, check=False).returncode:
        raise FatalError(f"Chromium has taken no screenshot of {url}; see its error above")


def read_finished(folder: Path) -> FinalSummary:
    """Return a run's raw results. Raises UserError unless its job has finished."""
    try:
        return FinalSummary.model_validate_json((folder / SUMMARY_FILE).read_bytes())
    except OSError, ValidationError:
        raise UserError(f"{folder} has no finished run; name a folder that `make real-run` has completed") from None


def write_report(folder: Path, summary: FinalSummary) -> str:
    """Write report.txt and the pictures of a finished run, and return the report. Raises FatalError."""
    job, money = summary.job, summary.money
    if (folder / "page.har").exists() and not (folder / "page-run.png").exists():
        take_screenshot(folder, summary.page_url)
    train_baselines(folder, job)
    curves = {}
    paragraphs = []
    for name, batch_size in {PIPELINES: BATCH_SIZE, **BATCH_SIZES}.items():
        points = read_record(folder / name).validation
        curves[name] = {point.steps * batch_size * SEQ_LEN: point.loss for point in points if point.loss is not None}
        paragraphs.append(_describe_model(folder, name, curves[name]))
    write_atomically(folder / "real-run.svg", draw_figure(curves, job.rounds, summary.events, cheat=summary.cheat))

    paragraphs += [_describe_job(job), _describe_cards(summary), _describe_traffic(summary)]
    paragraphs += [_describe_bill(summary), money.describe()]
    report = "\n\n".join(paragraphs)
    write_atomically(folder / "report.txt", report + "\n")
    return report


def _describe_model(folder: Path, name: str, curve: Mapping[int, float]) -> str:
    model = folder / name
    file = folder / f"{name}.json"
    if not file.exists():  # Samples are random. The first ones are kept, so that nobody picks them.
        loss = sentinel_market.evaluate(model, str(folder / VALIDATION)).loss
        assert loss is not None
        samples = [generate_text(model, prompt, max_tokens=_SAMPLE_TOKENS).transcript for prompt in _PROMPTS]
        write_atomically(file, Quality(loss=loss, samples=samples).model_dump_json(indent=2))
    quality = Quality.model_validate_json(file.read_bytes())
    tokens = max(curve)
    title = f"{name}: {tokens:,} tokens, validation loss {curve[tokens]:.3f}, all held-out text {quality.loss:.3f}"
    return "\n  ".join([title, *map(repr, quality.samples)])


def _describe_job(job: JobSummary) -> str:
    num_rounds = sum(bool(round_.stages) for round_ in job.rounds)
    pay = ", ".join(f"{steps:,} {state}" for state, steps in job.pay.items() if steps)
    lines = [
        f"The job is {job.verdict}: {job.recorded_steps:,} of {job.planned_steps:,} steps in {num_rounds} rounds.",
        f"{job.num_updates} updates have {job.mean_update_steps:.1f} steps on average. Steps of all stages: {pay}.",
        f"{job.proven_audits} of {job.owed_audits} owed audits are proven.",
    ]
    for number, round_ in enumerate(job.rounds, start=1):
        notes = [f"{name} has {format_count(count, 'strike')}." for name, count in round_.strikes.items()]
        notes += [f"{name} is dropped: {reason}." for name, reason in round_.dropped.items()]
        if round_.left_out:
            notes.append(f"The merge leaves out {', '.join(round_.left_out)}.")
        if notes:
            lines.append(f"Record {number}: {' '.join(notes)}")
    for name, trigger in job.findings.items():
        lines.append(f"{name} failed an audit ({trigger}), and lost {show_amount(job.lost_stake.get(name, 0))}.")
    return "\n  ".join(lines)


def _describe_traffic(summary: Summary) -> str:
    rows = [(kind, f"{sent:,}", f"{summary.received_bytes[kind]:,}") for kind, sent in summary.sent_bytes.items()]
    table = format_table(("BYTES OF THE WORKERS", "SENT", "RECEIVED"), rows)
    return f"{table}\n{summary.num_cuts} connections were cut."


def _describe_cards(summary: FinalSummary) -> str:
    seconds = summary.training_seconds
    rows = []
    for name, slowdown in summary.slowdowns.items():
        rows.append((name, f"{1 / slowdown:.0%}", f"{summary.busy_seconds[name] / seconds:.0%}"))
    table = format_table(("WORKER", "SPEED", "TIME IN WHICH IT COMPUTES"), rows)
    share = compute_share_in_use(summary.busy_seconds, summary.slowdowns, seconds)
    return f"{table}\nThe job has used {share:.0%} of the cards' capacity."


def _describe_bill(summary: FinalSummary) -> str:
    bill = summary.job.cost
    rows = [(part, show_amount(quoted), show_amount(bill[part])) for part, quoted in summary.quoted_cost.items()]
    rows.append(("minutes", f"{summary.quoted_seconds / 60:.0f}", f"{summary.training_seconds / 60:.0f}"))
    table = format_table(("", "QUOTE", "BILL"), rows)
    gas, earned = show_amount(summary.gas_cost), show_amount(summary.money.verifier_pay - summary.gas_cost)
    return f"{table}\nBy its transactions' receipts, the verifier has spent {gas} on gas, and earned {earned} net."
