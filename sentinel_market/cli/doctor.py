"""`sentinel doctor`: prints a table of checks, and a fix for each one that fails.

The checks are in `membership/diagnostics.py`. With `--device`, it runs `worker/device_check.py` instead, which trains
a small model in each precision, and reports the speed and whether the steps pass a verifier's audit.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from sentinel_market.cli.common import CommandContext, command
from sentinel_market.cli.output import format_table
from sentinel_market.utils.errors import UserError

DEVICE_CHECK_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"


@command(
    "doctor",
    example="sentinel doctor\nsentinel doctor alice --job 1 --json\nsentinel doctor --device cuda",
)
@click.argument("name", required=False)
@click.option("--job", "number", type=int, help="Check that this machine can serve the job.")
@click.option("--device", help="Check only this device, such as cuda: its audits and its speed in each precision.")
@click.option("--model", default=DEVICE_CHECK_MODEL, show_default=True, help="The model that --device trains.")
def doctor(context: CommandContext, name: str | None, *, number: int | None, device: str | None, model: str) -> int:
    """Check this machine and the network, and with NAME an identity. The exit code is 2 if something needs a fix."""
    from sentinel_market.membership.diagnostics import run_checks

    if device is not None:
        if name is not None or number is not None:
            raise UserError("--device checks only the device; run doctor again for NAME or --job")
        return _report_on_device(context, device, model)
    checks = run_checks(context.settings, name=name, job_number=number)
    fixes = [f"\n{check.name}: {check.fix}" for check in checks if check.fix]
    rows = [("FAIL" if check.fix else "ok", check.name, check.result) for check in checks]
    context.print_result(
        {"ok": not fixes, "checks": checks}, "\n".join([format_table(("", "CHECK", "RESULT"), rows), *fixes])
    )
    return 2 if fixes else 0


def _report_on_device(context: CommandContext, device: str, model: str) -> int:
    from worker.device_check import check_device, describe_setup

    click.echo(f"Training {model} on {device} in each precision. That takes a few minutes.", err=True)
    checks = list(check_device(device, model))
    setup = describe_setup(device) | {"model": Path(model).name}
    rows = [("ok" if check.passed else "FAIL", check.precision, check.describe_speed()) for check in checks]
    lines = [format_table(("", "PRECISION", "SPEED"), rows), ""]
    if failed := [check.precision for check in checks if not check.passed]:
        lines += [f"This device cannot work for jobs in {' or '.join(failed)} on this model.", ""]
    bug_report = [f"{name}: {value}" for name, value in setup.items()]
    for check in checks:
        bug_report.append(f"{check.precision} audit: {check.audit}")
        bug_report.append(f"{check.precision} speed: {check.describe_speed()}")
    lines += ["For a bug report:", "```", *bug_report, "```"]
    context.print_result({"ok": not failed, "setup": setup, "checks": checks}, "\n".join(lines))
    return 2 if failed else 0
