"""Selects the events that a submitter should know about, as the notes of `JobProgress`."""

from __future__ import annotations

import re

from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.submitter.history import JobHistory
from sentinel_market.submitter.records import describe_steps
from sentinel_market.utils.text import format_count, short_address
from sentinel_market.verification.events import describe_case, describe_event, describe_finding


def describe_incidents(history: JobHistory) -> list[str]:
    """Return one line for each event so far. Their wording is stable, so a caller can skip the lines it has shown."""
    notes = []
    for finding in history.findings:
        step = describe_steps([(finding.replica, finding.cursor)], history.spec).capitalize()
        notes += [f"{step}: {line}" for line in describe_finding(finding, history.leases[finding.accused].worker)]
    for round_ in history.rounds:
        for lease in round_.record.dropped:
            notes.append(f"Record {round_.number}: {_describe_drop(history, round_.record, lease)}")
    notes += _describe_first_cut(history)
    for case in history.cases:
        worker = history.leases[case.report.accused].worker
        notes += [f"Case {case.id[:8]}: {line}" for line in describe_case(case, worker)]
    for tally in history.audits:
        if tally.overdue:  # The line has no counts, because it would be shown again with each record.
            notes.append(
                f"Warning: Verifier {tally.verifier} has not proven audits that are due, so false steps may go unseen. "
                f"The job's page has the counts. `sentinel job close {history.job.number}` stops a running job."
            )
    if not history.is_training:
        notes += history.describe_unaudited()
    # Several verifiers can publish the same finding, so equal lines are shown once.
    return [re.sub(r"0x\w{40}", lambda address: short_address(address[0]), note) for note in dict.fromkeys(notes)]


def _describe_drop(history: JobHistory, record: RoundRecord, lease: LeaseId) -> str:
    """Describe a record's drop of a lease, and the unrecorded steps that are lost with the worker's refused step."""
    text = describe_event(
        "dropped",
        history.leases[lease].worker,
        slot=lease.slot,
        amount=history.burnt_deposits.get(lease, 0),
        reason=history.drop_reason(lease) or "",
    )
    for finding in history.findings:
        if finding.accused == lease and finding.replica < len(record.cursors):
            num_discarded = finding.cursor - record.cursors[finding.replica]
            if num_discarded > 0:
                return f"{text} That discards {format_count(num_discarded, 'earlier step')} without pay."
    return text


def _describe_first_cut(history: JobHistory) -> list[str]:
    """Return a line for the first round that ended without a late replica. Later rounds would flood the terminal."""
    for round_ in history.rounds:
        num_merged = len(round_.record.work) // history.job.terms.stages
        num_planned = len(round_.plan.replicas)
        if 0 < num_merged < num_planned and not round_.record.faulty:
            return [
                f"Record {round_.number}: Only {num_merged} of {num_planned} replicas delivered in time. A late update "
                "is not paid, and its batches are read again. The job's page shows later cases."
            ]
    return []
