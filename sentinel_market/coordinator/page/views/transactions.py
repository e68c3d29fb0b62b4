"""A transaction on the public web page, with its link to a block explorer."""

from dataclasses import dataclass
from typing import Final

EXPLORERS: Final = {
    1: "https://etherscan.io",
    10: "https://optimistic.etherscan.io",
    8453: "https://basescan.org",
    42161: "https://arbiscan.io",
    84532: "https://sepolia.basescan.org",
    11155111: "https://sepolia.etherscan.io",
}
"""The block explorer of a public chain, by the chain's id. Each has the routes of EIP-3091."""


@dataclass(frozen=True, kw_only=True)
class TransactionView:
    """The hash of a transaction, and its page in a block explorer if the chain has a known one."""

    hash: str
    url: str | None


def build_transaction_view(transaction: str, chain_id: int) -> TransactionView:
    """Return the view of a transaction that the index has read from the chain."""
    explorer = EXPLORERS.get(chain_id)
    return TransactionView(hash=transaction, url=explorer and f"{explorer}/tx/{transaction}")
