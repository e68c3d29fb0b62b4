"""Bring a worker's stage to the job's newest record, from the state in its memory or on its disk if possible."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress

from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.network.transport.client import RequestRefusedError
from sentinel_market.node.catch_up import CachedState, CheckpointSource
from sentinel_market.node.kept_states import KeptStates
from sentinel_market.node.participant import Participant
from sentinel_market.node.session import JobSession
from sentinel_market.protocol.costs.storage import checkpoint_bytes, count_catch_up_updates, worker_disk_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job
from sentinel_market.utils.errors import CoordinatorUnavailableError, SpecError, TransactionRejectedError
from sentinel_market.utils.mapped import Blob

log = logging.getLogger(__name__)


class StageState:
    """The weights and the optimizer state of one lease. Call `close` at the end, so that the newest state is kept."""

    def __init__(self, session: JobSession, model: StageLayout, *, max_disk_bytes: int) -> None:
        self._session = session
        self._model = model
        self._max_disk_bytes = max_disk_bytes
        self._kept = KeptStates(session.participant.directory)
        self._cached = CachedState()
        self._kept_steps = 0  # The steps of the newest state on the disk.
        self._num_unkept = 0  # The updates that have been applied since that state.

    def catch_up(
        self, job: Job, *, wait: Callable[[CoordinatorUnavailableError], None], after_step: Callable[[], None]
    ) -> Checkpoint:
        """Return the state of the job's newest record. `CheckpointSource` describes the arguments and the errors."""
        session = self._session
        if self._cached.state is None:
            self._cached = self._read(job) or self._continue_earlier_job() or CachedState()
            self._kept_steps = self._cached.steps
        records = session.participant.chain.market.iter_records(job)
        source = CheckpointSource(
            session.participant.coordinator,
            job.id,
            session.spec,
            wait=wait,
            on_base=self._keep_base,
            on_step=self.note_step,
        )
        state = source.rebuild(self._model, records, cached=self._cached, after_step=after_step)
        self._cached.state = state
        self._cached.steps = job.recorded_steps
        return state

    def note_step(self, state: Checkpoint, steps: int) -> None:
        """Take the state after an update, which has this many of the job's steps. It may be ahead of the records."""
        spec = self._session.spec
        self._cached.state = state
        self._cached.steps = steps
        self._num_unkept += 1
        # Without local steps, keeping a state copies it. This interval limits that to twice the bytes of the updates.
        interval = 1 if spec.training.has_local_steps else count_catch_up_updates(spec) // 2
        # A single replica runs ahead. If it kept replacing its unrecorded state, none would ever become usable.
        is_recorded = self._kept_steps <= self._session.snapshot.job.recorded_steps
        if self._num_unkept >= interval and is_recorded:
            self._keep(state.to_parts(), steps)

    def close(self) -> None:
        """Keep the newest state, and free its memory. A later `catch_up` starts from the disk."""
        cached = self._cached
        if cached.state is not None and self._num_unkept:
            self._keep(cached.state.to_parts(), cached.steps)
        self._cached = CachedState()

    def _keep_base(self, blob: Blob | None, steps: int) -> None:
        """Replace the job's states, which have proved useless, with a downloaded checkpoint if there is one."""
        self._kept.delete(self._session.job_id)
        self._kept_steps = 0
        if blob is not None:
            self._keep([blob], steps)

    def _keep(self, parts: Sequence[Blob], steps: int) -> None:
        session, spec = self._session, self._session.spec
        self._kept_steps = steps
        self._num_unkept = 0
        if not spec.training.has_local_steps:  # Otherwise `worker_disk_bytes` includes the state.
            needed = worker_disk_bytes(spec) + 2 * checkpoint_bytes(spec, spec.parallelism.stages)
            if not self._kept.make_room(session.job_id, needed, max_bytes=self._max_disk_bytes):
                return
        recorded_steps = session.snapshot.job.recorded_steps
        self._kept.write(session.job_id, self._model.stage, steps, parts=parts, recorded_steps=recorded_steps)

    def _read(self, job: Job) -> CachedState | None:
        """Return the newest kept state from which a job's records may lead on, or None."""
        model = self._model
        steps = self._kept.find_steps(job.id, model.stage, recorded_steps=job.recorded_steps)
        if steps is None:
            return None
        state = self._kept.read(job.id, model.stage, steps, size=model.size)
        return None if state is None else CachedState(state, steps=steps, is_from_disk=True)

    def _continue_earlier_job(self) -> CachedState | None:
        """Return the job's starting state, if it follows from the kept state of the job that has produced it."""
        session = self._session
        coordinator, market = session.participant.coordinator, session.participant.chain.market
        earlier = find_earlier_job(session.participant, session.job_id, session.spec)
        if earlier is None:
            return None
        with suppress(RequestRefusedError, SpecError):
            spec = coordinator.get_job_file(earlier)
            cached = self._read(earlier)
            if spec is None or cached is None:
                return None
            # A swarm's worker lacks the last merged update, which the coordinator has copied to the new job.
            source = CheckpointSource(coordinator, session.job_id, spec)
            start = session.spec.start.checkpoint
            # Anyone can name a digest. The job must store the checkpoint, or our gradients could leak its weights.
            if source.is_stored(start):
                state = source.advance(self._model, market.iter_records(earlier), cached=cached)
                if state is not None:
                    self._keep(state.to_parts(), 0)
                    self._kept.delete(earlier.id)
                    log.info("Going on from the state that this machine has kept of job %d.", earlier.number)
                    return CachedState(state, is_from_disk=True)
        return None


def find_earlier_job(participant: Participant, job_id: str, spec: JobSpec) -> Job | None:
    """Return the job with a kept state from whose newest record this job starts, unless this job has its own state."""
    market = participant.chain.market
    kept_ids = KeptStates(participant.directory).list_jobs()
    if not spec.start.checkpoint or job_id in kept_ids:
        return None
    for kept_id in reversed(kept_ids):
        with suppress(TransactionRejectedError):
            earlier = market.get_job(kept_id)
            record = next(market.iter_records(earlier), None)
            if record is not None and record.checkpoint == spec.start.checkpoint:
                return earlier
    return None
