"""Track the pause state, the working hours and the sleeps of a worker or a verifier."""

import logging
import math
import threading
from typing import Final

from sentinel_market.node.background_loop import BackgroundLoop
from sentinel_market.node.machine.discovery import ListingHeartbeat
from sentinel_market.node.machine.hours import WorkingHours, local_time
from sentinel_market.node.participant import Participant
from sentinel_market.utils.text import format_duration

log = logging.getLogger(__name__)

_POLL_SECONDS: Final = 0.25
_MIN_SLEEP_SECONDS: Final = 15


class Availability(BackgroundLoop):
    """A context manager whose thread withdraws the listing during a pause, and outside the working hours.

    Attributes:
        reason: The reason for taking no new work, or None while the program is available.
        interrupting: Set while the program is unavailable or stopping, to cancel work that nobody waits for.
    """

    def __init__(self, participant: Participant, heartbeat: ListingHeartbeat, hours: WorkingHours) -> None:
        super().__init__()
        self.reason: str | None = None
        self.interrupting = threading.Event()
        self._participant = participant
        self._heartbeat = heartbeat
        self._hours = hours
        self._polled_at = math.inf  # A wall time, because monotonic time stands still in a suspension.
        self._stale_until = -math.inf
        self._update()

    def lasts(self, seconds: float) -> bool:
        """Return whether the program may take new work, and its working hours last at least this much longer."""
        is_interrupted = self.interrupting.is_set() or self._participant.stopping.is_set()
        return not is_interrupted and self._hours.seconds_left(local_time()) >= seconds

    @property
    def has_just_woken(self) -> bool:
        """Whether a sleep of this machine has just ended, so that the program's view of the network may be stale."""
        clock = self._participant.clock
        return clock.wall_time() > self._polled_at + _MIN_SLEEP_SECONDS or clock.now() < self._stale_until

    def watch_for_sleep(self) -> None:
        """Log a sleep of this machine, which shows as a long gap between two calls."""
        clock = self._participant.clock
        now = clock.wall_time()
        if now > self._polled_at + _MIN_SLEEP_SECONDS:
            self._stale_until = clock.now() + self._participant.chain.network.contact_seconds
            seconds = int(now - self._polled_at)
            log.warning("This machine was asleep or frozen for %s, by its clock.", format_duration(seconds))
        self._polled_at = now

    def report(self, *, is_idle: bool) -> None:
        """Report to `sentinel pause` whether the program has drained its work."""
        if self._participant.pause_switch is not None:
            self._participant.pause_switch.report(is_idle=is_idle)

    def _run_until_closed(self) -> None:
        while not self._closed.wait(_POLL_SECONDS):
            self.watch_for_sleep()
            self._update()

    def _update(self) -> None:
        switch = self._participant.pause_switch
        now = local_time()
        if switch is not None and switch.is_paused:
            reason = "its owner has paused it"
            event = "Paused: no new jobs until `sentinel unpause`."
        elif not self._hours.is_open(now):
            reason = "its working hours are over"
            event = f"Outside working hours until {self._hours.next_start(now)}."
        else:
            reason, event = None, "Resumed: waiting for a job."
        if reason != self.reason:
            log.info("%s", event)
            self.reason = reason
            self._heartbeat.set_listed(reason is None)
        if reason is not None or self._participant.stopping.is_set():
            self.interrupting.set()
        else:
            self.interrupting.clear()
