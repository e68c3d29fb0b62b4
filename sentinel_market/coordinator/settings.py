"""What a coordinator is made of."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from sentinel_market.chain.logs import EventSource
from sentinel_market.domain.amounts import TOKEN_DECIMALS
from sentinel_market.wire.dto import MAX_BLOB_BYTES


@dataclass(frozen=True, kw_only=True)
class CoordinatorSettings:
    """Settings of one coordinator; sizes in bytes, times in seconds."""

    database: Path
    """SQLite file; created or migrated at start."""
    blob_dir: Path
    chain_id: int
    contracts: Mapping[str, str]
    """Addresses by contract name; ``JobMarket`` is the EIP-712 domain of what seats sign."""
    decimals: int = TOKEN_DECIMALS
    """Of the token."""
    events: EventSource | None = None
    """Where chain events come from; None: the index stays as it is."""
    first_block: int = 0
    """The block of the deployment: nothing of interest is before it."""
    confirmations: int = 0
    """Blocks that must lie above one before it is indexed."""
    poll_seconds: float = 1.0
    max_blob_bytes: int = MAX_BLOB_BYTES
    max_total_blob_bytes: int = 16 * 1024 * 1024 * 1024
    max_unsigned_blob_bytes: int = 1024 * 1024 * 1024
    """Over all blobs that no seat signed for: what was here longest goes first."""
    max_unposted_specs: int = 1000
    max_verdicts_a_seat: int = 200_000
    max_clock_skew: float = 600.0
    """How far in the future ``issued`` may lie."""
    clock: Callable[[], float] = time.time
    """Unix seconds."""
