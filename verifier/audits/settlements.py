"""Send a job's settlements to the chain."""

import logging
from collections.abc import Sequence
from typing import Final

from sentinel_market.node.job.feed import Feed
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.settlement import Settlement
from sentinel_market.utils.errors import TransactionRejectedError
from sentinel_market.utils.text import format_count, short_address

log = logging.getLogger(__name__)

RETRY_SECONDS: Final = 3.0
"""A record or a settlement that could not be sent is tried again after this time."""
_MAX_SETTLEMENTS: Final = 64
"""A transaction has the gas for this many settlements."""


class Settler:
    """Sends the settlements of one job, in one transaction at a time."""

    def __init__(self, participant: Participant, feed: Feed) -> None:
        self._participant = participant
        self._feed = feed
        self._sent_block = 0
        self._retry_at = 0.0

    def is_ready(self, job: Job) -> bool:
        """Return whether `job` shows the last transaction's effect, and the pause after a failure is over."""
        return job.block >= self._sent_block and self._participant.clock.now() >= self._retry_at

    def send(self, job: Job, settlements: Sequence[Settlement]) -> None:
        """Send the first of these settlements, as many as fit a transaction. Call this only if `is_ready`.

        Raises:
            RecoverableError, TransactionRejectedError: Try again later.
        """
        if not settlements:
            return
        settlements = settlements[:_MAX_SETTLEMENTS]
        receipt = None
        try:
            receipt = self._participant.chain.market.settle(job.id, settlements)
        except TransactionRejectedError as error:
            if error.name == "AlreadySettled":  # An earlier attempt has arrived, which a later block will show.
                return
            raise
        finally:
            if receipt is None:
                self._retry_at = self._participant.clock.now() + RETRY_SECONDS
        self._sent_block = receipt.block
        self._feed.announce_block(receipt.block)
        for settlement in settlements:
            work = f"{format_count(settlement.steps, 'step')} of {short_address(settlement.worker)}"
            log.info("Job %d: settled %s as %s.", job.number, work, settlement.outcome.name.lower())
