"""The SENTINEL paper's experiment: three of eight workers in each stage cheat, with and without the checks."""

import argparse
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Final

from lab.bench.paper_figure import draw_losses
from lab.bench.paper_jobs import Run, Setup, train_clean
from lab.harness.tables import print_table
from sentinel_market.protocol.messages import RoundMessage, collect_drops

CASES: Final = {
    "checks": "the EMA check and the loss check, without random replays",
    "audits": "both checks and random replays",
    "control": "no check and no random replay",
}
_FIGURE_CASES: Final = ("checks", "control")


def run_case(case: str, setup: Setup, directory: Path) -> Run:
    """Train the job of one of the `CASES`. Its verifier keeps its files in the directory."""
    run = Run(replace(setup, has_checks=case != "control", has_audits=case == "audits"), directory / case)
    run.train()
    return run


def describe_run(run: Run, clean: Mapping[int, float]) -> dict[str, object]:
    """Return a job's results by the titles of the table's columns. `clean` is a result of `train_clean`."""
    job = run.job
    convicted = run.cheats.keys() & run.list_convicted()
    return {
        "rounds": run.rounds,
        "merged steps": run.merged_steps,
        "validation loss": f"{run.losses[run.merged_steps]:.3f}",
        "clean run of as many steps": f"{clean[run.merged_steps]:.3f}",
        "cheats convicted": f"{len(convicted)} of {len(run.cheats)}",
        "lies merged": f"{run.merged_lies.total()} of {run.lies.total()}",
        "honest dropped": len(set(map(run.identify, job.dropped)) - run.cheats.keys()),
        "honest accused": len(set(map(run.identify, job.reported)) - run.cheats.keys()),
    }


def describe_cheats(run: Run) -> Iterator[dict[str, object]]:
    """Yield what has become of each cheat, by the titles of the table's columns. Steps count from 1 in their round."""
    findings = {run.identify(finding.accused): finding for finding in run.job.findings}
    drops = defaultdict(list)
    for lease, reason in collect_drops(run.job.messages(RoundMessage)).items():
        drops[run.identify(lease)].append(reason.cause)
    for worker, cheat in run.cheats.items():
        yield {
            "stage": worker.slot % run.setup.stages,
            "cheat": cheat,
            "first false step": "" if cheat.kind == "gradient" else cheat.num_honest % run.setup.local_steps + 1,
            "rounds with a lie": run.lies[worker],
            "of them merged": run.merged_lies[worker],
            "causes of its drops": ", ".join(drops[worker]),
            "trigger of its report": findings[worker].trigger if worker in findings else "",
        }


def _print_rows(rows: list[dict[str, object]]) -> None:
    print_table(list(rows[0]), [list(row.values()) for row in rows])


def main() -> None:
    """Run the cases, print their tables, and draw the figure."""
    parser = argparse.ArgumentParser(description=__doc__)
    cases_help = "; ".join(f"{case}: {meaning}" for case, meaning in CASES.items())
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES), help=cases_help)
    for name in ("stages", "replicas", "rounds", "seed"):
        parser.add_argument(f"--{name}", type=int, default=getattr(Setup(), name))
    parser.add_argument("--figure", type=Path, help="the SVG file to write; this adds the two cases that it shows")
    arguments = parser.parse_args()

    setup = Setup(stages=arguments.stages, replicas=arguments.replicas, rounds=arguments.rounds, seed=arguments.seed)
    cases = [case for case in CASES if case in arguments.cases or (arguments.figure and case in _FIGURE_CASES)]
    clean_losses = cache(lambda steps: train_clean(setup, steps))
    runs = {}
    with tempfile.TemporaryDirectory() as directory:
        for case in cases:
            run = runs[case] = run_case(case, setup, Path(directory))
            _print_rows([{"case": case, **describe_run(run, clean_losses(run.merged_steps))}])
            if run.setup.has_checks:
                _print_rows(list(describe_cheats(run)))
    if arguments.figure:
        defended = runs["checks"]
        figure = draw_losses(clean=clean_losses(defended.merged_steps), undefended=runs["control"], defended=defended)
        arguments.figure.write_text(figure, encoding="utf-8")


if __name__ == "__main__":
    main()
