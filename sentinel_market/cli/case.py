"""`sentinel case`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from sentinel_market.cli.common import App, job_or_fail, subcommand, table, wrapped

if TYPE_CHECKING:
    from sentinel_market.protocol.market import Case

_MEANINGS: Final = {
    "OPEN": "The arbitrators can rule until {deadline}. After that the case can expire, and nobody loses anything.",
    "UPHELD": "The arbitrators found the violation. Half of the slot's stake was slashed, and the worker is banned.",
    "DISMISSED": "The arbitrators found no violation. The reporter lost its bond.",
    "EXPIRED": "No ruling came before {deadline}. Nobody lost anything.",
    "SUPERSEDED": "Another case against the same claim was upheld first. The reporter got its bond back.",
}


@click.group()
def case() -> None:
    """Violation reports, and the arbitrators' rulings on them."""


@subcommand(case, "list", example="sentinel case list\nsentinel case list --job 1 --json")
@click.option("--job", "number", type=int, help="List all cases of this job, also those that have ended.")
def list_cases(app: App, number: int | None) -> None:
    """List the open cases."""
    court = app.reader.court
    cases = court.list_open_cases() if number is None else court.list_cases_of_job(job_or_fail(app, number))
    rows = [
        (entry.id, _job_number(app, entry), entry.report.accused.slot, app.name_of(entry.worker), _status(entry))
        for entry in cases
    ]
    nothing = "No case is open; --job also lists ended cases." if number is None else f"Job {number} has no cases."
    app.emit(cases, table(("CASE", "JOB", "SLOT", "WORKER", "STATUS"), rows) if rows else nothing)


@subcommand(case, "show", example="sentinel case show $CASE")
@click.argument("case_id", metavar="CASE")
def show(app: App, case_id: str) -> None:
    """Show who has reported whom, and how the case stands. The beginning of its id is enough for an open case."""
    from sentinel_market.chain.reverts import show_time

    entry = app.reader.court.find_case(case_id)
    lines = {
        "case": entry.id,
        "status": _status(entry),
        "accused": f"{entry.report.accused} of job {_job_number(app, entry)}",
        "worker": entry.worker,
        "reporter": entry.report.reporter,
        "violation": entry.report.violation,
        "evidence": entry.report.evidence,
    }
    text = "\n".join(f"{label:<10} {value}" for label, value in lines.items())
    meaning = _MEANINGS[entry.status.name].format(deadline=show_time(entry.deadline))
    app.emit(vars(entry), f"{text}\n\n{wrapped(meaning)}")


def _job_number(app: App, entry: Case) -> int:
    return app.reader.market.get_job(entry.report.job).number


def _status(entry: Case) -> str:
    return entry.status.name.lower()
