"""Sign a round record, count the votes of all verifiers, and submit the record.

The Market contract accepts a record with signatures from the job's threshold of verifiers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from sentinel_market.node.feed import Feed
from sentinel_market.node.participant import Participant
from sentinel_market.node.snapshot import JobSnapshot, poll_job
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import GAP, NO_CHECKPOINT, Domain, Job, RoundRecord
from sentinel_market.protocol.messages import Signed, VoteMessage, sign_message
from sentinel_market.protocol.rounds import build_record
from sentinel_market.utils.errors import ChainUnavailableError, TransactionRejectedError
from verifier import turns

_GAS_CAUSES: Final = {"InsufficientGas": "it lacks gas", "GasPriceTooHigh": "gas costs more than it may pay"}


def sign_record(participant: Participant, record: RoundRecord) -> str:
    """Return this verifier's signature of a record, in hex."""
    return participant.key.sign(bytes.fromhex(participant.chain.domain.record_digest(record))).hex()


def find_turn(job: Job, account: str) -> int:
    """Return this verifier's position in the order of the current round. The order rotates with each round."""
    verifiers = job.terms.verifiers
    return (verifiers.index(account) - job.rounds) % len(verifiers)


class RecordSender:
    """Sends a record that has enough votes, in this verifier's turn, unless another verifier has sent the record."""

    def __init__(self, participant: Participant, feed: Feed) -> None:
        self._participant = participant
        self._feed = feed
        self._parent = ""
        self._send_at = 0.0
        self._failure = ("", "")  # The parent of a record that could not be sent, and the reason.

    def describe_failure(self, snapshot: JobSnapshot) -> str:
        """Return why the current round's record could not be sent, or "". The text is safe to publish."""
        parent, reason = self._failure
        return reason if parent == snapshot.plan.parent else ""

    def send_if_due(self, snapshot: JobSnapshot) -> None:
        """Count the votes, and send. Raises ChainUnavailableError or TransactionRejectedError."""
        chain = self._participant.chain
        clock = self._participant.clock
        quorum = find_quorum(self._feed.messages(VoteMessage), snapshot, chain.domain)
        if quorum is None:
            return
        delay = turns.SEND_DELAY_SECONDS + chain.network.poll_seconds
        if self._parent != snapshot.plan.parent:
            self._parent = snapshot.plan.parent
            self._send_at = clock.now() + find_turn(snapshot.job, self._participant.account) * delay
        if clock.now() < self._send_at:
            return
        try:
            receipt = chain.market.close_round(*quorum)
            self._feed.announce_block(receipt.block)
        except ChainUnavailableError:
            self._failure = self._parent, "the chain does not take its transaction with the record"
            raise
        except TransactionRejectedError as error:
            # These two errors mean that another record came first, or that the time for records is over.
            if error.name not in ("WrongParent", "JobHasEnded"):
                cause = _GAS_CAUSES.get(error.name, f"the contract answers {error.name}")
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
        """Vote once for the acceptance or the last record, if either is due. Send the record in this verifier's turn.

        Raises:
            RecoverableError, TransactionRejectedError: Try again later.
        """
        participant = self._participant
        snapshot = self._snapshot = poll_job(participant.chain, self._job_id, self._spec, previous=self._snapshot)
        job, plan = snapshot.job, snapshot.plan
        is_open = job.is_accepted and not job.is_closed
        if is_open or job.has_ended:
            return
        gaps = (GAP,) * len(job.slots)
        checkpoint = plan.checkpoint or NO_CHECKPOINT
        record = build_record(plan, [], checkpoint=checkpoint, roster=gaps, dropped=(), last=job.is_accepted)
        self._feed.forget_recorded(plan.cursors)
        self._feed.poll()
        votes = self._feed.messages(VoteMessage)
        if not any(vote.signer == participant.key.address and vote.message.record == record for vote in votes):
            vote = VoteMessage(job=job.id, record=record, signature=sign_record(participant, record))
            participant.coordinator.post_message(self._job_id, sign_message(participant.key, vote).envelope)
            self._feed.poll()
        self._sender.send_if_due(snapshot)


def find_quorum(
    votes: Iterable[Signed[VoteMessage]], snapshot: JobSnapshot, domain: Domain
) -> tuple[RoundRecord, list[bytes]] | None:
    """Return a record of this round that enough verifiers have signed, with the signatures in the contract's form.

    If there are several such records, the record with the most steps wins. A tie goes to the most drops.
    """
    supporters: dict[RoundRecord, list[tuple[str, str]]] = defaultdict(list)
    for vote in votes:
        if vote.message.record.parent == snapshot.plan.parent and snapshot.is_verifier(vote.signer):
            supporters[vote.message.record].append((vote.signer, vote.message.signature))

    threshold = snapshot.job.terms.threshold
    for record in sorted(supporters, key=lambda record: (record.total_steps, len(record.dropped)), reverse=True):
        # Counting is cheaper than checking the signatures.
        if snapshot.count_verifiers({signer for signer, _ in supporters[record]}) < threshold:
            continue
        signatures = snapshot.collect_quorum(domain.record_digest(record), supporters[record])
        if signatures is not None:
            return record, signatures
    return None
