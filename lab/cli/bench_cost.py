"""``sentinel-lab bench cost``, ``plain``, ``traffic`` and ``check``: what verification costs."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from sentinel_market.cli.common import App, verb


def add_to(bench: click.Group) -> None:
    """Register the verbs."""

    @verb(
        bench,
        "cost",
        json_flag=False,
        example="sentinel-lab bench cost --json runs/cost.jsonl\nsentinel-lab bench cost --mode default --rounds 1",
    )
    @click.option("--seed", type=click.IntRange(0, 2**31), default=0, show_default=True, help="Model and data.")
    @click.option("--rounds", type=click.IntRange(1, 100), default=3, show_default=True, help="Runs of each pair.")
    @click.option(
        "--mode",
        "modes",
        multiple=True,
        type=click.Choice(["unverified", "screen", "default", "duplicated"]),
        help="Only this one; may be repeated. Default: all.",
    )
    @click.option("--dim", type=click.IntRange(64, 8192), default=512, show_default=True, help="Hidden width.")
    @click.option("--seq-len", type=click.IntRange(8, 8192), default=256, show_default=True, help="Tokens a sequence.")
    @click.option("--microbatch-size", type=click.IntRange(1, 1024), default=8, show_default=True, help="Sequences.")
    @click.option("--stages", type=click.IntRange(2, 64), default=3, show_default=True, help="One layer each.")
    @click.option("--replicas", type=click.IntRange(3, 64), default=3, show_default=True, help="Workers a stage.")
    @click.option("--seats", type=click.IntRange(1, 16), default=3, show_default=True, help="Verifiers.")
    @click.option("--microbatches", type=click.IntRange(1, 4096), default=12, show_default=True, help="A step.")
    @click.option("--warmup", type=click.IntRange(1, 1000), default=14, show_default=True, help="Steps not counted.")
    @click.option("--steps", type=click.IntRange(1, 1000), default=5, show_default=True, help="Steps counted.")
    @click.option("--audit-ppm", type=click.IntRange(1, 10**6), default=10_000, show_default=True, help="Audit share.")
    @click.option(
        "--apart", is_flag=True, help="One mode after the other: for sizes of which two do not fit in memory."
    )
    @click.option(
        "--json",
        "file",
        metavar="FILE.jsonl",
        type=click.Path(path_type=Path),
        help="Write a line of JSON a finished run.",
    )
    def cost(app: App, rounds: int, modes: tuple[str, ...], file: Path | None, **sizes: Any) -> None:
        """CPU seconds of verification on the live path, against the same processes without it.

        Modes are compared in pairs that take turns step by step: unverified and screen only, unverified and the default
        policy (twice --steps), every unit done twice and the default (a third). The same command goes on where
        FILE.jsonl stops. Exit code 0 whatever the figures say; they are printed with their limits.
        """
        from lab.cost.figures import figures, report
        from lab.cost.live import MODES, CostSettings, measure

        runs = measure(CostSettings(**sizes), rounds, file, app.note, modes or MODES)
        click.echo(report(runs, figures(runs)))

    @verb(bench, "plain", example="sentinel-lab bench plain")
    @click.option("--model", "name", default="HuggingFaceTB/SmolLM2-135M", show_default=True, help="Or a folder.")
    @click.option("--seq-len", type=click.IntRange(8, 8192), default=64, show_default=True, help="Tokens a sequence.")
    @click.option("--microbatch-size", type=click.IntRange(1, 1024), default=2, show_default=True, help="Sequences.")
    @click.option("--microbatches", type=click.IntRange(3, 4096), default=9, show_default=True, help="A step.")
    @click.option("--seconds", type=click.IntRange(0), default=250, show_default=True, help="No step begins later.")
    def plain(app: App, name: str, seq_len: int, microbatch_size: int, microbatches: int, seconds: int) -> None:
        """Speed and memory of LoRA on three workers under four verifiers, against one plain process.

        Speed needs an idle machine, and OMP_NUM_THREADS must not be set. For memory alone, set it to 1.
        """
        from lab.cost.plain import compare
        from sentinel_market.domain.job_settings import ModelSection
        from sentinel_market.models.base import look_up, with_weights

        model = with_weights(look_up(ModelSection(name=name, seq_len=seq_len))[0])
        found = compare(model, microbatches, microbatch_size, seconds, app.note)
        app.emit(asdict(found), "\n".join(found.lines()))

    @verb(bench, "traffic", example="sentinel-lab bench traffic")
    @click.option("--seats", type=click.IntRange(2, 12), multiple=True, help="Numbers of verifiers.  [4, 7, 10]")
    @click.option("--steps", type=click.IntRange(1, 1000), default=5, show_default=True, help="Steps that count.")
    def traffic(app: App, seats: tuple[int, ...], steps: int) -> None:
        """Messages and bytes between all verifiers in one step of a tiny model."""
        from lab.cost.traffic import measure

        found = {str(number): measure(number, steps) for number in seats or (4, 7, 10)}
        lines = ["| seats | agreement, messages | agreement, kB | tensors, messages | tensors, kB |", "|---" * 5 + "|"]
        for number, one in found.items():
            lines.append(
                f"| {number} | {one['agreement_messages']:.0f} | {one['agreement_bytes'] / 1e3:.0f} "
                f"| {one['tensor_messages']:.0f} | {one['tensor_bytes'] / 1e3:.0f} |"
            )
        app.emit(found, "\n".join(lines))

    @verb(bench, "check", example="sentinel-lab bench check\nsentinel-lab bench check --dim 512 --tokens 2048")
    @click.option("--dim", "dims", type=click.IntRange(16, 16384), multiple=True, help="Hidden widths.  [256 .. 4096]")
    @click.option("--tokens", type=click.IntRange(4, 65536), multiple=True, help="Tokens a frame.  [512 .. 8192]")
    def check(app: App, dims: tuple[int, ...], tokens: tuple[int, ...]) -> None:
        """The check of one frame beside the least loop over the same arrays."""
        from lab.cost.check import DIMS, TOKENS, measure_all

        found = measure_all(dims or DIMS, tokens or TOKENS, app.note)
        lines = ["| dim | tokens | least, us | pass, us | check, us | pass / least | check / least | GB/s |"]
        lines.append("|---|---|---|---|---|---|---|---|")
        for one in found:
            lines.append(
                f"| {one.dim} | {one.tokens} | {one.least:.0f} | {one.one_pass:.0f} | {one.check:.0f} "
                f"| {one.one_pass / one.least:.2f} | {one.check / one.least:.2f} | {one.gigabytes:.1f} |"
            )
        app.emit([asdict(one) for one in found], "\n".join(lines))
