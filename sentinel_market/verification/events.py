"""The sentences for a job's events. The submitter's terminal, `sentinel case` and the web page all show these.

A sentence names an account by its full address, which the terminal shortens and the page turns into a link.
"""

from collections.abc import Callable
from typing import Final

from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.messages import Finding
from sentinel_market.utils.amounts import show_amount
from sentinel_market.verification.cases import Case

_SENTENCES: Final[dict[str, str]] = {
    # The contracts' events, by `protocol.history.Event.kind`
    "posted": "{account} submitted the job with {amount} in escrow",
    "accepted": "The verifier accepted the job",
    "claimed": "Worker {account} claimed slot {slot}",
    "round": "The round up to step {steps:,} was recorded, with {amount} for its workers",
    "pay_passed": "The work of worker {account} passed its audit",
    "pay_failed": "An update of worker {account} failed its replay",
    "pay_spoiled": "An update of worker {account} did not arrive or could not be confirmed",
    "pay_damaged": "The verifier found that true steps no longer train the model",
    "pay_returned": "The network's owner returned {amount} of worker {account} to the submitter",
    "pay_granted": "The network's owner released {amount} to worker {account}",
    "returned": "The slash of worker {account} returned {amount} of its pay to the submitter",
    "left": "Worker {account} left slot {slot}",
    "dropped": "Worker {account} was dropped from slot {slot}",
    "slashed": "Worker {account} was slashed by {amount}, and banned",
    "reporter": "Verifier {account} got {amount} for its report",
    "countersigner": "Verifier {account} got {amount} for its countersignature",
    "closed": "The job was closed",
    "refunded": "{amount} was refunded to the submitter",
    "refunded_to_pool": "{amount} was returned to the pool",
    # A finding: why the verifier checked the step, and its result
    Trigger.EMA_CHECK: "The EMA check flagged worker {account}",
    Trigger.RULE: "Worker {account} broke a rule",
    Trigger.RANDOM_AUDIT: "Worker {account} was drawn for a random audit",
    Trigger.FULL_AUDIT: "Worker {account} was audited like every worker of this job",
    Trigger.LEFT_OUT: "Worker {account} was audited because its update raised the loss",
    Trigger.FOLLOW_UP: "Worker {account} was audited after a report of NaN or Inf",
    Trigger.UNCHECKED: "Worker {account} was audited because the EMA check had missed a step",
    Trigger.CAUGHT_STAGE: "Worker {account} was audited because its pipeline had failed an earlier audit",
    "finding": "The verifier refused the result of worker {account}",
    # A case: the report, and each outcome of a ruling
    "report": "Verifier {account} signed a report against worker {worker}",
    "upheld": "Verifier {account} replayed the step, and countersigned",
    "refused": "Verifier {account} refused the report",
    "undecided": "Verifier {account} could not decide",
    "blind": "Verifier {account} signed blind: its ruling does not prove that it replayed the step",
    "unproven": "The slash has the signature of verifier {account}, but the coordinator holds no proof of its replay",
    # A case's state: before its slash, and after it
    "open": "A report against worker {worker} awaits a judge's replay",
    "transaction": "The slash is transaction {transaction}",
}
_AMOUNT_CLAUSES: Final = {
    "pay_passed": ", so {amount} was released",
    "pay_failed": ", so {amount} was frozen",
    "pay_spoiled": ", so {amount} was burnt",
    "dropped": ", and lost its deposit of {amount}",
}
"""The ends of sentences whose event may move no money. For example, a slash can leave no pay to settle."""


def describe_event(
    kind: str,
    account: str | None,
    *,
    amount: int = 0,
    reason: str = "",
    show: Callable[[int], str] = show_amount,
    **fields: object,
) -> str:
    """Return the sentence for one event of a job.

    Args:
        kind: The kind of a contract's event, a `Trigger`, the outcome of a ruling, or another key of `_SENTENCES`.
        account: The address of the party that the event is about.
        amount: The money that the event moves, in base units. For a drop, the amount is the burnt deposit.
        reason: A verifier's own words. The words are untrusted, so the caller must escape the sentence.
        show: Formats the amount.
        **fields: The `slot`, `steps`, `worker` or `transaction`, if the sentence names them.
    """
    sentence = _SENTENCES[kind].format(account=account, amount=show(amount), **fields)
    if reason:
        sentence += f" ({reason.rstrip('.')})"
    if amount and kind in _AMOUNT_CLAUSES:
        sentence += _AMOUNT_CLAUSES[kind].format(amount=show(amount))
    return sentence + "."


def describe_finding(finding: Finding, worker: str) -> list[str]:
    """Return two sentences: why the verifier checked this worker's step, and what the verifier found."""
    return [
        describe_event(finding.trigger, worker, reason=finding.details),
        describe_event("finding", worker, reason=finding.reason),
    ]


def describe_case(case: Case, worker: str) -> list[str]:
    """Return a sentence for the report against this worker, for each ruling, and for the slash if there is one."""
    sentences = [describe_event("report", case.report.reporter, worker=worker)]
    for ruling in case.rulings:
        reason = "" if ruling.outcome == "upheld" else ruling.reason  # A judge that agrees only repeats the finding.
        sentences.append(describe_event(ruling.outcome, ruling.verifier, reason=reason))
    sentences += [describe_event("blind", judge) for judge in case.blind_judges]
    if case.slash is not None:
        sentences.append(describe_event("slashed", case.slash.worker, amount=case.slash.amount))
        sentences.append(describe_event("transaction", None, transaction=case.slash.transaction))
    return sentences
