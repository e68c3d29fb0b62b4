"""Discovery: a participant renews its listing, and a worker long-polls for jobs with vacant slots."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from sentinel_market.network.chain.vault import Account
from sentinel_market.network.retry import WarningLog
from sentinel_market.network.transport.api import MAX_WAIT_SECONDS
from sentinel_market.node.background_loop import BackgroundLoop
from sentinel_market.node.participant import Participant
from sentinel_market.node.policy import JobPolicy
from sentinel_market.protocol.listing import LISTING_SECONDS, MAX_AMOUNT, ListedRole, Listing, Machine
from sentinel_market.protocol.messages import to_printable
from sentinel_market.utils.errors import ProtocolMismatchError, RecoverableError, TransactionRejectedError

log = logging.getLogger(__name__)

_RENEWAL_SECONDS: Final = LISTING_SECONDS * 0.4
"""The interval between renewals. It leaves time to retry a failed renewal before the listing expires."""
_RETRY_SECONDS: Final = 10.0
_CLOSE_SECONDS: Final = 3.0


class ListingHeartbeat(BackgroundLoop):
    """A thread that renews a participant's listing at the coordinator, so that quotes can count on it.

    Use it as a context manager. Without a measured machine it does nothing.

    Attributes:
        policy: The machine and the price for the next renewal.
        skip_reason: See `Listing`.
    """

    def __init__(self, participant: Participant, role: ListedRole, policy: JobPolicy) -> None:
        super().__init__(_CLOSE_SECONDS)
        self._participant = participant
        self._role = role
        self.policy = policy
        self.skip_reason = ""
        self._is_busy = False
        self._is_listed = True
        self._stake: int | None = None

    def set_busy(self, is_busy: bool) -> None:
        """Advertise whether the program is at capacity."""
        if is_busy != self._is_busy:
            self._is_busy = is_busy
            self._wake.set()

    def set_listed(self, is_listed: bool) -> None:
        """Withdraw the listing, or publish it again."""
        self._is_listed = is_listed
        self._wake.set()

    def update_stake(self, account: Account) -> None:
        """Advertise this account's reservable stake from the next renewal on, without reading the chain again."""
        self._stake = account.reservable_stake

    def _run_until_closed(self) -> None:
        """Publish this machine's listing at regular intervals, and delete it at the end."""
        if self.policy.machine is None:
            return
        participant = self._participant
        warnings = WarningLog(log)
        while not self._closed.is_set():
            pause = _RENEWAL_SECONDS
            try:
                if self._is_listed:
                    participant.coordinator.put_listing(self._build_listing(self.policy.machine))
                else:
                    participant.coordinator.delete_listing(self._role)
            except ProtocolMismatchError:  # The main thread gets the same error, and reports it.
                return
            except (RecoverableError, TransactionRejectedError) as error:
                warnings.warn(error)
                pause = _RETRY_SECONDS
            if self._wake.wait(pause):
                self._stake = None  # A claim or a departure changes the free stake.
            self._wake.clear()
        with suppress(RecoverableError, ProtocolMismatchError):  # The listing also expires by itself.
            participant.coordinator.delete_listing(self._role)

    def _build_listing(self, machine: Machine) -> Listing:
        return Listing(
            role=self._role,
            account=self._participant.account,
            name=self.policy.name,
            machine=machine,
            hourly_price=self.policy.hourly_price,
            has_default_price=self.policy.has_default_price,
            max_stake=self._max_stake(),
            private_submitters=self.policy.private_submitters,
            is_busy=self._is_busy,
            skip_reason="" if self._is_busy else to_printable(self.skip_reason),
        )

    def _max_stake(self) -> int:
        """Return the most stake that this program would reserve for a job, in base units. Only workers list any."""
        if self._role != "worker":
            return 0
        stake = self._stake
        if stake is None:
            stake = self._stake = self._participant.reservable_stake()
        stake = min(stake, MAX_AMOUNT - 1)
        return stake if self.policy.max_stake is None else min(stake, self.policy.max_stake)


class OpenJobsPoller(BackgroundLoop):
    """A thread that long-polls the coordinator for jobs with a vacant slot. Use it as a context manager.

    With it, an idle worker hardly ever reads the chain.
    """

    def __init__(self, participant: Participant) -> None:
        super().__init__()
        self._participant = participant
        self._job_ids: tuple[str, ...] = ()
        self._mismatch: ProtocolMismatchError | None = None

    def job_ids(self) -> tuple[str, ...]:
        """Return the open jobs from the last poll. Raises ProtocolMismatchError."""
        if self._mismatch is not None:
            raise self._mismatch
        return self._job_ids

    def _run_until_closed(self) -> None:
        participant = self._participant
        version = ""
        warnings = WarningLog(log)
        while not self._closed.is_set():
            earliest_next = participant.clock.now() + participant.chain.network.poll_seconds
            try:
                open_jobs = participant.coordinator.get_open_jobs(after=version, wait=MAX_WAIT_SECONDS)
                version = open_jobs.version
                self._job_ids = open_jobs.jobs
                warnings.note_success("The coordinator answers again.")
            except ProtocolMismatchError as error:
                self._mismatch = error
                return
            except RecoverableError as error:
                if not self._closed.is_set():
                    warnings.warn(error)
                earliest_next = participant.clock.now() + participant.idle_seconds
            self._closed.wait(earliest_next - participant.clock.now())
