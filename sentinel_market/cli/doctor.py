"""`sentinel doctor`: run `worker.device_check`, print its report, and write it to a file."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from sentinel_market.cli.common import CommandContext, command, device_option
from sentinel_market.cli.output import format_fields, format_table, to_json
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.role_packages import prefer_role_packages

if TYPE_CHECKING:
    from worker.device_check import DeviceReport

_SHOWN_DIGITS: Final = 16


@command("doctor", example="sentinel doctor\nsentinel doctor --device cuda --burn-in 10", checks_pins=True)
@device_option
@click.option(
    "--burn-in",
    "burn_in_minutes",
    type=click.FloatRange(min=0),
    default=0,
    metavar="MINUTES",
    help="Repeat a large step for this long, and fail at the first digest that differs.",
)
@click.option("--no-compile", is_flag=True, help="Do not compile the portable class's faster kernels after the check.")
def doctor(context: CommandContext, *, device: str | None, burn_in_minutes: float, no_compile: bool) -> int:
    """Check that a device repeats its bits, and measure its speed. Exits with code 2 on a problem."""
    prefer_role_packages()
    from sentinel_market.engine.compute.device import choose_device
    from worker.device_check import check_compiled_kernels, check_device

    device = device or choose_device()
    duration = f"{burn_in_minutes:g} minutes and a few more" if burn_in_minutes else "a few minutes"
    click.echo(f"Running each kind of training step on {device}. That takes {duration}.", err=True)
    report = check_device(device, burn_in_seconds=60 * burn_in_minutes)
    path = context.settings.home / f"device-report-{device.replace(':', '-')}.json"
    if report.ok and report.implementation is not None and not no_compile:
        click.echo(f"{device} has passed all checks. Compiling is next, which Ctrl-C or --no-compile skips.", err=True)
        _write_report(report, path)
        report = check_compiled_kernels(device, report, burn_in_seconds=60 * burn_in_minutes)
    context.print_result(to_json(report), _describe_device(report))  # Print first, because writing the file may fail.
    _write_report(report, path)
    return 0 if report.ok else 2


def _write_report(report: DeviceReport, path: Path) -> None:
    write_atomically(path, json.dumps(to_json(report), indent=2) + "\n")
    click.echo(f"The report is in {path}. It has no paths, user names or keys.", err=True)


def _describe_device(report: DeviceReport) -> str:
    from sentinel_market.engine.compute.device import BACKENDS

    backend = BACKENDS[report.native.kind]
    mark = "" if backend.is_tested else f" ({backend.label}, untested)"
    speeds = [f"{flops / 1e9:,.0f} GFLOP/s {name}" for name, flops in report.flops.items()]
    summary = {"Self-test": report.self_test, "Speed": ", ".join(speeds) or "not measured"}
    lines = [
        f"Native class: {report.native.name}{mark}",
        *(f"  {name}: {value}" for name, value in {"id": report.native.id, **report.fields}.items()),
        f"Portable class: {report.portable.id}",
        "",
        format_fields(summary),
        "",
        format_table(("", "CLASS", "COMPUTATION", "DIGEST", "RESULT"), _format_checks(report)),
        "",
    ]
    if report.ok:
        lines.append("Every machine of the same native class must print the same digests.")
    else:
        lines.append(
            "This device could fail audits, so do not stake with it. Check its cooling, its clock rates and its "
            "memory, and please attach the report to an issue."
        )
    return "\n".join(lines)


def _format_checks(report: DeviceReport) -> list[tuple[str, ...]]:
    """Return a row for each check. The test vectors that match their known digests share a single row."""
    rows: list[tuple[str, ...]] = []
    num_known = 0
    for check in report.checks:
        if check.problem is None and check.num_runs == 1:
            num_known += 1
            continue
        status = "FAIL" if check.problem else "ok"
        result = check.problem or f"{check.num_runs:,} equal runs"
        name = "portable" if check.arithmetic == "portable" else f"native, {check.arithmetic}"
        rows.append((status, name, check.name, check.digest[:_SHOWN_DIGITS], result))
    if num_known:
        rows.append(("ok", "portable", f"{num_known} test vectors", "", "equal to the known digests"))
    return rows
