"""Local timers for detecting stalls (`protocol.waits`). They keep running when the chain or the coordinator halts."""

import time
from collections.abc import Callable, Sequence
from typing import Final

from sentinel_market.network.manifest import Network
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.status import SeenStatus
from sentinel_market.protocol.waits import Wait, explain_wait, find_progress_time

_MISSED_POLLS: Final = 30
"""The chain counts as halted after this many poll intervals without a block, but not before `contact_seconds`."""
_Timer = Callable[[], float]


class BlockClock:
    """Times the gap since the newest block.

    Only the age of the first block comes from the wall clock. So a wrong clock misleads only until the next block.
    """

    def __init__(self, network: Network, now: _Timer = time.monotonic, wall_time: _Timer = time.time) -> None:
        self._now = now
        self._wall_time = wall_time
        self.contact_seconds = network.contact_seconds
        self._max_gap_seconds = max(network.contact_seconds, _MISSED_POLLS * network.poll_seconds)
        self._block_time = 0
        self._seen_at = now()

    def note_block(self, block_time: int) -> None:
        """Restart the timer if `block_time`, the timestamp of the newest block, has changed."""
        if block_time != self._block_time:
            is_first_block = self._block_time == 0
            age = max(0, self._wall_time() - block_time) if is_first_block else 0
            self._seen_at = self._now() - age
            self._block_time = block_time

    def measure_halt(self, block_time: int) -> int:
        """Return the seconds since the newest block, whose timestamp is `block_time`, or 0 if the gap is normal."""
        self.note_block(block_time)
        seconds = int(self._now() - self._seen_at)
        return seconds if seconds > self._max_gap_seconds else 0


class StallWatch:
    """Follows one job for a terminal. See `find_progress_time` for `record_times`."""

    def __init__(self, job: Job, blocks: BlockClock, *, record_times: Sequence[int]) -> None:
        self._blocks = blocks
        self._job = job
        self._record_times = list(record_times)

    def explain(self, job: Job, spec: JobSpec | None, statuses: Sequence[SeenStatus] | str) -> Wait:
        """Return `explain_wait` for the job as it was last read. Call this after failed reads too."""
        if job.recorded_steps != self._job.recorded_steps:
            self._record_times = [job.time]
        elif job.rounds != self._job.rounds:
            self._record_times.append(job.time)
        self._job = job
        recorded_at = find_progress_time(self._record_times)
        halt = self._blocks.measure_halt(job.time)
        return explain_wait(
            job, spec, statuses, recorded_at=recorded_at, halt=halt, contact_seconds=self._blocks.contact_seconds
        )
