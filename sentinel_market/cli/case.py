"""`sentinel case`: lists violation reports, downloads their evidence, and replays it on this machine.

A *case* opens in the Court contract when somebody reports that a worker has computed a step wrongly. The reporter locks
a bond for it. The *evidence* is the weights, inputs and outputs of that step, which arbitrators replay to rule.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from sentinel_market.cli.common import DEVICE_HELP, CommandContext, subcommand
from sentinel_market.cli.output import format_fields, format_paragraph, format_table
from sentinel_market.utils.errors import ConfigError, ProcessFailedError

if TYPE_CHECKING:
    from sentinel_market.protocol.market import Case

_DISMISSED_EXIT_CODE: Final = 6
_MEANINGS: Final = {
    "OPEN": "The arbitrators can rule until {deadline}. After that the case can expire, and nobody loses anything.",
    "UPHELD": "The arbitrators found the violation. Half of the slot's stake was slashed, and the worker is banned.",
    "DISMISSED": "The arbitrators found no violation. The reporter lost its bond.",
    "EXPIRED": "No ruling came before {deadline}. Nobody lost anything.",
    "SUPERSEDED": "Another case against the same claim was upheld first. The reporter got its bond back.",
}


@click.group()
def case() -> None:
    """List violation reports with their rulings, and replay their evidence on this machine."""


@subcommand(case, "list", example="sentinel case list\nsentinel case list --job 1 --json")
@click.option("--job", "number", type=int, help="List all cases of this job, also those that have ended.")
def list_cases(context: CommandContext, number: int | None) -> None:
    """List the open cases."""
    from sentinel_market.chain.submitter import get_job

    court = context.reader.court
    cases = court.list_open_cases() if number is None else court.list_cases_of_job(get_job(context.reader, number))
    rows = [
        (
            entry.id,
            _job_number(context, entry),
            entry.report.accused.slot,
            context.display_name(entry.worker),
            _status(entry),
        )
        for entry in cases
    ]
    nothing = "No case is open; --job also lists ended cases." if number is None else f"Job {number} has no cases."
    context.print_result(cases, format_table(("CASE", "JOB", "SLOT", "WORKER", "STATUS"), rows) if rows else nothing)


@subcommand(case, "show", example="sentinel case show $CASE")
@click.argument("case_id", metavar="CASE")
def show(context: CommandContext, case_id: str) -> None:
    """Show who has reported whom, and how the case stands. The beginning of its id is enough for an open case."""
    from sentinel_market.chain.reverts import format_chain_time

    entry = context.reader.court.find_case(case_id)
    lines = {
        "case": entry.id,
        "status": _status(entry),
        "accused": f"{entry.report.accused} of job {_job_number(context, entry)}",
        "worker": entry.worker,
        "reporter": entry.report.reporter,
        "violation": entry.report.violation,
        "evidence": entry.report.evidence,
    }
    meaning = _MEANINGS[entry.status.name].format(deadline=format_chain_time(entry.deadline))
    context.print_result(vars(entry), f"{format_fields(lines)}\n\n{format_paragraph(meaning)}")


@subcommand(case, "pull", example="sentinel case pull alice CASE evidence/")
@click.argument("name")
@click.argument("case_id", metavar="CASE")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
def pull(context: CommandContext, name: str, case_id: str, folder: Path) -> None:
    """Download the evidence of a case into a new folder. NAME must be the job's submitter or one of its verifiers."""
    from sentinel_market.arbitration.evidence_folder import pull_evidence
    from sentinel_market.runtime.participant import connect_coordinator

    if folder.exists() and any(folder.iterdir()):
        raise ConfigError(f"{folder} is not empty; name a new folder")
    entry = context.reader.court.find_case(case_id)
    key = context.keystore.open_cold(name, context.get_password(name))
    with connect_coordinator(context.reader, key) as coordinator:
        pull_evidence(context.reader, coordinator, entry, folder)
    context.print_result({"folder": str(folder)}, f"Judge the evidence with: sentinel case replay {folder}")


@subcommand(case, "replay", example="sentinel case replay evidence/")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
@click.option("--device", default="cpu", show_default=True, help=DEVICE_HELP)
def replay(context: CommandContext, folder: Path, device: str) -> int:
    """Replay the steps in a folder of evidence, as an arbitrator does. It needs the job's compute class.

    The exit code is 0 if the evidence proves a violation, and 6 if it does not.
    """
    from sentinel_market.arbitration.evidence_folder import read_case_file
    from sentinel_market.arbitration.judge import judge_folder
    from sentinel_market.config.device import Devices

    entry = read_case_file(folder)
    try:
        ruling = judge_folder(folder, Devices(device))
    except (ConfigError, ProcessFailedError) as error:
        raise ConfigError(f"the evidence cannot be judged here: {error}") from None
    text = f"The report against the key {entry.key} in {entry.accused} is {ruling.outcome}: {ruling.reason}."
    if ruling.result is not None:
        text += f" The replay has the digest {ruling.result[:16]}."
    context.print_result({"case": entry.case, "key": entry.key, **vars(ruling)}, format_paragraph(text))
    return 0 if ruling.outcome == "upheld" else _DISMISSED_EXIT_CODE


def _job_number(context: CommandContext, entry: Case) -> int:
    return context.reader.market.get_job(entry.report.job).number


def _status(entry: Case) -> str:
    return entry.status.name.lower()
