"""Send a job's round records to the chain, as the verifier's own transactions."""

from typing import Final

from sentinel_market.node.job.feed import Feed
from sentinel_market.node.job.snapshot import poll_job
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import GAP, NO_CHECKPOINT, RoundRecord
from sentinel_market.protocol.messages import RoundMessage
from sentinel_market.protocol.rounds import build_record
from sentinel_market.utils.errors import ChainUnavailableError, TransactionRejectedError
from verifier.audits.settlements import RETRY_SECONDS

_GAS_CAUSES: Final = {"InsufficientGas": "it lacks gas", "GasPriceTooHigh": "gas costs more than it may pay"}


class RecordSender:
    """Sends a round's record once the `RoundMessage` is in the feed, and so the blobs are at the coordinator."""

    def __init__(self, participant: Participant, feed: Feed) -> None:
        self._participant = participant
        self._feed = feed
        self._parent = ""  # The parent of the record that was last tried.
        self._retry_at = 0.0
        self._failure = ""

    def describe_failure(self, parent: str) -> str:
        """Return why the record after this parent could not be sent, or "". The text is safe to publish."""
        return self._failure if parent == self._parent else ""

    def list_published(self, parent: str) -> list[RoundRecord]:
        """Return the records after this parent whose messages this verifier has in the feed, oldest first."""
        own = [signed for signed in self._feed.messages(RoundMessage) if signed.signer == self._participant.key.address]
        return [signed.message.record for signed in own if signed.message.record.parent == parent]

    def send_if_due(self, record: RoundRecord) -> None:
        """Send a record, unless sending was just tried. Raises ChainUnavailableError or TransactionRejectedError."""
        participant = self._participant
        if record.parent == self._parent and participant.clock.now() < self._retry_at:
            return
        if record not in self.list_published(record.parent):
            return
        self._parent = record.parent
        self._failure = ""
        try:
            _send_record(participant, self._feed, record)
        except ChainUnavailableError:
            self._failure = "the chain does not take its transaction with the record"
            raise
        except TransactionRejectedError as error:
            cause = _GAS_CAUSES.get(error.name, f"the contract answers {error.name}")
            self._failure = f"it cannot send the record, because {cause}"
            raise
        finally:
            self._retry_at = participant.clock.now() + RETRY_SECONDS + participant.chain.network.poll_seconds


def send_empty_record(participant: Participant, job_id: str, spec: JobSpec) -> None:
    """Send the record that needs no model, if one is due: the acceptance, or the end of a job that closes while idle.

    Raises:
        RecoverableError, TransactionRejectedError: Try again later.
    """
    snapshot = poll_job(participant.chain, job_id, spec, previous=None)
    job, plan = snapshot.job, snapshot.plan
    is_open = job.is_accepted and not job.is_closed
    if is_open or job.has_ended:
        return
    gaps = (GAP,) * len(job.slots)
    checkpoint = plan.checkpoint or NO_CHECKPOINT
    record = build_record(plan, [], checkpoint=checkpoint, roster=gaps, dropped=(), last=job.is_accepted)
    _send_record(participant, Feed(participant.coordinator, job_id), record)


def _send_record(participant: Participant, feed: Feed, record: RoundRecord) -> None:
    try:
        receipt = participant.chain.market.close_round(record)
    except TransactionRejectedError as error:
        # These two errors mean that an earlier attempt has arrived, or that the time for records is over.
        if error.name not in ("WrongParent", "JobHasEnded"):
            raise
    else:
        feed.announce_block(receipt.block)
