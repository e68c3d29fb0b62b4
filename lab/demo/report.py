"""Write the report of a job as one self-contained HTML page."""

from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path
from typing import Final

from sentinel_market.protocol.market import Lease, LeaseId
from sentinel_market.protocol.rounds import count_steps_by_lease
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.files import write_atomically
from sentinel_market.verification.unaudited import describe_updates

_STYLE: Final = """
body { font: 15px/1.5 system-ui, sans-serif; color: #1c2330; background: #fff; max-width: 60rem; margin: 2rem auto;
       padding: 0 1rem; overflow-wrap: anywhere }
h2 { margin-top: 2rem; font-size: 1.15rem }
table { border-collapse: collapse; width: 100%; overflow-wrap: normal }
th, td { text-align: left; vertical-align: top; padding: .35rem .8rem .35rem 0; border-bottom: 1px solid #e3e3e3 }
th { color: #555; font-weight: 500 }
.table { overflow-x: auto }
.warning { background: #fff4e5; border-left: 4px solid #d9730d; padding: .6rem .8rem }
"""


def write_report(history: JobHistory, path: Path) -> None:
    """Write the report of a job. The caller has refreshed its history."""
    job = history.job
    title = escape(f"Job {job.number}: {history.spec.name}")
    warnings = history.report.describe_doubts()
    if history.diverged:
        warnings.append("Training gave NaN or Inf, so the job ended early.")
    parts = [
        '<!doctype html><html lang="en"><meta charset="utf-8">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        "<meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\">",
        f"<title>{title}</title><style>{_STYLE}</style><h1>{title}</h1>",
        f"<p>{escape(_describe_job(history))}</p>",
        *(f'<p class="warning">{escape(warning)}</p>' for warning in warnings),
        f"<h2>Workers</h2>{_render_workers(history)}",
        f"<h2>Failed audits</h2>{_render_findings(history)}",
        f"<h2>Cases</h2>{_render_cases(history)}",
        f"<h2>Money</h2>{_render_money(history)}",
        "</html>\n",
    ]
    write_atomically(path, "\n".join(parts))


def _describe_job(history: JobHistory) -> str:
    job, terms = history.job, history.job.terms
    sentences = [
        f"{history.spec.model.name} has had {job.recorded_steps} of {terms.steps} steps, in {job.rounds} records.",
        f"Stages: {terms.stages}. Replicas: {terms.replicas}.",
        history.audits.describe(),
    ]
    if len(history.validation) > 1:
        sentences.append(
            f"The validation loss went from {history.validation[0].loss:.3f} to {history.validation[-1].loss:.3f}."
        )
    return " ".join(sentences)


def _render_workers(history: JobHistory) -> str:
    steps = count_steps_by_lease(history.records)
    rows = [
        (
            _describe_worker(history, worker),
            worker.slot % history.job.terms.stages,
            steps.get(worker, 0),
            _describe_outcome(history, lease),
        )
        for worker, lease in sorted(history.leases.items())
    ]
    return _render_table(("worker", "stage", "recorded steps", "outcome"), rows, empty="Nobody has claimed a slot.")


def _describe_outcome(history: JobHistory, lease: Lease) -> str:
    reason = history.drop_reason(lease.id)
    if lease.slashed:
        return "slashed and banned"
    if reason is not None:
        return f"dropped: {reason}" if reason else "dropped"
    return "works" if lease.id in history.job.holders and not history.job.has_ended else "done"


def _render_findings(history: JobHistory) -> str:
    rows = [
        (
            _describe_worker(history, finding.accused),
            describe_updates([(finding.replica, finding.cursor)], history.spec),
            f"{finding.trigger}: {finding.details}" if finding.details else finding.trigger,
            finding.reason,
        )
        for finding in history.findings
    ]
    header = ("worker", "step", "why it was audited", "what the audit showed")
    return _render_table(header, dict.fromkeys(rows), empty="No step has failed an audit.")


def _render_cases(history: JobHistory) -> str:
    rows = [
        (
            case.id[:12],
            _describe_worker(history, case.report.accused),
            case.report.reporter[:10],
            ", ".join(f"{ruling.verifier[:10]} {ruling.outcome}" for ruling in case.rulings),
            case.outcome,
        )
        for case in history.cases
    ]
    return _render_table(("case", "accused", "reporter", "rulings", "outcome"), rows, empty="Nobody was reported.")


def _render_money(history: JobHistory) -> str:
    books = history.books
    amounts = {
        "budget": books.budget,
        "paid to workers": books.released,
        "burnt": books.burnt,
        "paid to the verifier": books.verifier,
        "paid to the coordinator": books.fees,
        "refunded": books.refunded,
        "in escrow": books.held + books.frozen + books.unspent,
    }
    return _render_table(
        ("item", "amount"), [(item, show_amount(amount)) for item, amount in amounts.items()], empty=""
    )


def _describe_worker(history: JobHistory, worker: LeaseId) -> str:
    return f"{history.leases[worker].worker[:10]} in slot {worker.slot}"


def _render_table(header: Sequence[str], rows: Iterable[Sequence[object]], *, empty: str) -> str:
    """Return a table whose cells are escaped, or the sentence `empty` if it has no rows."""
    body = ""
    for row in rows:
        cells = "".join(f"<td>{escape(str(cell))}</td>" for cell in row)
        body += f"<tr>{cells}</tr>"
    if not body:
        return f"<p>{empty}</p>"
    head = "".join(f"<th>{name}</th>" for name in header)
    return f'<div class="table"><table><tr>{head}</tr>{body}</table></div>'
