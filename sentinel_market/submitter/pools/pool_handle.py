"""`PoolHandle`, with which organizers and backers follow, fund, continue and leave an open run."""

import time
from collections.abc import Iterator
from contextlib import suppress

from sentinel_market.network.funds import require_funds
from sentinel_market.protocol.pool import Pool
from sentinel_market.submitter.connection import Connection
from sentinel_market.submitter.following.books import Books, describe_pool, read_books, sum_books
from sentinel_market.submitter.job_handle import JobHandle
from sentinel_market.submitter.pools.approval import digest_approval, plan_successor_terms, sign_approval
from sentinel_market.submitter.pools.backing import PoolReview, close_if_stalled, review_pool
from sentinel_market.submitter.pools.successor import SuccessorPlan, plan_successor, post_successor
from sentinel_market.utils.amounts import parse_amount
from sentinel_market.utils.errors import (
    ConfigError,
    FatalError,
    RecoverableError,
)


class PoolHandle:
    """The pool of an open run. Get it from `Client.open_pool` or `Client.pool`, and use it while the client is open.

    Attributes:
        number: The number of the pool, which backers need. The pool's jobs have numbers of their own.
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

    def pledge(self, amount: str, *, allow_high_prices: bool = False) -> int:
        """Back the open run. On a test network, the faucet adds funds.

        Args:
            amount: A decimal number in the network's currency, such as "12.5". The pool takes only what it lacks.
            allow_high_prices: Pledge even if a price is over four times the network's, or cannot be compared with it.

        Returns:
            What was pledged, in base units.

        Raises:
            ConfigError: The pool is unknown, not yet confirmed, full, closed or overpriced, or the amount is wrong.
                Nothing was sent.
        """
        review = self.review()
        try:
            wanted = parse_amount(str(amount))
        except ValueError as error:
            raise ConfigError(str(error)) from None
        earlier = self._connection.chain.pools.get_pledge(self.number, self._connection.identity.account)
        taken = review.check_pledge(wanted, earlier=earlier.amount, allow_high_prices=allow_high_prices)
        require_funds(self._connection.chain, self._connection.identity, money=taken, needs_hot_key=False)
        return self._connection.sender.pools.pledge(review.pool, wanted)

    def refund(self) -> int:
        """Take a pledge back from a pool that is not full, or get its share of the unspent budget after the run.

        Held and frozen pay stays in escrow. If some of it is returned later, call this again.

        Returns:
            What has returned to the wallet, in base units.

        Raises:
            UserError: The identity has nothing to get back now, or a job or a successor may still need the money.
        """
        return self._connection.sender.pools.refund(self.read().number)

    def books(self) -> Books:
        """Return where the pledges are, over all jobs of the run. Raises ConfigError before its first job."""
        chain = self._connection.chain
        pool = self.read()
        if not pool.jobs:
            raise ConfigError(f"pool {self.number} has no job yet; `read` has its pledges")
        jobs = [read_books(job, chain.deployment.coordinator_fee_bps) for job in pool.jobs]
        refunded = sum(pledge.refunded for pledge in chain.pools.list_pledges(self.number))
        return sum_books(jobs, refunded=refunded)

    def plan_successor(
        self,
        *,
        after: int | None = None,
        learning_rate: float | None = None,
        best: bool = False,
        verifier: str | None = None,
        stake: str | None = None,
        approval: str = "",
    ) -> SuccessorPlan:
        """As the organizer, plan a job that continues the run with the pool's remaining money. Nothing is sent.

        The pool's job must be closed. This waits for its last record and audits, and takes its newest kept checkpoint.
        If a successor is running already, its plan is returned.

        Args:
            after: The number of the job to continue. With it, a successor that has ended is recognized too.
            learning_rate: A lower rate, down to a tenth of the first job's.
            best: Take the checkpoint with the best validation result before any suspect update. That is the default
                after a job that is damaged or diverged, or whose steps were mostly not released.
            verifier: The account of another verifier.
            stake: Another stake for a slot, as a decimal number in the network's currency.
            approval: The signature from `approve`, which another verifier or another stake needs.

        Returns:
            The input of `post_successor`.

        Raises:
            ConfigError: This identity cannot continue the pool now, or an option is not allowed.
        """
        return plan_successor(
            self._connection,
            self.read(),
            after=after,
            learning_rate=learning_rate,
            best=best,
            verifier=verifier,
            stake=stake,
            approval=approval,
        )

    def post_successor(self, plan: SuccessorPlan, *, wait: bool = True) -> JobHandle:
        """Let the pool pay for a successor, and upload its data. It is safe to repeat after a crash.

        Args:
            plan: The result of `plan_successor`.
            wait: Also wait for the acceptance, as in `Client.post`.

        Returns:
            The handle of the successor, whose result covers the whole run.

        Raises:
            UserError: The contract or the verifier has refused it, or this machine lacks the data. The pool has
                lost nothing.
        """
        job = post_successor(self._connection, plan)
        if wait:
            job.wait_for_acceptance()
        return job

    def approve(self, *, verifier: str | None = None, stake: str | None = None) -> str:
        """As the network's owner, allow the next successor another verifier or another stake. Nothing is sent.

        A verifier that colludes with the organizer can take the pool's money, and a signature cannot be revoked.

        Args:
            verifier: See `plan_successor`.
            stake: See `plan_successor`.

        Returns:
            The organizer's `approval`.

        Raises:
            ConfigError: This identity is not the owner, the pool is not interrupted, or a value is not allowed.
        """
        chain = self._connection.chain
        owner = chain.registry.owner()
        if owner != self._connection.identity.account:
            raise ConfigError(f"only the network's owner {owner} can approve a successor; use its key")
        pool = self.read()
        terms = plan_successor_terms(chain, pool, verifier=verifier, stake=stake)
        return sign_approval(digest_approval(chain, pool, terms), self._connection.key)

    def close_if_stalled(self) -> str:
        """Close the pool's job if it has stalled, to make way for a successor or the refunds. Any identity may do that.

        The first call stores the job's step count on the chain. A call at least three days later closes the job if it
        has advanced by less than 0.1 % of its steps. Otherwise that call stores the new count.

        Returns:
            Sentences that say what has happened, and what to do next.

        Raises:
            UserError: There is no such pool, or the stored step count is under three days old.
        """
        return close_if_stalled(self._connection.sender, self.read())
