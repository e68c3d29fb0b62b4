"""What a worker knows about its job and its slot before it dials."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from sentinel_market.chain.eip712 import Domain
from sentinel_market.chain.signing import HotKey
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.shapes import FrameShapes
from sentinel_market.ports import SeatInfo


@dataclass(frozen=True, kw_only=True)
class WorkerContext:
    """All of it from the chain or the job's digest-checked specification."""

    job_id: int
    spec: JobSpec
    account: str
    slot: int
    nonce: int
    key: HotKey
    domain: Domain
    seats: tuple[SeatInfo, ...]
    quorum: int
    shapes: FrameShapes
    state_dir: Path
    cheque_path: Path
    allowance: Callable[[], int]
    """Reads the job's pace cap from the chain: the highest total that a record may have now, in base units."""
    passes_a_step: int = 4096
    """The most that one seat may ask for: more than it could ever pay for would only fill this machine's memory."""
    is_over: Callable[[], bool] = field(default=lambda: False)
    """Whether the chain says that there is no more work in this job. Asked where too few seats are left to say so."""
    duplicate_patience: float = 20.0
    """Seconds to keep trying while seats say that this slot has a live session: it may be our own, not noticed dead."""
