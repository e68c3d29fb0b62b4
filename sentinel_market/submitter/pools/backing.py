"""The backer's side of a pool: its review before a pledge, and the closing of a stalled job. It needs no torch."""

from dataclasses import dataclass
from textwrap import fill, wrap
from typing import Final

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.reverts import format_chain_time
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.protocol.costs.review import (
    PriceComparison,
    compare_prices,
    list_price_warnings,
    pool_needs_judges,
)
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.pool import STALL_SECONDS, Pool, Proposal, describe_architecture, list_backer_limits
from sentinel_market.submitter.following.books import describe_pool
from sentinel_market.utils.amounts import brief_amount, exact_amount, show_amount
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import escape_controls, format_count, format_duration, shorten
from sentinel_market.utils.version import PROTOCOL_VERSION

_COLUMNS: Final = 80


@dataclass(frozen=True, kw_only=True)
class PoolReview:
    """What a backer should know before a pledge. Print it to read it.

    Attributes:
        proposal: The organizer's own words, which nobody has checked.
        prices: Each part of the budget beside the network's price. It is empty if no verifier is online.
        can_slash: Whether the network slashes in all compute classes of the job.
        missing_confirmations: The blocks that the pool's opening still needed when it was read. Until they exist, a
            reorganization can give the pool's number and address to another pool.
    """

    pool: Pool
    spec: JobSpec
    proposal: Proposal
    prices: tuple[PriceComparison, ...]
    can_slash: bool
    missing_confirmations: int = 0

    @property
    def warnings(self) -> list[str]:
        """A sentence for each price that is far above the network's."""
        return list_price_warnings(self.prices)

    def __str__(self) -> str:
        pool = self.pool
        spec = self.spec
        proposal = self.proposal
        model = spec.model
        training = spec.training
        # The organizer's words are quoted and come first, so that they cannot pose as ours, or push ours out of sight.
        words = [proposal.title, *proposal.about.splitlines(), f"Data: {', '.join(proposal.sources) or 'not named'}"]
        quoted = [f"> {line}" for text in words for line in wrap(escape_controls(text), _COLUMNS - 2)]
        start = "its published weights" if model.is_pretrained else "scratch"
        if spec.start.checkpoint:
            start = "an earlier checkpoint"
        facts = [
            f"It trains {shorten(model.name, 60)!r} ({describe_architecture(model)}, method "
            f"{model.method}) from {start}, with {training.optimizer}, for {training.steps:,} steps of "
            f"{format_count(spec.step_size, 'sequence')} of up to {model.seq_len:,} tokens. It takes up to "
            f"{format_count(pool.terms.replicas, 'replica')} and {format_duration(pool.terms.deadline)}. "
            f"Verifier: {pool.terms.verifier}.",
            describe_pool(pool),
        ]
        if not pool.accepted_jobs:
            facts.insert(1, "The model's sizes are the organizer's word until the verifier accepts the job.")
        table = [f"{'':14}{'this job':>16}{'the network':>16}"]
        for price in self.prices:
            table.append(f"{price.name:14}{show_amount(price.offered):>16}{show_amount(price.usual):>16}")
        notes = [
            "The network's prices count the computation and the usual waits. Slower machines cost more. "
            f"Once the job is accepted, its start fee of {show_amount(pool.terms.start_fee)} is never refunded.",
            *list_backer_limits(pool),
            *(f"WARNING: {warning}" for warning in self.warnings),
        ]
        parts = [[f"The organizer of pool {pool.number}, {pool.organizer}, says:", *quoted], map(_fill, facts), table]
        paragraphs = ["\n".join(lines) for lines in parts]
        paragraphs.append("\n".join(_fill(note) for note in notes))
        return "\n\n".join(paragraphs)

    def check_pledge(self, amount: int, *, earlier: int = 0, allow_high_prices: bool = False) -> int:
        """Return how much of an amount the pool takes. Raises ConfigError if it takes nothing.

        Args:
            earlier: What the same backer has pledged already.
            allow_high_prices: Accept prices that are far above the network's, or cannot be compared with them.
        """
        pool = self.pool
        if pool.state != "funding":
            reason = "has closed" if pool.missing else "is full"
            raise ConfigError(
                f"pool {pool.number} {reason}, so nothing was pledged; `sentinel job list --pools` shows the others"
            )
        if self.spec.version != PROTOCOL_VERSION:
            raise ConfigError(
                f"pool {pool.number} is for protocol {self.spec.version}, and can no longer be trained; "
                f"`sentinel job refund {pool.number}` returns your pledge"
            )
        if pool_needs_judges(self.spec) and not self.can_slash:
            raise ConfigError(
                f"the verifier would refuse the job of pool {pool.number}, because this network does not slash in "
                "its compute class; ask the organizer for a pool with another --compute-class"
            )
        fills_pool = amount >= pool.missing
        reaches_minimum = earlier + amount >= pool.min_pledge
        if amount == 0 or not (fills_pool or reaches_minimum):
            least = brief_amount(max(1, min(pool.min_pledge - earlier, pool.missing)), is_needed=True)
            raise ConfigError(f"{exact_amount(amount)} is too little for pool {pool.number}; pledge at least {least}")
        if self.warnings and not allow_high_prices:
            raise ConfigError(
                f"nothing was pledged to pool {pool.number}. {' '.join(self.warnings)} To pledge anyway, add "
                "--allow-high-prices (in Python, allow_high_prices=True)"
            )
        if self.missing_confirmations:
            raise ConfigError(
                f"nothing was pledged, because the opening of pool {pool.number} is not confirmed yet; "
                f"try again after {format_count(self.missing_confirmations, 'more block')}"
            )
        return min(amount, pool.missing)


def review_pool(chain: ChainClient, number: int) -> PoolReview:
    """Read a pool, and compare its prices with the network's. Raises ConfigError if it is unknown or invalid."""
    confirmed_block = chain.confirmed_block()  # A later read could confirm a pool that has replaced this one.
    pool = chain.pools.get_pool(number)
    network = chain.network
    spec, proposal = chain.pools.read_proposal(pool)
    with connect_coordinator(chain) as coordinator:
        listings = coordinator.get_listings()
    prices = compare_prices(pool, spec, listings, gas_price=network.gas_price, storage_price=network.storage_price)
    can_slash = all(map(network.slashes_in, spec.classes))
    return PoolReview(
        pool=pool,
        spec=spec,
        proposal=proposal,
        prices=tuple(prices),
        can_slash=can_slash,
        missing_confirmations=max(0, pool.opened_block - confirmed_block),
    )


def close_if_stalled(sender: ChainClient, pool: Pool) -> str:
    """Close a pool's open job if it has stalled, and otherwise store its step count. Return what happens next.

    Raises:
        TransactionRejectedError: The stored step count is under three days old.
    """
    if pool.last_posted and not pool.last_posted.is_closed:
        sender.pools.check_stall(pool.number)
        pool = sender.pools.get_pool(pool.number)
    job = pool.last_posted
    if job is None or job.is_closed:
        return describe_pool(pool)
    return (
        f"Only its organizer can close job {job.number} at will. Its {job.recorded_steps:,} steps are noted. "
        f"Run this again after {format_chain_time(pool.noted_at + STALL_SECONDS)}, which closes the job if it has "
        "gained under a thousandth of its steps."
    )


def _fill(text: str) -> str:
    return fill(text, _COLUMNS, break_on_hyphens=False)
