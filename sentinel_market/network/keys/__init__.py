"""Key management. `keystore.py` stores identities, and `transfer.py` backs them up and restores them."""

import sentinel_market.utils.recursion  # noqa: F401 - This must come before eth-keyfile.
from sentinel_market.network.keys.keystore import Identity, Keystore

__all__ = ["Identity", "Keystore"]
