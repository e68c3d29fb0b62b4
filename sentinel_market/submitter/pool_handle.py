"""`PoolHandle`, with which organizers and backers follow, fund and leave an open run."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import suppress

from sentinel_market.network.funds import require_funds
from sentinel_market.protocol.pool import Pool
from sentinel_market.submitter.backing import PoolReview, close_if_stalled, review_pool
from sentinel_market.submitter.books import describe_pool
from sentinel_market.submitter.connection import Connection
from sentinel_market.utils.amounts import parse_amount
from sentinel_market.utils.errors import (
    ConfigError,
    FatalError,
    RecoverableError,
)

log = logging.getLogger(__name__)


class PoolHandle:
    """The pool of an open run. Get it from `Client.open_pool` or `Client.pool`, and use it while the client is open.

    Attributes:
        number: The number of the pool, which backers need. The pool's job has a number of its own.
    """

    def __init__(self, connection: Connection, number: int) -> None:
        self.number = number
        self._connection = connection

    def __repr__(self) -> str:
        return f"PoolHandle(number={self.number})"

    def read(self) -> Pool:
        """Return the pool as the chain shows it now. Raises ConfigError if there is no such pool."""
        return self._connection.chain.pools.get_pool(self.number)

    def follow(self, interval: float = 2.0) -> Iterator[Pool]:
        """Report the pool's funding until it is full. An outage of the network only pauses the reports.

        Args:
            interval: The seconds between two reports.

        Raises:
            ConfigError: There is no such pool.
            FatalError: The pool has expired.
        """
        while True:
            with suppress(RecoverableError):
                pool = self.read()
                if pool.state == "expired":
                    raise FatalError(describe_pool(pool).rstrip("."))
                yield pool
                if not pool.missing:
                    return
            time.sleep(interval)

    def review(self) -> PoolReview:
        """Read the open run, and compare its prices with the network's. Print the result before you pledge.

        Raises:
            ConfigError: There is no such pool, or nobody should fund it.
        """
        return review_pool(self._connection.chain, self.number)

    def pledge(self, amount: str) -> int:
        """Back the open run. The warnings of `review` are logged. On a test network, the faucet adds funds.

        Args:
            amount: A decimal number in the network's currency, such as "12.5". The pool takes only what it lacks.

        Returns:
            What was pledged, in base units.

        Raises:
            ConfigError: The pool is unknown, full or closed, or the amount is wrong. Nothing was sent.
        """
        review = self.review()
        try:
            wanted = parse_amount(str(amount))
        except ValueError as error:
            raise ConfigError(str(error)) from None
        earlier = self._connection.chain.pools.get_pledge(self.number, self._connection.identity.account)
        taken = review.check_pledge(wanted, earlier=earlier.amount)
        for warning in review.warnings:
            log.warning(warning)
        require_funds(self._connection.chain, self._connection.identity, money=taken, needs_hot_key=False)
        return self._connection.sender.pools.pledge(review.pool, wanted)

    def refund(self) -> int:
        """Take a pledge back from a pool that is not full, or get its share of the unspent budget after the job.

        Held and frozen pay stays in escrow. If some of it is returned later, call this again.

        Returns:
            What has returned to the wallet, in base units.

        Raises:
            UserError: The identity has nothing to get back now, or the pool's job may still need the money.
        """
        return self._connection.sender.pools.refund(self.read().number)

    def close_if_stalled(self) -> str:
        """Close the pool's job if it has stalled, so that its backers get their refunds. Any identity may do that.

        The first call stores the job's step count on the chain. A call at least three days later closes the job if it
        has advanced by less than 0.1 % of its steps. Otherwise that call stores the new count.

        Returns:
            Sentences that say what has happened, and what to do next.

        Raises:
            UserError: There is no such pool, or the stored step count is under three days old.
        """
        return close_if_stalled(self._connection.sender, self.read())
