"""Where a pool's pledges are after its run, as the chain shows it. Amounts are in base units."""

from collections import Counter
from collections.abc import Sequence

from pydantic import BaseModel

from lab.demo.open_run.cast import POOL
from lab.demo.open_run.people import People
from lab.demo.summary import Amount
from sentinel_market.network.pay import read_pay
from sentinel_market.submitter.following.books import read_books
from sentinel_market.utils.amounts import exact_amount


class BackerSummary(BaseModel):
    """A backer. `refund` is what has arrived in its wallet."""

    name: str
    pledge: Amount
    refund: Amount


class Money(BaseModel):
    """Where the pledges are at the end.

    Attributes:
        workers: Each worker's pay, by its state.
        fees: All that the coordinator has received.
        remainder: What the pool's account and the vault's escrow still hold.
    """

    backers: list[BackerSummary]
    workers: dict[str, dict[str, Amount]]
    verifier_pay: Amount
    fees: Amount
    remainder: Amount

    @property
    def pledges(self) -> int:
        """The sum of all pledges."""
        return sum(backer.pledge for backer in self.backers)

    @property
    def spending(self) -> dict[str, int]:
        """The amounts that must add up to the pledges."""
        return {
            "workers": sum(pay["released"] for pay in self.workers.values()),
            "burnt": sum(pay.get("burnt", 0) for pay in self.workers.values()),
            "verifier": self.verifier_pay,
            "fees": self.fees,
            "refunds": sum(backer.refund for backer in self.backers),
        }

    @property
    def adds_up(self) -> bool:
        """Whether pay, fees and refunds equal the pledges exactly, and the pool is empty."""
        return sum(self.spending.values()) == self.pledges and self.remainder == 0

    def describe(self) -> str:
        """Return a line for each part of the spending, and one for the pledges."""
        amounts = self.spending | {"pledges": self.pledges}
        return "\n".join(f"{name:<10}{exact_amount(amount)}" for name, amount in amounts.items())


def read_money(people: People, workers: Sequence[str], backers: list[BackerSummary]) -> Money:
    """Read from the chain what everybody has got, once the backers are refunded."""
    chain = people.network.reader
    pool = chain.pools.get_pool(POOL)

    def get_funds(account: str) -> int:
        return chain.vault.get_account(account).balance + chain.token.balance_of(account)

    worker_pay: dict[str, dict[str, int]] = {}
    for name in workers:
        pay: Counter[str] = Counter()
        for job in pool.jobs:
            pay.update(read_pay(chain, job, people.get_account(name)).amounts)
        worker_pay[name] = pay
    escrow = chain.reader.call(chain.vault.functions.escrow(), block=chain.block_number())
    return Money(
        backers=backers,
        workers=worker_pay,
        verifier_pay=sum(read_books(job, chain.deployment.coordinator_fee_bps).verifier for job in pool.jobs),
        fees=get_funds(chain.deployment.coordinator),
        remainder=get_funds(pool.account) + escrow,
    )
