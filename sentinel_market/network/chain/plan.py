"""The transactions of one command, each with its sender and maximum fee.

A `ChainClient` adds each transaction to its `TransactionPlan` before sending it. A client without a key only adds
them, which implements `--dry-run`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any


@dataclass(frozen=True, kw_only=True, slots=True)
class PlannedTransaction:
    """A transaction before it is sent.

    Attributes:
        to: The recipient's address. It is empty for a deployment.
        data: The calldata in hex, which a multisig needs to propose the transaction.
        intent: Its description, such as "claim slot 3".
        gas: The gas limit. It is None if the call fails before the earlier transactions of the plan are sent.
        price: The maximum fee per gas, in wei.
        balance: The sender's native token balance, in wei.
        problem: The revert reason, if the simulation fails.
    """

    contract: str
    function: str
    sender: str
    to: str
    data: str
    intent: str
    gas: int | None
    price: int
    balance: int
    problem: str = ""

    @property
    def max_cost(self) -> int:
        """The highest cost in wei, or 0 if it is not known."""
        return (self.gas or 0) * self.price

    def describe(self) -> str:
        """Return one line of text with the intent and the highest cost."""
        if self.gas is None:
            return f"{self.intent}: can be tried only after the transactions above (now: {self.problem})"
        return f"{self.intent}: at most {self.gas:,} gas = {format_coin(self.max_cost)} of the chain's coin"

    def to_json(self) -> dict[str, Any]:
        """Return the fields, with amounts of wei as decimal strings."""
        max_cost = None if self.gas is None else str(self.max_cost)
        return asdict(self) | {"price": str(self.price), "balance": str(self.balance), "max_cost": max_cost}


class TransactionPlan:
    """Collects the transactions of all clients that share it, in their order.

    Args:
        announce: A function that is called with each transaction before it is sent.

    Attributes:
        on_acknowledge: The functions that `acknowledge` calls. Each marks one transaction as seen in the journal.
    """

    def __init__(self, announce: Callable[[PlannedTransaction], None] | None = None) -> None:
        self.transactions: list[PlannedTransaction] = []
        self.on_acknowledge: list[Callable[[], None]] = []
        self._announce = announce

    def add(self, transaction: PlannedTransaction) -> None:
        """Append a transaction, and announce it."""
        self.transactions.append(transaction)
        if self._announce is not None:
            self._announce(transaction)

    def acknowledge(self) -> None:
        """Record that the user has seen the result.

        Until then, repeating the command resumes its transactions, so that a crash cannot make it pay twice.
        """
        while self.on_acknowledge:
            mark_as_seen = self.on_acknowledge.pop()
            mark_as_seen()

    def describe(self) -> str:
        """Return the text that a dry run prints."""
        if not self.transactions:
            return "--dry-run: there is nothing to send"
        lines = ["--dry-run: nothing is sent. It would be:"]
        lines += [f"  {number}. {planned.describe()}" for number, planned in enumerate(self.transactions, 1)]
        for sender in dict.fromkeys(planned.sender for planned in self.transactions):
            own = [planned for planned in self.transactions if planned.sender == sender]
            balance = own[0].balance
            warning = "; that is too little" if balance < sum(planned.max_cost for planned in own) else ""
            lines.append(
                f"{sender} sends {len(own)} of them, and has {format_coin(balance)} of the chain's coin{warning}"
            )
        return "\n".join(lines)

    def to_json(self) -> dict[str, Any]:
        """Return the JSON that a dry run prints."""
        return {"dry_run": True, "transactions": [planned.to_json() for planned in self.transactions]}


def format_coin(wei: int) -> str:
    """Return wei as whole coins, rounded up to a billionth."""
    gwei = (wei + 10**9 - 1) // 10**9
    coins, fraction = divmod(gwei, 10**9)
    return f"{coins:,}.{fraction:09d}".rstrip("0").rstrip(".")
