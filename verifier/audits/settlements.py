"""Send a job's settlements to the chain."""

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from sentinel_market.node.job.feed import Feed
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.settlement import Outcome, Settlement
from sentinel_market.utils.errors import TransactionRejectedError
from sentinel_market.utils.text import format_count, short_address
from verifier.audits.merges import MergeLog

log = logging.getLogger(__name__)

RETRY_SECONDS: Final = 3.0
"""A record or a settlement that could not be sent is tried again after this time."""
_MAX_SETTLEMENTS: Final = 64
"""A transaction has the gas for this many settlements."""
_DAMAGE_NUMBER: Final = 0
"""The number of the settlement that `Settler.send` adds by itself. All others count from 1."""


class Settler:
    """Sends the settlements of one job, in one transaction at a time."""

    def __init__(self, participant: Participant, feed: Feed, merges: MergeLog) -> None:
        self._participant = participant
        self._feed = feed
        self._merges = merges
        self._sent_block = 0
        self._retry_at = 0.0

    def is_ready(self, job: Job) -> bool:
        """Return whether `job` shows the last transaction's effect, and the pause after a failure is over."""
        return job.block >= self._sent_block and self._participant.clock.now() >= self._retry_at

    def send(self, job: Job, settlements: Sequence[Settlement], *, is_damaged: bool = False) -> None:
        """Send the first of these settlements, as many as fit a transaction. Call this only if `is_ready`.

        If the job is damaged or untrained, a settlement that says so goes first. So no pass can make it a success.

        Raises:
            RecoverableError, TransactionRejectedError: Try again later.
        """
        is_untrained = self._merges.is_untrained(job)
        if not job.payroll.damaged and (is_damaged or is_untrained):
            account = self._participant.account
            damage = Settlement(number=_DAMAGE_NUMBER, worker=account, steps=0, outcome=Outcome.DAMAGED)
            settlements = [damage, *settlements]
        if job.recorded_steps == job.terms.steps and not is_untrained:
            settlements = [_name_last_record(item, job) for item in settlements]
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


def _name_last_record(settlement: Settlement, job: Job) -> Settlement:
    """Return a settlement of a finished job. Damage that names no record would mean that the job is untrained."""
    return replace(settlement, first_merged_round=job.rounds) if settlement.outcome is Outcome.DAMAGED else settlement
