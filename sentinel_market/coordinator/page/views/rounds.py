"""Derive a job's throughput, outcomes of updates and event log from its newest rounds.

Audits come from signed proofs, and flags from the rounds' messages. Only a message whose record is on chain counts.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, Literal

from sentinel_market.coordinator.page.views.case import Accusation
from sentinel_market.coordinator.page.views.transactions import TransactionView, build_transaction_view
from sentinel_market.coordinator.services.audits import JobAudits
from sentinel_market.protocol.history import Event, Round
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import NO_UPDATE, LeaseId
from sentinel_market.protocol.messages import RoundMessage, collect_drops
from sentinel_market.protocol.rounds import choose_replicas
from sentinel_market.verification.events import describe_event

_MAX_ROUNDS: Final = 24
_THROUGHPUT_ROUNDS: Final = 5

Outcome = Literal[
    "merged", "audited", "flagged", "left_out", "struck", "missing", "late", "voided", "rejected", "slashed"
]
"""The fate of a worker's update in a round. The first six are recorded.

- audited: The verifier has proven that it has replayed the update.
- flagged: The EMA check flagged its replica, and no audit has failed.
- left_out: The merge did without it, because it raised the loss.
- struck: The merge did without it, because its pipeline was stopped for doubtful tensors.
- missing: Its steps count, but it has delivered no true update. Under `--audit all`, the verifier supplies one.
- late: Some stage of its replica had not delivered when the round ended.
- voided: Another stage of its replica was rejected.
- rejected, slashed: The record drops its worker as faulty, or the update has failed its replay after the record.
"""


@dataclass(frozen=True, kw_only=True)
class RoundView:
    """The outcomes of a recorded round.

    Attributes:
        steps: The job's steps after it.
        outcomes: The outcome of each slot that had an update to deliver.
        recorded_steps: The steps that the record has for each of those slots.
    """

    steps: int
    outcomes: dict[int, Outcome]
    recorded_steps: dict[int, int]


@dataclass(frozen=True, kw_only=True)
class ExplainedRound:
    """A recorded round: the records before and after it, and the verifier's message about it, if that is known."""

    before: Round
    after: Round
    message: RoundMessage | None


@dataclass(frozen=True, kw_only=True)
class EventView:
    """A line of the event log. `text` is a sentence that names accounts by their full addresses."""

    time: int
    kind: str
    text: str
    case_id: str | None
    transaction: TransactionView


def match_messages(rounds: Sequence[Round], messages: Iterable[RoundMessage]) -> list[ExplainedRound]:
    """Return the rounds with their messages, oldest first like `rounds`. The first round only marks the start."""
    by_record = {message.record.digest(): message for message in messages}
    return [
        ExplainedRound(before=before, after=after, message=by_record.get(after.digest))
        for before, after in pairwise(rounds)
    ]


def list_rounds(
    spec: JobSpec, rounds: Sequence[ExplainedRound], accusations: Sequence[Accusation], audits: JobAudits | None
) -> list[RoundView]:
    """Return the newest rounds in which a replica had work, oldest first."""
    views = (_build_round(spec, explained, accusations, audits) for explained in rounds[-_MAX_ROUNDS:])
    return [view for view in views if view.outcomes]


def _build_round(
    spec: JobSpec, explained: ExplainedRound, accusations: Sequence[Accusation], audits: JobAudits | None
) -> RoundView:
    before = explained.before
    after = explained.after
    message = explained.message
    num_stages = spec.parallelism.stages
    view = RoundView(steps=after.steps, outcomes={}, recorded_steps={})
    if not len(before.cursors) == len(after.cursors) == spec.parallelism.replicas:
        return view
    slashed = {accusation.accused for accusation in accusations if accusation.status == "slashed"}
    findings = [accusation.finding for accusation in accusations if accusation.finding]
    refused = {(finding.accused, finding.replica, finding.cursor) for finding in findings}
    updates = {work.worker: work.newest_update for work in after.work}

    for replica in choose_replicas(spec, before.roster, before.cursors):
        members = before.roster[replica * num_stages : (replica + 1) * num_stages]
        cursor = before.cursors[replica]
        recorded_steps = after.cursors[replica] - cursor
        for member in members:
            outcome: Outcome = "merged"
            if member in after.faulty or (recorded_steps and (member, replica, cursor) in refused):
                outcome = "slashed" if member in slashed else "rejected"
            elif not recorded_steps:
                outcome = "late" if set(members).isdisjoint(after.faulty) else "voided"
            elif updates.get(member) == NO_UPDATE:
                outcome = "missing"
            elif message and replica in message.left_out:
                outcome = "struck" if replica in message.struck else "left_out"
            elif message and replica in message.flagged:
                outcome = "flagged"
            elif audits and audits.ledger.is_proven(member, updates.get(member, "")):
                outcome = "audited"
            view.outcomes[member.slot] = outcome
            view.recorded_steps[member.slot] = recorded_steps
    return view


def measure_throughput(spec: JobSpec, rounds: Sequence[Round]) -> tuple[list[tuple[int, float]], float | None]:
    """Return the tokens per second of each round that has steps, by its last step, and their recent mean."""
    spans = []
    for before, after in pairwise(rounds):
        tokens = (after.steps - before.steps) * spec.step_tokens
        if tokens > 0:
            spans.append((after.steps, tokens, max(1, after.time - before.time)))
    if not spans:
        return [], None
    recent = spans[-_THROUGHPUT_ROUNDS:]
    mean = sum(tokens for _, tokens, _ in recent) / sum(seconds for _, _, seconds in recent)
    return [(steps, round(tokens / seconds, 2)) for steps, tokens, seconds in spans], mean


def describe_events(
    events: Sequence[Event],
    rounds: Sequence[ExplainedRound],
    chain_id: int,
    *,
    show: Callable[[int], str],
    refunds_to_pool: bool,
) -> list[EventView]:
    """Return the event log, newest first like `events`. A drop has the verifier's reason while its round is recent."""
    reasons = collect_drops(explained.message for explained in rounds if explained.message)
    views = []
    for event in events:
        if event.kind == "round" and not event.amount:  # Other events show how this record has changed the roster.
            continue
        lease = LeaseId(event.slot or 0, event.lease or 0)
        reason = reasons[lease].describe() if event.kind == "dropped" and lease in reasons else ""
        kind = "refunded_to_pool" if event.kind == "refunded" and refunds_to_pool else event.kind
        text = describe_event(
            kind, event.account, amount=event.amount, reason=reason, show=show, slot=event.slot, steps=event.steps
        )
        transaction = build_transaction_view(event.transaction, chain_id)
        views.append(
            EventView(time=event.time, kind=event.kind, text=text, case_id=event.case, transaction=transaction)
        )
    return views
