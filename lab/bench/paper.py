"""The SENTINEL paper's experiment: three of eight workers in each stage cheat, with and without each check."""

from __future__ import annotations

import argparse
import math
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from lab.bench.paper_figure import draw_losses
from lab.bench.paper_jobs import Run, Setup, UnverifiedRun, VerifiedRun
from lab.harness.tables import print_table
from sentinel_market.protocol.messages import RoundMessage

CASES: Final = {
    "clean": "no cheats and no verifier",
    "undefended": "cheats and no verifier",
    "ema": "the verifier without random audits",
    "audits": "the verifier with random audits",
    "control": "the verifier without random audits and without the EMA check",
}
_FIGURE_CASES: Final = ("clean", "undefended", "ema")


def start_run(case: str, setup: Setup, directory: Path) -> Run:
    """Return the job of one of the `CASES`. A verifier keeps its files in the directory."""
    if case in ("clean", "undefended"):
        return UnverifiedRun(replace(setup, has_cheats=case == "undefended"))
    setup = replace(setup, replays_periods=case == "audits", has_ema_check=case != "control")
    return VerifiedRun(setup, directory / case)


def train_side_by_side(runs: Mapping[str, Run], *, seconds: float) -> None:
    """Always advance the job that has merged the fewest tokens, so that the jobs can be compared whenever they stop.

    Each job trains at least one round. After that, no round begins once the time is up.
    """
    began_at = time.monotonic()
    active = list(runs)
    while active:
        case = min(active, key=lambda name: runs[name].steps)
        run = runs[case]
        is_late = time.monotonic() - began_at >= seconds
        if run.is_done or (is_late and run.rounds > 0):
            return
        run.advance()
        if run.has_diverged:
            active.remove(case)
        print(f"{time.monotonic() - began_at:5.0f} s  {case}: {_describe_progress(run)}", file=sys.stderr)


def _describe_progress(run: Run) -> str:
    newest_loss = run.losses[max(run.losses)]
    text = f"round {run.rounds}, step {run.steps} of {run.spec.training.steps}, validation loss {newest_loss:.3f}"
    if isinstance(run, VerifiedRun):
        text += f", {len(run.job.dropped)} workers dropped"
    return text


def describe_checks(run: VerifiedRun) -> dict[str, object]:
    """Return what a job's verifier has found and what that has cost, by the titles of the table's columns."""
    job = run.job
    convicted = run.cheats.keys() & run.list_convicted()
    triggers = {finding.accused: finding.trigger for finding in job.findings}
    accused = {*triggers, *job.reported, *job.dropped}
    causes = Counter(triggers.values())
    false_alarms = {message.record.parent for message in job.messages(RoundMessage) if message.flagged}
    return {
        "cheats convicted": f"{len(convicted)} of {len(run.cheats)}",
        "found by": ", ".join(f"{cause} {count}" for cause, count in causes.most_common()),
        "honest accused or dropped": len(accused - run.cheats.keys()),
        "rounds with a false alarm": f"{len(false_alarms)} of {run.rounds}",
        "replays / updates": f"{run.replays} / {run.num_updates}",
    }


def _describe_cheats(run: VerifiedRun) -> Iterator[list[object]]:
    findings = {finding.accused: finding for finding in run.job.findings}
    for worker, cheat in run.cheats.items():
        finding = findings.get(worker)
        cause = f"{finding.trigger}: {finding.details}" if finding else "not found"
        yield [worker.slot % run.setup.stages, cheat, run.lies[worker], cause]


def print_results(runs: Mapping[str, Run]) -> None:
    """Print the losses at the most steps that all jobs have evaluated, and what each verifier has found."""
    steps = min((max(run.losses) for run in runs.values() if not run.has_diverged), default=0)
    losses = []
    for case, run in runs.items():
        loss = "diverged" if run.has_diverged else f"{run.loss_at(steps):.3f}"
        losses.append([case, loss, run.merged_lies, run.rounds])
    print_table(["case", f"validation loss at step {steps}", "false updates merged", "rounds"], losses)

    verified = {case: run for case, run in runs.items() if isinstance(run, VerifiedRun)}
    checks = [{"case": case, **describe_checks(run)} for case, run in verified.items()]
    if checks:
        print_table(list(checks[0]), [list(row.values()) for row in checks])
    if "ema" in verified:
        print_table(["stage", "cheat", "rounds with a lie", "found by"], _describe_cheats(verified["ema"]))


def main() -> None:
    """Run the cases, print their tables, and draw the figure."""
    parser = argparse.ArgumentParser(description=__doc__)
    cases_help = "; ".join(f"{case}: {meaning}" for case, meaning in CASES.items())
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES), help=cases_help)
    for name in ("stages", "replicas", "rounds", "seed"):
        parser.add_argument(f"--{name}", type=int, default=getattr(Setup(), name))
    parser.add_argument("--minutes", type=float, default=math.inf, help="stop training after this time, and report")
    parser.add_argument("--figure", type=Path, help="the SVG file to write; this adds the three cases that it shows")
    arguments = parser.parse_args()
    if arguments.figure and math.isfinite(arguments.minutes):
        parser.error("--figure needs finished jobs, so leave out --minutes")

    setup = Setup(stages=arguments.stages, replicas=arguments.replicas, rounds=arguments.rounds, seed=arguments.seed)
    cases = set(arguments.cases)
    if arguments.figure:
        cases.update(_FIGURE_CASES)
    with tempfile.TemporaryDirectory() as directory:
        runs = {case: start_run(case, setup, Path(directory)) for case in CASES if case in cases}
        train_side_by_side(runs, seconds=60 * arguments.minutes)
        print_results(runs)
    if arguments.figure:
        defended = runs["ema"]
        assert isinstance(defended, VerifiedRun)
        figure = draw_losses(clean=runs["clean"], undefended=runs["undefended"], defended=defended)
        arguments.figure.write_text(figure, encoding="utf-8")


if __name__ == "__main__":
    main()
