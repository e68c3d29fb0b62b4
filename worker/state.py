"""Bring a worker's stage to the job's newest record, from the state in memory or on the disk if possible."""

import logging
from collections.abc import Callable
from contextlib import suppress

from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.network.transport.client import RequestRefusedError
from sentinel_market.node.job.catch_up import CachedState, CheckpointSource
from sentinel_market.node.job.kept_states import KeptStates
from sentinel_market.node.job.session import JobSession
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job
from sentinel_market.utils.errors import CoordinatorUnavailableError, SpecError, TransactionRejectedError
from sentinel_market.utils.mapped import Blob

log = logging.getLogger(__name__)


class StageState:
    """The weights and the outer momentum of one lease. Each new state is also kept on the disk."""

    def __init__(self, session: JobSession, model: StageLayout) -> None:
        self._session = session
        self._model = model
        self._kept = KeptStates(session.participant.directory)
        self._cached = CachedState()

    def catch_up(
        self, job: Job, *, wait: Callable[[CoordinatorUnavailableError], None], after_step: Callable[[], None]
    ) -> Checkpoint:
        """Return the state of the job's newest record. `CheckpointSource` describes the arguments and the errors."""
        session = self._session
        if self._cached.state is None:
            self._cached = self._read(job) or self._continue_earlier_job() or CachedState()
        records = session.participant.chain.market.iter_records(job)
        source = CheckpointSource(
            session.participant.coordinator,
            job.id,
            session.spec,
            wait=wait,
            on_base=self._keep_base,
            on_step=self._keep,
        )
        state = source.rebuild(self._model, records, cached=self._cached, after_step=after_step)
        self._cached.state = state
        self._cached.steps = job.recorded_steps
        return state

    def _keep(self, state: Checkpoint, steps: int) -> None:
        """Take a state that has this many of the job's steps, and keep the state on the disk."""
        self._cached.state = state
        self._cached.steps = steps
        self._kept.write(self._session.job_id, self._model.stage, steps, parts=state.to_parts())

    def _keep_base(self, blob: Blob | None, steps: int) -> None:
        """Replace the job's state, which has proved useless, with a downloaded checkpoint if there is one."""
        self._kept.delete(self._session.job_id)
        if blob is not None:
            self._kept.write(self._session.job_id, self._model.stage, steps, parts=[blob])

    def _read(self, job: Job) -> CachedState | None:
        """Return the kept state of a job, or None."""
        model = self._model
        steps = self._kept.find_steps(job.id, model.stage)
        if steps is None:
            return None
        state = self._kept.read(job.id, model.stage, steps, size=model.size)
        return None if state is None else CachedState(state, steps=steps, is_from_disk=True)

    def _continue_earlier_job(self) -> CachedState | None:
        """Return the job's starting state, if that state follows from the kept state of the earlier job."""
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
            # The worker lacks the last merged update, which the coordinator has copied to the new job.
            source = CheckpointSource(coordinator, session.job_id, spec)
            start = session.spec.start.checkpoint
            # Anyone can name a digest. The job must store the checkpoint, or our gradients could leak its weights.
            if source.is_stored(start):
                state = source.advance(self._model, market.iter_records(earlier), cached=cached)
                if state is not None:
                    self._keep(state, 0)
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
