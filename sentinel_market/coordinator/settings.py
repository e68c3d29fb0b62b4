"""The settings that the operator of a coordinator chooses."""

import ipaddress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from sentinel_market.protocol.limits import DEFAULT_CAPS, StorageCaps

GB: Final = 10**9
MESSAGES_PER_GB: Final = 100_000

IpNetwork = ipaddress.IPv4Network | ipaddress.IPv6Network


@dataclass(frozen=True, kw_only=True)
class CoordinatorSettings:
    """The storage backends and the quotas of a coordinator.

    The storage limits of a job follow from its own plan (see `storage/limits.py`), and these settings cap them.

    Attributes:
        directory: The folder for the coordinator's local files.
        database: The URL of a PostgreSQL database. The default is an SQLite file in `directory`.
        blobs: Where blobs are stored, as `s3://BUCKET/PREFIX`. By default, they are files in `directory`.
        relay: The URL of a Valkey server for the relay's tensors. By default, they are in this process's memory.
        max_account_bytes: A submitter whose jobs together store this much can upload no more.
        max_blob_bytes: The size limit of one blob.
        max_job_bytes: The storage limit of one job.
        max_job_messages: The maximum number of messages in one job.
        max_unaccepted_job_bytes: The upload quota of a job before its acceptance, for its data and a checkpoint.
        max_unaccepted_account_bytes: The same for all unaccepted jobs of one submitter.
        max_unaccepted_bytes: The same for all unaccepted jobs. It does not apply to small jobs.
        max_relay_bytes: The memory of the relay for all jobs. One job gets at most half (see `storage/relay.py`).
        min_free_bytes: A blob is refused if it would leave less free disk space. This keeps room for messages.
        idle_seconds: The timeout of a transfer that sends nothing, or that falls behind the minimum speed.
        max_requests: The maximum number of concurrent transfers and long polls of one party in one job.
    """

    directory: Path
    database: str | None = field(default=None, repr=False)
    blobs: str | None = None
    relay: str | None = field(default=None, repr=False)
    max_account_bytes: int = 2 * DEFAULT_CAPS.max_job_bytes
    max_blob_bytes: int = DEFAULT_CAPS.max_blob_bytes
    max_job_bytes: int = DEFAULT_CAPS.max_job_bytes
    max_job_messages: int = DEFAULT_CAPS.max_job_messages
    max_unaccepted_job_bytes: int = DEFAULT_CAPS.max_unaccepted_job_bytes
    max_unaccepted_account_bytes: int = 16 * GB
    max_unaccepted_bytes: int = 64 * GB
    max_relay_bytes: int = DEFAULT_CAPS.max_relay_bytes
    min_free_bytes: int = GB // 4
    idle_seconds: float = 60
    max_requests: int = 64

    @property
    def caps(self) -> StorageCaps:
        """The limits that a job's plan must fit."""
        return StorageCaps(**{name: getattr(self, name) for name in StorageCaps.model_fields})


@dataclass(frozen=True, kw_only=True)
class GatewaySettings:
    """TLS, and the limits on connections and requests.

    Attributes:
        trusted_proxies: The networks of the reverse proxies whose X-Forwarded-For header is trusted.
        exempt_loopback: Whether programs on this machine are exempt from the per-address and per-account limits.
        max_connections: The maximum number of open connections.
        max_address_connections: The maximum number of connections, and of concurrent requests, of one IP address.
            Staked accounts behind the address raise this and `address_rate` (see `gateway/shares.py`).
        header_seconds: The timeout for the TLS handshake and the headers of a client's first request.
        address_rate: The rate limit of one IP address, in requests per second. `gateway/gateway.py` weights them.
        account_rate: The rate limit of one party over all its jobs, in requests per second.
        faucet_key_file: The file of the faucet's key. Without it, this coordinator has no faucet.
        faucet_address_payouts: The maximum number of payouts of test tokens per day to one IP address.
        faucet_payouts: The maximum number of payouts of test tokens per day in total.
    """

    tls_certificate: Path | None = None
    tls_key: Path | None = None
    trusted_proxies: tuple[IpNetwork, ...] = ()
    exempt_loopback: bool = True
    max_connections: int = 4096
    max_address_connections: int = 128
    header_seconds: float = 15
    address_rate: float = 200
    account_rate: float = 500
    faucet_key_file: Path | None = None
    faucet_address_payouts: int = 20
    faucet_payouts: int = 1000
