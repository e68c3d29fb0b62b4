"""Kill a worker and a verifier in the middle of the demo, and start them again."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final, Literal

from lab.harness.network import LabNetwork
from sentinel_market.protocol.messages import UpdateMessage, VoteMessage
from sentinel_market.submitter.history import JobHistory

_WORKER_DOWN_SECONDS: Final = 1.0


@dataclass(frozen=True, kw_only=True)
class KilledProcess:
    """A killed process. `step` is the last step that it signed before, and `back_at_step` the first one after."""

    role: Literal["worker", "verifier"]
    name: str
    step: int
    back_at_step: int | None


class Outage:
    """Kills both at once. The worker restarts after a second, and the verifier after a round has ended without it."""

    def __init__(self, network: LabNetwork, worker: str, verifier: str) -> None:
        self._network = network
        self._worker = worker
        self._verifier = verifier
        self._killed_at: float | None = None
        self._down: set[str] = set()
        self._newest_step: dict[str, int] = {}

    def advance(self, history: JobHistory, *, is_due: bool) -> list[str]:
        """Kill or restart the processes whose time has come, and return messages for the user."""
        network, worker, verifier = self._network, self._worker, self._verifier
        if self._killed_at is None:
            if not is_due:
                return []
            self._down = {worker, verifier}
            for name in self._down:
                network.kill(name)
            self._killed_at = time.monotonic()
            self._newest_step = {name: max(self._signed_steps(history, name), default=0) for name in self._down}
            return [f"The demo kills {worker} and {verifier} with SIGKILL."]
        if worker in self._down:
            if time.monotonic() - self._killed_at >= _WORKER_DOWN_SECONDS:
                self._restart(worker)
                return [f"The demo restarts {worker} with the same command."]
        elif verifier in self._down and history.job.recorded_steps > self._newest_step[verifier]:
            self._restart(verifier)
            return [f"Two verifiers have closed a round alone. The demo restarts {verifier}."]
        return []

    def list_killed(self, history: JobHistory) -> list[KilledProcess]:
        """Return who was killed and when it was back, by the messages that it has signed."""
        return [
            KilledProcess(
                role="worker" if name == self._worker else "verifier",
                name=name,
                step=step,
                back_at_step=min((later for later in self._signed_steps(history, name) if later > step), default=None),
            )
            for name, step in sorted(self._newest_step.items())
        ]

    def _restart(self, name: str) -> None:
        self._network.restart(name)
        self._down.remove(name)

    def _signed_steps(self, history: JobHistory, name: str) -> list[int]:
        """Return the steps, counted from 1, of a worker's updates or of the records for which a verifier has voted."""
        key = self._network.identities[name].hot
        messages = [signed.message for signed in history.read_messages() if signed.signer == key]
        updates = [message.cursor + 1 for message in messages if isinstance(message, UpdateMessage)]
        return updates + [sum(message.record.cursors) for message in messages if isinstance(message, VoteMessage)]
