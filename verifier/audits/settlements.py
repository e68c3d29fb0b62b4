"""Send a job's settlements to the chain. `Settler` sends them, and `list_audited` makes those of a single replica."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.node.feed import Feed
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.settlement import Outcome, Settlement
from sentinel_market.utils.errors import TransactionRejectedError
from sentinel_market.utils.text import format_count, short_address

log = logging.getLogger(__name__)

RETRY_SECONDS: Final = 3.0
"""A record or a settlement that could not be sent is tried again after this time."""
_MAX_SETTLEMENTS: Final = 64
"""A transaction has the gas for this many settlements."""


def list_audited(chain: ChainClient, job: Job) -> list[Settlement]:
    """Return the settlements that release all held pay of a single replica, whose audits have preceded its records.

    Their numbers follow from the chain alone, so a second call for the same block cannot release anything twice.
    """
    if not job.payroll.steps.held:
        return []
    held = [position for position in chain.market.list_job_positions(job) if position.steps.held]
    return [
        Settlement(number=number, worker=position.worker, steps=position.steps.held, outcome=Outcome.PASSED)
        for number, position in enumerate(held, start=job.payroll.highest_settlement + 1)
    ]


class Settler:
    """Sends the settlements of one job, in one transaction at a time."""

    def __init__(self, participant: Participant, feed: Feed, spec: JobSpec) -> None:
        self._log_level = logging.INFO if spec.round_kind.has_pay_periods else logging.DEBUG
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
            log.log(self._log_level, "Job %d: settled %s as %s.", job.number, work, settlement.outcome.name.lower())
