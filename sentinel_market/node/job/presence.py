"""The heartbeat of a participant in a job, which renews its status and fetches the other parties' statuses."""

import logging
import math
from collections.abc import Sequence
from typing import Final

from sentinel_market.node.background_loop import BackgroundLoop
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.listing import ListedRole
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import to_printable
from sentinel_market.protocol.status import (
    MAX_AWAITED,
    RENEWALS_PER_CONTACT_PERIOD,
    Awaited,
    Progress,
    SeenStatus,
    State,
    Status,
)
from sentinel_market.utils.errors import CoordinatorUnavailableError, ProtocolMismatchError

log = logging.getLogger(__name__)

_EXIT_SECONDS: Final = 5
_PROGRESS_SECONDS: Final = 2
"""Where workers state their progress, they and the verifier renew this often. A replay lags by up to both delays."""


class Presence(BackgroundLoop):
    """A context manager whose thread renews a status, and gets the statuses that the role needs each time.

    Nothing is sent before the first call of `set`. A change that is not sent yet is sent on exit.

    Attributes:
        statuses: The statuses of the last successful read. Their ages do not advance between reads.
        progress: A worker sets this, and each later renewal states it.
    """

    def __init__(self, participant: Participant, job_id: str, role: ListedRole) -> None:
        super().__init__(_EXIT_SECONDS)
        self.statuses: tuple[SeenStatus, ...] = ()
        self.progress: Progress | None = None
        self._participant = participant
        self._clock = participant.clock
        self._job_id = job_id
        self._role: ListedRole = role
        self._contact_seconds = participant.chain.network.contact_seconds
        self._renewal_seconds = self._contact_seconds / RENEWALS_PER_CONTACT_PERIOD
        self._status: Status | None = None
        self._sent: Status | None = None
        self._renewed_at = -math.inf

    @property
    def is_current(self) -> bool:
        """Whether the last renewal has succeeded, and began less than half of `contact_seconds` ago."""
        return self._clock.now() - self._renewed_at < self._contact_seconds / 2

    def set(
        self, state: State, reason: str = "", *, awaited: Sequence[Awaited] = (), turned_away: Sequence[LeaseId] = ()
    ) -> None:
        """Change the status. A new state or reason is sent at once, and the other fields with the next renewal."""
        previous = self._status
        status = _build_status(self._participant, self._role, state, reason=reason)
        status = status.model_copy(update={"awaited": tuple(awaited[:MAX_AWAITED]), "turned_away": tuple(turned_away)})
        self._status = status
        if previous is None or (previous.state, previous.reason) != (status.state, status.reason):
            self._wake.set()

    def renew_often(self) -> None:
        """Renew so often from now on that the verifier can follow the workers' progress."""
        if self._renewal_seconds > _PROGRESS_SECONDS:
            self._renewal_seconds = _PROGRESS_SECONDS
            self._wake.set()

    def clear_awaited(self) -> None:
        """Name no awaited worker until the next `set`. The status is sent at once if a worker was named."""
        if self._status is not None and self._status.awaited:
            self._status = self._status.model_copy(update={"awaited": ()})
            self._wake.set()

    def _run_until_closed(self) -> None:
        while not self._closed.is_set():
            started_at = self._clock.now()
            self.renew()
            self._wake.wait(max(0, started_at + self._renewal_seconds - self._clock.now()))
            self._wake.clear()
        if self._status is not None and self._status != self._sent:
            _put_status(self._participant, self._job_id, self._status)

    def renew(self) -> None:
        """Send the status once, and read the others."""
        started_at = self._clock.now()
        status = self._status
        if status is None:
            return
        statuses = _put_status(self._participant, self._job_id, status.model_copy(update={"progress": self.progress}))
        if statuses is None:
            self._renewed_at = -math.inf
            return
        self.statuses = statuses
        self._sent = status
        self._renewed_at = started_at


def send_status(participant: Participant, job_id: str, role: ListedRole, state: State, reason: str = "") -> bool:
    """Publish a status without retrying, and return whether that succeeded."""
    return _put_status(participant, job_id, _build_status(participant, role, state, reason=reason)) is not None


def _build_status(participant: Participant, role: ListedRole, state: State, *, reason: str) -> Status:
    return Status(role=role, account=participant.account, state=state, reason=to_printable(reason))


def _put_status(participant: Participant, job_id: str, status: Status) -> tuple[SeenStatus, ...] | None:
    """Send a status. Return the statuses in the answer, or None after a failure, which the job's session reports."""
    try:
        return participant.coordinator.put_status(job_id, status)
    except (CoordinatorUnavailableError, ProtocolMismatchError) as error:
        log.debug("The status cannot be sent: %s", error)
        return None
