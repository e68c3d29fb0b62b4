"""The all-clears and findings of a job's other verifiers, its *peers*. No peer is trusted.

Verifiers audit different steps, so a majority could pay for a false step that only one verifier finds. Each verifier
therefore publishes an *all-clear* when its audits of a round are over, and waits for the peers' all-clears before
voting. A *finding* accuses a step, which this verifier then audits too. If the step is true, the finding's sender is
*refuted*: that peer's findings are ignored, and its all-clears are no longer awaited.

A swarm's samples are replayed after the record. `verifier.audits.settlements` awaits the peers for those.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TypeVar

from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import AllClearMessage, FindingMessage, SettlementMessage
from sentinel_market.protocol.rounds import ReplicaResult, advance_cursors, max_peer_wait_seconds, number_step
from sentinel_market.protocol.waits import verifier_statuses
from sentinel_market.utils.text import short_address
from verifier.steps.context import JobContext
from verifier.steps.tracker import ReplicaTracker

log = logging.getLogger(__name__)

M = TypeVar("M", AllClearMessage, FindingMessage, SettlementMessage)


class Peers:
    """Tracks which of a job's other verifiers are awaited, and whose findings have proved false.

    Attributes:
        awaited: The accounts whose all-clears were missing in the last call of `exchange_all_clears`.
        refuted: The accounts that have made a false finding, so that their findings cause no more audits.
    """

    def __init__(self, context: JobContext) -> None:
        self.awaited: set[str] = set()
        self._session = context.session
        self._presence = context.presence
        self._own: AllClearMessage | None = None  # This verifier's newest all-clear.
        self._waited: defaultdict[str, float] = defaultdict(float)  # Seconds in this round, by account.
        self._written_off: set[str] = set()  # These verifiers are not awaited again.
        self.refuted: set[str] = set()

    def find_accusations(self, snapshot: JobSnapshot, tracker: ReplicaTracker) -> set[tuple[LeaseId, int]]:
        """Return the worker and the cursor of each finding about a replica's round, except from refuted peers.

        This also refutes the sender of each finding whose step this verifier has audited and found true.
        """
        if self._session.spec.audits_only_after_records:  # Each verifier finds a malformed update by itself.
            return set()
        plan = tracker.replica_plan
        findings = []
        for account, finding in self.read(FindingMessage, snapshot):
            if finding.recorded is not None:  # Its evidence decides, since a worker can sign two versions of a step.
                continue
            if finding.run == plan.run and finding.accused in plan.members and finding.cursor >= plan.cursor:
                findings.append((account, (finding.accused, finding.cursor)))
        for account, (worker, cursor) in findings:
            has_passed_here = cursor < tracker.cursor and (worker, cursor) not in tracker.unaudited
            if has_passed_here and account not in self.refuted:
                number = number_step(self._session.spec, plan.replica, cursor)
                self.refute(account, f"has refused step {number}, which passes its audit here")
        return {step for account, step in findings if account not in self.refuted}

    def refute(self, account: str, fault: str) -> None:
        """Ignore a verifier's findings and all-clears from now on. `fault` tells the log what the verifier has done."""
        self.refuted.add(account)
        self._write_off(account, fault)

    def exchange_all_clears(self, snapshot: JobSnapshot, results: Sequence[ReplicaResult], *, watched: float) -> None:
        """Publish the all-clear for these steps, and update `awaited`.

        No all-clear is needed for a record that pays nothing, or that all verifiers must sign. A peer's silence
        counts only for the `watched` seconds since this verifier's last outage.
        """
        session = self._session
        job = snapshot.job
        plan = snapshot.plan
        self.awaited = set()
        if not any(result.steps for result in results) or job.terms.threshold == len(job.terms.verifiers):
            return
        cursors = advance_cursors(plan, results)
        if self._own is None or self._own.parent != plan.parent:
            self._waited.clear()
        own = AllClearMessage(job=job.id, parent=plan.parent, cursors=cursors)
        if own != self._own:
            session.publish(own, label=plan.parent)
            self._own = own
        if job.time >= self._find_deadline(snapshot, results):
            return

        all_clears = [
            (account, sent) for account, sent in self.read(AllClearMessage, snapshot) if sent.parent == own.parent
        ]
        cleared = {account for account, other in all_clears if _covers(other, own)}
        done = cleared | self._written_off | {session.participant.account}
        limit = max_peer_wait_seconds(session.spec)
        contact_seconds = session.participant.chain.network.contact_seconds
        for account, seen in verifier_statuses(job, self._presence.statuses).items():
            is_working = seen.status.state == "working" and min(seen.age, watched) <= contact_seconds
            if account in done or not is_working:
                continue
            if self._waited[account] < limit:
                self.awaited.add(account)
            elif account not in dict(all_clears):  # A verifier with an older all-clear may only be a step behind.
                self._write_off(account, f"has not finished its audits within {limit} s")

    def add_wait(self, seconds: float) -> None:
        """Count seconds against each awaited verifier, so that none can use up the time of another."""
        for account in self.awaited:
            self._waited[account] += seconds

    def is_ahead(self, snapshot: JobSnapshot) -> bool:
        """Return whether a peer's all-clear covers steps that this verifier has not cleared."""
        all_clears = [
            other for _, other in self.read(AllClearMessage, snapshot) if other.parent == snapshot.plan.parent
        ]
        return any(self._own is None or not _covers(self._own, other) for other in all_clears)

    def _find_deadline(self, snapshot: JobSnapshot, results: Sequence[ReplicaResult]) -> int:
        """Return the block time at which the wait for all-clears ends, early enough for the workers to be paid."""
        job = snapshot.job
        slashable_period = self._session.participant.chain.deployment.slashable_period
        ends = []
        for result in results:
            if result.steps:
                ends += [snapshot.leases[member].ends_at for member in result.plan.members]
        # Wait for half of each time limit. A closed job takes records until `ends_at`, and a worker that has left is
        # paid only in the first half of the slashable period.
        return min((job.closes_at + job.ends_at) // 2, min(ends) + slashable_period // 4)

    def read(self, kind: type[M], snapshot: JobSnapshot) -> Iterator[tuple[str, M]]:
        """Yield the messages of the job's verifiers, with each account for which the signing key acts."""
        for signed in self._session.feed.messages(kind):
            for account, keys in zip(snapshot.job.terms.verifiers, snapshot.verifier_keys, strict=True):
                if signed.signer in keys:
                    yield account, signed.message

    def _write_off(self, account: str, fault: str) -> None:
        self._written_off.add(account)
        number = self._session.snapshot.job.number
        log.warning("Job %d: verifier %s %s, so it is no longer awaited.", number, short_address(account), fault)


def _covers(first: AllClearMessage, second: AllClearMessage) -> bool:
    """Return whether the first all-clear includes all steps of the second. Both must be of the same round."""
    is_comparable = len(first.cursors) == len(second.cursors)
    return is_comparable and all(own >= other for own, other in zip(first.cursors, second.cursors, strict=True))
