"""Describes a job's incidents to the submitter, as the notes of `JobProgress`."""

from __future__ import annotations

from typing import Final

from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.submitter.history import JobHistory
from sentinel_market.submitter.records import describe_steps
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.text import short_address
from sentinel_market.verification.cases import Case

# These say why the verifier checked the step.
_CAUSES: Final = {
    Trigger.QUALIFYING_STEP: "{worker} was audited in its qualifying step",
    Trigger.SCREEN: "the EMA check flagged {worker}",
    Trigger.RULE: "{worker} broke a rule",
    Trigger.RANDOM_AUDIT: "{worker} was drawn for a random audit",
    Trigger.FOLLOW_UP: "{worker} was audited as a follow-up",
    Trigger.REWARD: "a reward function gave {worker} another result than a verifier",
}


def describe_incidents(history: JobHistory) -> list[str]:
    """Return one line for each event so far. Their wording is stable, so a caller can skip old ones."""
    notes = []
    for finding in history.findings:
        name = _name_worker(history, finding.accused)
        step = describe_steps([(finding.replica, finding.cursor)], history.spec).capitalize()
        details = f" ({finding.details})" if finding.details else ""
        notes.append(f"{step}: {_CAUSES[finding.trigger].format(worker=name)}{details}.")
        notes.append(f"{step}: a verifier refused the result of {name} ({finding.reason}).")
    for number, record in enumerate(history.records, start=1):
        for worker in record.dropped:
            reason = history.drop_reason(worker)
            details = f" ({reason})" if reason else ""
            notes.append(f"Record {number}: {_name_worker(history, worker)} was dropped{details}.")
            if deposit := history.burnt_deposits.get(worker):
                name = _name_worker(history, worker)
                notes.append(f"Record {number}: {name} forfeited its deposit of {show_amount(deposit)}.")
            if num_voided := _count_voided_steps(history, record, worker):
                steps = "1 earlier step is" if num_voided == 1 else f"{num_voided} earlier steps are"
                notes.append(f"Record {number}: {steps} discarded with the refused one, and not paid.")
    notes += _describe_first_cut(history)
    for case in history.cases:
        lines = _describe_case(case, _name_worker(history, case.report.accused))
        notes += [f"Case {case.id[:8]}: {line}." for line in lines]
    if not history.is_training:
        notes += [steps.describe(history.job.number, history.spec) for steps in history.unaudited]
    return list(dict.fromkeys(notes))


def _describe_first_cut(history: JobHistory) -> list[str]:
    """Return a line for the first round of a swarm that has not waited for all replicas. There may be thousands."""
    for round_ in history.rounds if history.job.terms.is_swarm else ():
        num_merged, num_planned = len(round_.record.work) // history.job.terms.stages, len(round_.plan.replicas)
        if 0 < num_merged < num_planned and not round_.record.faulty:
            return [
                f"Record {round_.number}: only {num_merged} of {num_planned} replicas delivered in time. A late update "
                "is not paid, and its batches are read again. The job's page shows later cases."
            ]
    return []


def _describe_case(case: Case, worker: str) -> list[str]:
    lines = [f"verifier {short_address(case.report.reporter)} reported {worker}"]
    for ruling in case.rulings:
        if ruling.outcome != "upheld":
            verdict = "refused the report" if ruling.outcome == "refused" else "could not decide"
            lines.append(f"verifier {short_address(ruling.verifier)} {verdict} ({ruling.reason.rstrip('.')})")
    if case.slash is not None:
        signers = " and ".join(f"verifier {short_address(account)}" for account in case.slash.countersigners)
        lines.append(f"{signers} countersigned, so {worker} is slashed and banned ({show_amount(case.slash.amount)})")
    return lines


def _count_voided_steps(history: JobHistory, record: RoundRecord, worker: LeaseId) -> int:
    """Return the steps before a worker's refused one that the record which drops it leaves out."""
    for finding in history.findings:
        if finding.accused == worker and finding.replica < len(record.cursors):
            return max(0, finding.cursor - record.cursors[finding.replica])
    return 0


def _name_worker(history: JobHistory, worker: LeaseId) -> str:
    lease = history.leases.get(worker)
    return f"worker {short_address(lease.worker)}" if lease else f"the worker of {worker}"
