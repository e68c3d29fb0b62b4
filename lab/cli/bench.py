"""``sentinel-lab bench``: the whole detection table, its figures and plots."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from lab.cli import bench_cost
from lab.cli.sim import JOBS, JSON_FILE, base_settings, carry_out, mesh_options, write_pages
from sentinel_market.cli.common import App, verb

QUICK_ATTACKS: Final = ("zeros", "sign_flip", "identity", "noise")


@click.group()
def bench() -> None:
    """Measurements that the documentation quotes."""


@verb(
    bench,
    "detect",
    json_flag=False,
    example="""
    sentinel-lab bench detect --json runs/detect.jsonl --big
    sentinel-lab bench detect --quick --json runs/quick.jsonl
    """,
)
@click.option(
    "--attack", "names", metavar="NAME,...", multiple=True, help="Only these attacks; may be repeated.  [default: all]"
)
@click.option("--seeds", type=click.IntRange(1, 100), help="Seeds of the table.  [default: 3]")
@click.option("--clean-runs", type=click.IntRange(0, 1000), help="Clean runs for the false-ban bound.  [default: 20]")
@click.option("--big", is_flag=True, help="Also 8 x 16 = 128 workers at 25 % and 11 x 16 = 176 at 37.5 %.")
@click.option("--next-everywhere", is_flag=True, help="The next strength on every seed, not on the first alone.")
@click.option(
    "--conditions/--no-conditions",
    default=True,
    show_default=True,
    help="Also honest workers that differ, or whose work changes, under the default policy.",
)
@mesh_options
@JOBS
@JSON_FILE
def detect(
    _app: App,
    names: tuple[str, ...],
    seeds: int | None,
    clean_runs: int | None,
    big: bool,
    next_everywhere: bool,
    conditions: bool,
    quick: bool,
    jobs: int,
    file: Path | None,
    **given: Any,
) -> int:
    """Every attack, in each direction: climb its strengths until they hurt, then try each policy against it.

    Takes hours; with --quick few attacks, one seed, a small mesh: whether it works, no figures. FILE.jsonl grows by a
    line a finished run, and the same command goes on where it stopped.
    """
    from lab.sim.conditions import CONDITIONS
    from lab.sim.plan import ABLATIONS, bench_plan
    from lab.sim.specs import all_rows, rows_of, split_names

    wanted = split_names(names) or list(QUICK_ATTACKS if quick else ())
    # Each name is looked at, so that an unknown one is told from one that is left out.
    rows = rows_of(wanted, strength="ladder") if wanted else all_rows()
    plan = bench_plan(
        base_settings(quick, given),
        rows,
        seeds=seeds or (1 if quick else 3),
        big=big,
        next_everywhere=next_everywhere,
        clean_runs=(2 if quick else 20) if clean_runs is None else clean_runs,
        ablations=ABLATIONS[:2] if quick else ABLATIONS,
        conditions=CONDITIONS if conditions else (),
        condition_seeds=int(quick),
    )
    return carry_out(plan, file, jobs)


@verb(bench, "report", example="sentinel-lab bench report runs/detect.jsonl")
@click.argument("path", metavar="FILE.jsonl", type=click.Path(path_type=Path))
def report(app: App, path: Path) -> None:
    """Write the page and the plots of a measurement again, and say which figures hold."""
    from lab.lines import read_lines
    from lab.sim.cell import Cell
    from lab.sim.figures import figures
    from lab.sim.resume import Record
    from lab.sim.table import summary

    record = Record(read_lines(path, Cell.from_json)[0])
    written = write_pages(path, record)
    found = figures(record.all())
    app.emit(
        {
            "cells": len(record.cells),
            "files": [str(one) for one in written],
            "figures": [
                {"number": one.number, "title": one.title, "holds": one.holds, "lines": one.lines} for one in found
            ],
        },
        summary(found) + f"\n\nwrote {', '.join(str(one) for one in written)}",
    )


@verb(bench, "real", example="sentinel-lab bench real runs/real")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--model", help="Name on the model hub, or a folder. Use a FOLDER for one model.  [default: SmolLM2-135M]"
)
@click.option("--frames", type=click.IntRange(0), default=20_000, show_default=True, help="Honest frames to record.")
@click.option("--attacks/--no-attacks", default=True, show_default=True, help="Try the attacks that FOLDER lacks.")
@click.option("--first-run", type=click.IntRange(0), default=0, help="Leave out earlier runs, measured elsewhere.")
def real(app: App, folder: Path, model: str | None, frames: int, attacks: bool, first_run: int) -> None:
    """Honest flags and every attack on a real model: LoRA, 2 stages, 64 tokens a sequence.

    Takes about three hours of one core, and 3 GB in FOLDER. The same command goes on where it stopped. With --frames 0
    --no-attacks it only prints the tables of what is there.
    """
    from lab.attacks import names
    from lab.bench.real import attack_table, honest_table
    from lab.bench.recording import MODEL, Recording, real_model

    found = real_model(model or MODEL)
    tables = {
        "honest": honest_table(found, folder, frames, first_run),
        "attacks": attack_table(Recording(found, folder, 0), names() if attacks else (), partial(click.echo, err=True)),
    }
    app.emit(tables, "\n\n".join(tables.values()))


bench_cost.add_to(bench)
