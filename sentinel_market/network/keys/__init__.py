"""The encrypted keys of identities. A backup is a copy of the key files and of the password file."""

import sentinel_market.utils.recursion  # noqa: F401 - This must come before eth-keyfile.
from sentinel_market.network.keys.keystore import Identity, Keystore

__all__ = ["Identity", "Keystore"]
