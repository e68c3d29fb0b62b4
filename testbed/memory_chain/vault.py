"""The money of the chain in memory, as in contracts/core/StakeVault.sol. Amounts are in base units."""

from collections import Counter

from sentinel_market.utils.errors import TransactionRejectedError


def require(condition: bool, error: str) -> None:
    """Revert with the Solidity error of this name, unless the condition holds."""
    if not condition:
        raise TransactionRejectedError(error, f"the contract has refused it with {error}")


class Books:
    """Where all money is. The wallets, balances, stakes, unbonding stakes, escrow and burnt money add up to zero.

    Attributes:
        wallets: What each account has withdrawn, less what it has paid in. Every account has unlimited credit.
        stakes: The bonded stake of each account.
        escrow: What remains of the budgets of all jobs, with the held and the frozen pay.
    """

    def __init__(self) -> None:
        self.wallets: Counter[str] = Counter()
        self.balances: Counter[str] = Counter()
        self.stakes: Counter[str] = Counter()
        self.unbonding: Counter[str] = Counter()
        self.unbonding_ends_at: dict[str, int] = {}
        self.banned_at: dict[str, int] = {}
        self.escrow = 0
        self.burnt = 0

    def net_gain(self, account: str) -> int:
        """Return what an account has gained or lost so far. Money in escrow counts for nobody."""
        return self.wallets[account] + self.balances[account] + self.stakes[account] + self.unbonding[account]

    def fund(self, submitter: str, budget: int) -> None:
        self.wallets[submitter] -= budget
        self.escrow += budget

    def credit(self, account: str, amount: int) -> None:
        self.escrow -= amount
        self.balances[account] += amount

    def burn(self, amount: int) -> None:
        self.escrow -= amount
        self.burnt += amount

    def seize(self, account: str, amount: int) -> int:
        """Move stake, and then unbonding stake, to the escrow. Return how much there was to take."""
        from_stake = min(amount, self.stakes[account])
        from_unbonding = min(amount - from_stake, self.unbonding[account])
        self.stakes[account] -= from_stake
        self.unbonding[account] -= from_unbonding
        self.escrow += from_stake + from_unbonding
        return from_stake + from_unbonding

    def finish_unbonding(self, account: str, now: int) -> None:
        if now >= self.unbonding_ends_at.get(account, 0):
            self.balances[account] += self.unbonding.pop(account, 0)
