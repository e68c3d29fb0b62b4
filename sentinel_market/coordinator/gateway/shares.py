"""Scale the limits of an IP address by the staked accounts behind it, so that many workers can share one address.

The accounts raise their address's limits, and have no separate ones, because a connection has no account before its
first request, and a request for the JSON-RPC relay never has one.
"""

from collections import Counter, OrderedDict
from typing import Final

SHARE_SECONDS: Final = 15 * 60
"""An account counts this long after its last listing or speed test. That covers a worker's benchmarks."""
_SHARE_PER_ACCOUNT: Final = 0.25


class AddressShares:
    """Counts each account for the one address from which it was last seen. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._last_seen: OrderedDict[str, tuple[str, float]] = OrderedDict()  # The oldest account is first.
        self._num_accounts: Counter[str] = Counter()

    def add(self, account: str, ip: str, *, now: float) -> None:
        """Count an account that was authorized as a worker with stake or as an admitted verifier."""
        if account in self._last_seen:
            self._remove(account)
        self._last_seen[account] = ip, now
        self._num_accounts[ip] += 1

    def get_scale(self, ip: str, *, now: float) -> float:
        """Return the factor for the limits of an address, which is 1 without any account."""
        while self._last_seen:
            account, (_, seen_at) = next(iter(self._last_seen.items()))
            if now - seen_at < SHARE_SECONDS:
                break
            self._remove(account)
        return 1 + _SHARE_PER_ACCOUNT * self._num_accounts[ip]

    def _remove(self, account: str) -> None:
        ip, _ = self._last_seen.pop(account)
        self._num_accounts[ip] -= 1
        if not self._num_accounts[ip]:
            del self._num_accounts[ip]
