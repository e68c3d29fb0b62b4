"""The *cut* is a swarm's deadline for updates, which lets a round end without the stragglers.

A round needs no cut if all replicas deliver all their steps. Otherwise each verifier posts a cut message when
`is_cut_due`. Once a threshold of verifiers has posted, later messages in the feed do not count. All verifiers read the
feed in the same order, so they merge the same replicas even if their clocks differ.
"""

from __future__ import annotations

from sentinel_market.node.session import JobSession
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.messages import CutMessage, Signed


def is_cut_due(*, num_delivered: int, num_replicas: int, seconds: float, stated_seconds: int) -> bool:
    """Return whether a round that has lasted `seconds` should end with the updates that have arrived.

    If most replicas have delivered, the rest get a tenth more than the stated time. If most are missing, the cause is
    probably a shared link, so the round lasts twice the stated time. Short updates never end a round early, because
    workers could then make the verifiers pay for a record after each step.
    """
    if num_delivered == 0:
        return False
    if num_delivered == num_replicas:
        return seconds >= stated_seconds
    if 2 * num_delivered > num_replicas:
        return seconds >= stated_seconds + stated_seconds / 10
    return seconds >= 2 * stated_seconds


def make_cut(session: JobSession, snapshot: JobSnapshot) -> CutMessage:
    """Return the cut of the current round. A cut names the feed, because a replaced feed has another order."""
    plan = snapshot.plan
    return CutMessage(job=plan.job, parent=plan.parent, steps=plan.recorded_steps, feed=session.feed.id or "")


def find_cut(session: JobSession, snapshot: JobSnapshot) -> Signed[CutMessage] | None:
    """Return the cut message that completes the threshold of verifiers, or None if too few have posted a cut."""
    feed = session.feed
    expected = make_cut(session, snapshot)
    signers: set[str] = set()
    for signed in sorted(feed.messages(CutMessage), key=feed.find_rank):
        if signed.message == expected and snapshot.is_verifier(signed.signer):
            signers.add(signed.signer)
            if snapshot.count_verifiers(signers) >= snapshot.job.terms.threshold:
                return signed
    return None
