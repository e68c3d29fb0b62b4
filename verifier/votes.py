"""Vote for a round record, and count the votes of all verifiers. `verifier.loop` calls both functions.

A *round record* is the transaction that ends a round, names its checkpoint, and pays for it. A vote is a message with
a record and one verifier's signature of it. The Market contract takes a record once the job's threshold of verifiers
has signed the same one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from sentinel_market.protocol.market import Domain, RoundRecord
from sentinel_market.protocol.messages import (
    CheckpointManifest,
    Signed,
    VoteMessage,
    digest_blob,
    to_printable,
)
from sentinel_market.protocol.rounds import RoundPlan, build_record
from sentinel_market.protocol.signing import collect_signatures
from sentinel_market.runtime.session import JobSession
from sentinel_market.runtime.snapshot import JobSnapshot
from sentinel_market.training.checkpoint import Checkpoint, merge_replicas
from verifier.decision import RoundEnd
from verifier.replica import ReplicaTracker


def publish_vote(
    session: JobSession,
    plan: RoundPlan,
    end: RoundEnd,
    *,
    start: Sequence[Checkpoint],
    trackers: Sequence[ReplicaTracker],
) -> None:
    """Merge the replicas into a checkpoint, and publish that with this verifier's signature of the round record.

    Args:
        plan: The plan of the round that ends.
        end: The steps to pay, the workers to drop, and the workers of the next round.
        start: The checkpoint with which the round began, by stage.
        trackers: The replicas with their current weights, in the order of `end.results`.
    """
    paid = [tracker for tracker, result in zip(trackers, end.results, strict=True) if result.steps > 0]
    blobs = []
    for stage, stage_start in enumerate(start):
        merged = merge_replicas(stage_start, [tracker.states[stage] for tracker in paid])
        blobs.append(merged.to_bytes())
    manifest = CheckpointManifest(stages=tuple(digest_blob(blob) for blob in blobs)).to_bytes()
    record = build_record(
        plan, end.results, checkpoint=digest_blob(manifest), roster=end.roster, dropped=end.dropped, last=end.last
    )

    audited = []
    for tracker in paid:
        audited += [(tracker.replica_plan.replica, cursor) for cursor in sorted(tracker.audited)]
    reasons = [end.dropped[worker] for worker in record.dropped]
    if end.failure is not None:
        reasons.append(end.failure)
    record_digest = session.participant.chain.domain.record_digest(record)
    vote = VoteMessage(
        job=session.job_id,
        record=record,
        signature=session.participant.key.sign(bytes.fromhex(record_digest)).hex(),
        audited=tuple(audited),
        reasons=tuple(to_printable(reason) for reason in reasons),
    )
    session.publish(vote, label=plan.parent, blobs=[*blobs, manifest])


def find_quorum(
    votes: Iterable[Signed[VoteMessage]], snapshot: JobSnapshot, domain: Domain
) -> tuple[RoundRecord, list[bytes]] | None:
    """Return a record of this round that enough verifiers have signed, with the signatures as the contract takes them.

    Of several such records, it returns the one with the most steps, and then the one with the most drops.
    """
    supporters: dict[RoundRecord, list[tuple[str, str]]] = defaultdict(list)
    for vote in votes:
        if vote.message.record.parent == snapshot.plan.parent and snapshot.is_verifier(vote.signer):
            supporters[vote.message.record].append((vote.signer, vote.message.signature))

    threshold = snapshot.job.terms.threshold
    for record in sorted(supporters, key=lambda record: (sum(record.cursors), len(record.dropped)), reverse=True):
        # A verifier can sign with its account's key or with its hot key, and counts only once.
        signers = {signer for signer, _ in supporters[record]}
        num_voters = sum(not signers.isdisjoint(keys) for keys in snapshot.verifier_keys)
        if num_voters < threshold:  # Counting is cheaper than checking the signatures.
            continue
        signatures = collect_signatures(snapshot.verifier_keys, domain.record_digest(record), supporters[record])
        if sum(map(bool, signatures)) >= threshold:
            return record, signatures
    return None
