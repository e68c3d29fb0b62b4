"""The relay's tensors and their digests, in memory. Nothing here does I/O or checks a permission.

A sender has a quota for its tensors and its uploads in progress. All jobs share the operator's cap by dynamic
thresholds (Choudhury and Hahne, 1998): a job may use only as much memory as remains free. So one job gets at most half
of the cap, and N greedy jobs leave at least 1 / 2^N of it.

No read changes a quota or an expiry, so a sender cannot learn which tensors the verifier has read.
"""

from __future__ import annotations

import contextlib
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.relay import KEEP_TENSOR_SECONDS, RelayDigests, TensorKey, max_tensor_bytes

_USUAL_QUOTA_BYTES: Final = 256 * 10**6
_KEY_BYTES: Final = 1024
"""A key with its digest, or a step, counts this much against the cap until its run is deleted."""
_FULL_SECONDS: Final = 30
"""A job's share counts as full for this long after it has refused a put. A sender tries again in every second."""


class RelayFullError(Exception):
    """The sender's quota or the job's share of the memory is full. The put can succeed once tensors have expired."""


class TensorConflictError(Exception):
    """A key was put before with other bytes."""


class _Tensor(NamedTuple):
    sender: str
    data: bytes


@dataclass(slots=True)
class _Step:
    """One step of a run. `posted_stages` have posted their messages of the step."""

    digests: dict[TensorKey, str] = field(default_factory=dict)
    tensors: dict[TensorKey, _Tensor] = field(default_factory=dict)
    posted_stages: set[int] = field(default_factory=set)
    has_expired: bool = False


@dataclass(slots=True)
class _Run:
    """The steps of a run, by cursor. A run expires after its stop."""

    steps: dict[int, _Step] = field(default_factory=dict)
    is_stopped: bool = False
    has_expired: bool = False


class RelayStore:
    """Holds the tensors of all jobs. It is not thread-safe.

    Args:
        clock: Returns monotonic seconds.
        max_bytes: The cap on the memory of all jobs together.
    """

    def __init__(self, clock: Callable[[], float], *, max_bytes: int) -> None:
        self._clock = clock
        self._max_bytes = max_bytes
        self._started_at = clock()
        self._runs: dict[tuple[str, str], _Run] = {}
        self._expiries: deque[tuple[float, str, _Run | _Step]] = deque()
        self._sender_bytes: Counter[tuple[str, str]] = Counter()
        self._job_bytes: Counter[str] = Counter()
        self._full_until: dict[str, float] = {}  # For each job whose share was full at a recent put.

    @property
    def used_bytes(self) -> int:
        """The bytes that count against the cap."""
        return self._job_bytes.total()

    @contextlib.contextmanager
    def reserve(self, job_id: str, spec: JobSpec, sender: str, size: int) -> Iterator[None]:
        """Hold `size` bytes for an upload in progress.

        Args:
            sender: The name of the lease whose quota is used.

        Raises:
            RelayFullError: There is no room.
        """
        self.expire()
        quota = self._compute_quota(spec)
        if self._sender_bytes[job_id, sender] + size > quota:
            raise RelayFullError(f"a lease may have {quota:,} bytes in the relay; put this again later")
        if self._job_bytes[job_id] + size > self._max_bytes - self.used_bytes - size:
            self._full_until[job_id] = self._clock() + _FULL_SECONDS
            raise RelayFullError("the job has used up its share of the relay's memory; put this again later")
        self._charge(job_id, size, sender)
        try:
            yield
        finally:
            self._charge(job_id, -size, sender)

    def put(self, job_id: str, key: TensorKey, data: bytes, *, digest: str, sender: str) -> None:
        """Store a tensor for which the caller has reserved room. If its step has expired, only the digest is kept.

        Raises:
            TensorConflictError: See `confirm`, which is all that happens if the key was put before.
        """
        if self.has_key(job_id, key):
            self.confirm(job_id, key, digest)
            return
        self.expire()
        step = self._open_step(job_id, key.run, key.cursor)
        step.digests[key] = digest
        self._charge(job_id, _KEY_BYTES)
        if not step.has_expired:
            step.tensors[key] = _Tensor(sender, data)
            self._charge(job_id, len(data), sender)

    def has_key(self, job_id: str, key: TensorKey) -> bool:
        """Return whether a key was put. Its tensor may have expired."""
        return key in self._read_step(job_id, key.run, key.cursor).digests

    def confirm(self, job_id: str, key: TensorKey, digest: str) -> None:
        """Raise TensorConflictError if a key was put with another digest. A repeated put needs no room."""
        if self._read_step(job_id, key.run, key.cursor).digests.get(key, digest) != digest:
            raise TensorConflictError("this key was put before with other bytes")

    def get(self, job_id: str, key: TensorKey) -> bytes | None:
        """Return a tensor, or None if it is absent or has expired."""
        self.expire()
        tensor = self._read_step(job_id, key.run, key.cursor).tensors.get(key)
        return None if tensor is None else tensor.data

    def get_digests(self, job_id: str, run: str, cursor: int) -> RelayDigests:
        """Return the digests of a step's tensors."""
        uptime = int(self._clock() - self._started_at)
        is_full = self._clock() < self._full_until.get(job_id, 0.0)
        return RelayDigests.from_keys(self._read_step(job_id, run, cursor).digests, uptime=uptime, is_full=is_full)

    def note_step(self, job_id: str, run: str, cursor: int, worker: LeaseId, *, num_stages: int) -> None:
        """Note a member's message of a step. The message of the last missing stage starts the step's expiry."""
        step = self._open_step(job_id, run, cursor)
        stage = worker.slot % num_stages
        if stage in step.posted_stages:
            return
        step.posted_stages.add(stage)
        if len(step.posted_stages) == num_stages:
            self._expiries.append((self._clock() + KEEP_TENSOR_SECONDS, job_id, step))

    def note_stop(self, job_id: str, run: str) -> None:
        """Start the expiry of all tensors of a run, including those that are put later."""
        stored = self._runs.setdefault((job_id, run), _Run())
        if not stored.is_stopped:
            stored.is_stopped = True
            self._expiries.append((self._clock() + KEEP_TENSOR_SECONDS, job_id, stored))

    def expire(self) -> None:
        """Free the tensors whose time is up."""
        while self._expiries and self._expiries[0][0] <= self._clock():
            _, job_id, expired = self._expiries.popleft()
            expired.has_expired = True
            for step in expired.steps.values() if isinstance(expired, _Run) else [expired]:
                self._free_tensors(job_id, step)

    def delete_run(self, job_id: str, run: str) -> None:
        """Delete the tensors and the digests of a run."""
        self._full_until.pop(job_id, None)
        steps = self._runs.pop((job_id, run), _Run()).steps
        while steps:
            _, step = steps.popitem()
            self._free_tensors(job_id, step)
            self._charge(job_id, -_KEY_BYTES * (1 + len(step.digests)))
            step.digests.clear()  # `_expiries` may still hold the step.

    def _compute_quota(self, spec: JobSpec) -> int:
        """Return a lease's quota: two steps, or more as far as all slots still fit into the share of one job."""
        num_directions = min(2, spec.parallelism.stages - 1)
        step_bytes = num_directions * spec.training.num_microbatches * max_tensor_bytes(spec)
        return max(2 * step_bytes, min(_USUAL_QUOTA_BYTES, self._max_bytes // 2 // spec.num_slots))

    def _read_step(self, job_id: str, run: str, cursor: int) -> _Step:
        return self._runs.get((job_id, run), _Run()).steps.get(cursor) or _Step()

    def _open_step(self, job_id: str, run: str, cursor: int) -> _Step:
        stored = self._runs.setdefault((job_id, run), _Run())
        if cursor not in stored.steps:
            stored.steps[cursor] = _Step(has_expired=stored.has_expired)
            self._charge(job_id, _KEY_BYTES)
        return stored.steps[cursor]

    def _free_tensors(self, job_id: str, step: _Step) -> None:
        for tensor in step.tensors.values():
            self._charge(job_id, -len(tensor.data), tensor.sender)
        step.tensors.clear()
        step.has_expired = True

    def _charge(self, job_id: str, size: int, sender: str | None = None) -> None:
        """Add bytes to the usage of a job, and of a sender in it. Empty counters are removed."""
        self._job_bytes[job_id] += size
        if not self._job_bytes[job_id]:
            del self._job_bytes[job_id]
        if sender is not None:
            self._sender_bytes[job_id, sender] += size
            if not self._sender_bytes[job_id, sender]:
                del self._sender_bytes[job_id, sender]
