"""Vote for a round record, count the votes of all verifiers, and submit the record.

The Market contract accepts a record once the job's threshold of verifiers has signed it.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from sentinel_market.node.feed import Feed
from sentinel_market.node.participant import Participant
from sentinel_market.node.session import JobSession
from sentinel_market.node.snapshot import JobSnapshot, poll_job
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import GAP, NO_CHECKPOINT, Domain, Job, RoundRecord
from sentinel_market.protocol.messages import Reason, ScreenHistory, Signed, VoteMessage, sign_message
from sentinel_market.protocol.rounds import RoundPlan, build_record
from sentinel_market.protocol.signing import collect_signatures
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ChainUnavailableError, TransactionRejectedError
from sentinel_market.verification.screen_log import summarize_round
from verifier.checkpoints import CheckpointManager
from verifier.decision import RoundEnd
from verifier.replica import ReplicaTracker

SEND_DELAY_SECONDS: Final = 3.0
"""Verifiers take turns to send a transaction. Each waits this long, plus a poll, for the one before it."""


def publish_vote(
    session: JobSession,
    plan: RoundPlan,
    end: RoundEnd,
    *,
    manifest: bytes,
    paid: Sequence[ReplicaTracker],
    flagged: Collection[int],
    checkpoints: CheckpointManager,
) -> None:
    """Publish this verifier's signature of a round record, with the blobs that its readers need.

    Args:
        plan: The plan of the round that ends.
        end: The steps to pay, the workers to drop, and the workers of the next round.
        manifest: The manifest of the saved checkpoint after those steps.
        paid: The replicas that have steps among them.
        flagged: The replicas that the screen has flagged.
    """
    # A job that ends before its first roster has no checkpoint, as in the vote of an `IdleJobVoter`.
    checkpoint = NO_CHECKPOINT if end.last and plan.checkpoint is None else digest_blob(manifest)
    record = build_record(
        plan,
        end.results,
        checkpoint=checkpoint,
        roster=end.roster,
        dropped=end.dropped,
        faulty=end.faulty,
        last=end.last,
    )

    audited = []
    for tracker in paid:
        audited += [(tracker.replica_plan.replica, cursor) for cursor in sorted(tracker.audited)]
    screen = summarize_round(tracker.screen_log for tracker in paid)
    passed = [tracker.replica_plan.replica for tracker in paid if tracker.replica_plan.replica in flagged]
    vote = _sign_vote(
        session.participant,
        record,
        audited=audited,
        flagged=passed if session.spec.is_swarm else (),
        drops=[end.dropped[worker] for worker in record.dropped],
        failure=end.failure,
        screen=screen,
    )
    # The submitter needs the last checkpoint, and any other one can be rebuilt from the updates.
    # The pay of a closed job cannot wait for an upload, so its last checkpoint follows the record.
    is_result = end.last and not session.snapshot.job.is_closed
    merged = checkpoints.read_updates(manifest) if paid else ()
    state = checkpoints.read_blobs(digest_blob(manifest)) if is_result else [manifest]
    session.publish(vote, label=plan.parent, blobs=itertools.chain(merged, state))


def _sign_vote(
    participant: Participant,
    record: RoundRecord,
    *,
    audited: Iterable[tuple[int, int]] = (),
    flagged: Iterable[int] = (),
    drops: Iterable[Reason] = (),
    failure: Reason | None = None,
    screen: tuple[ScreenHistory, ...] = (),
) -> VoteMessage:
    return VoteMessage(
        job=record.job,
        record=record,
        signature=participant.key.sign(bytes.fromhex(participant.chain.domain.record_digest(record))).hex(),
        audited=tuple(audited),
        flagged=tuple(flagged),
        drops=tuple(drops),
        failure=failure,
        screen=screen,
    )


def find_turn(job: Job, account: str) -> int:
    """Return this verifier's position in the order of the current round. The order rotates with each round."""
    verifiers = job.terms.verifiers
    return (verifiers.index(account) - job.rounds) % len(verifiers)


class RecordSender:
    """Sends a record that has enough votes, unless another verifier has done so before it is this one's turn."""

    def __init__(self, participant: Participant, feed: Feed) -> None:
        self._participant = participant
        self._feed = feed
        self._parent = ""
        self._send_at = 0.0
        self._failure = ("", "")  # The parent of a record that could not be sent, and the reason.

    def describe_failure(self, snapshot: JobSnapshot) -> str:
        """Return the reason that the current round's record could not be sent, or "". It is fit for the public."""
        parent, reason = self._failure
        return reason if parent == snapshot.plan.parent else ""

    def send_if_due(self, snapshot: JobSnapshot) -> None:
        """Count the votes, and send. Raises ChainUnavailableError or TransactionRejectedError."""
        chain, clock = self._participant.chain, self._participant.clock
        if (quorum := find_quorum(self._feed.messages(VoteMessage), snapshot, chain.domain)) is None:
            return
        delay = SEND_DELAY_SECONDS + chain.network.poll_seconds
        if self._parent != snapshot.plan.parent:
            self._parent = snapshot.plan.parent
            self._send_at = clock.now() + find_turn(snapshot.job, self._participant.account) * delay
        if clock.now() < self._send_at:
            return
        try:
            chain.market.close_round(*quorum)
        except ChainUnavailableError:
            self._failure = self._parent, "the chain does not take its transaction with the record"
            raise
        except TransactionRejectedError as error:
            # These two errors mean that another record came first, or that the time for records is over.
            if error.name not in ("WrongParent", "JobHasEnded"):
                cause = "it lacks gas" if error.name == "InsufficientGas" else f"the contract answers {error.name}"
                self._failure = self._parent, f"it cannot send the record, because {cause}"
                raise
        finally:
            self._send_at = clock.now() + delay


class IdleJobVoter:
    """Votes for the records that need no model: the acceptance, and the last record of a job that closes while idle."""

    def __init__(self, participant: Participant, job_id: str, spec: JobSpec) -> None:
        self._participant = participant
        self._job_id = job_id
        self._spec = spec
        self._snapshot: JobSnapshot | None = None
        self._feed = Feed(participant.coordinator, job_id)
        self._sender = RecordSender(participant, self._feed)

    def advance(self) -> None:
        """Vote, unless the feed has the vote or no such record is due, and send the record in this verifier's turn.

        Raises:
            RecoverableError, TransactionRejectedError: Try again later.
        """
        participant = self._participant
        snapshot = self._snapshot = poll_job(participant.chain, self._job_id, self._spec, previous=self._snapshot)
        job, plan = snapshot.job, snapshot.plan
        if job.has_ended or (job.is_accepted and not job.is_closed):
            return
        gaps = (GAP,) * len(job.slots)
        checkpoint = plan.checkpoint or NO_CHECKPOINT
        record = build_record(plan, [], checkpoint=checkpoint, roster=gaps, dropped=(), last=job.is_accepted)
        self._feed.forget_recorded(plan.cursors)
        self._feed.poll()
        votes = self._feed.messages(VoteMessage)
        if not any(vote.signer == participant.key.address and vote.message.record == record for vote in votes):
            vote = _sign_vote(participant, record)
            participant.coordinator.post_message(self._job_id, sign_message(participant.key, vote).envelope)
            self._feed.poll()
        self._sender.send_if_due(snapshot)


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
        # Counting is cheaper than checking the signatures.
        if snapshot.count_verifiers({signer for signer, _ in supporters[record]}) < threshold:
            continue
        signatures = collect_signatures(snapshot.verifier_keys, domain.record_digest(record), supporters[record])
        if len(set(signatures) - {b""}) >= threshold:  # A key counts once, even if several verifiers name it.
            return record, signatures
    return None
