"""The chain: contracts, transactions, signatures. Importing anything of it keeps the limit of recursion."""

import sentinel_market.recursion  # noqa: F401 - before web3 and eth-account
