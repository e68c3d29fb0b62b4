"""Kill the verifier and a worker in the middle of the demo, and start them again."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from sentinel_market.protocol.messages import RoundMessage, UpdateMessage
from sentinel_market.submitter.history import JobHistory, read_pages
from testbed.network import LabNetwork


@dataclass(frozen=True, kw_only=True)
class KilledProcess:
    """A killed process. `step` is the last step that it signed before, and `back_at_step` the first one after."""

    role: Literal["worker", "verifier"]
    name: str
    step: int
    back_at_step: int | None


class Outage:
    """Kills and restarts the verifier, and then the worker once the verifier has recorded a further round."""

    def __init__(self, network: LabNetwork, worker: str, verifier: str) -> None:
        self._network = network
        self._worker = worker
        self._verifier = verifier
        self._down: set[str] = set()
        self._newest_step: dict[str, int] = {}

    def advance(self, history: JobHistory, *, is_due: bool) -> list[str]:
        """Kill or restart the processes whose time has come, and return messages for the user.

        Args:
            is_due: Whether the outage may begin.
        """
        worker, verifier = self._worker, self._verifier
        if self._down:
            return [self._restart(name) for name in list(self._down)]
        if verifier not in self._newest_step:
            return [self._kill(history, verifier)] if is_due else []
        if worker not in self._newest_step and history.job.recorded_steps > self._newest_step[verifier]:
            return ["The verifier has gone on from its disk.", self._kill(history, worker)]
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

    def _kill(self, history: JobHistory, name: str) -> str:
        self._network.kill(name)
        self._down.add(name)
        self._newest_step[name] = max(self._signed_steps(history, name), default=0)
        return f"The demo kills {name} with SIGKILL."

    def _restart(self, name: str) -> str:
        self._network.restart(name)
        self._down.remove(name)
        return f"The demo restarts {name} with the same command."

    def _signed_steps(self, history: JobHistory, name: str) -> list[int]:
        """Return the steps, counted from 1, of a worker's updates or of the records that a verifier has explained."""
        key = self._network.identities[name].hot
        pages = read_pages(history.coordinator, history.job)
        messages = [signed.message for page in pages for signed in page.messages if signed.signer == key]
        updates = [message.cursor + 1 for message in messages if isinstance(message, UpdateMessage)]
        return updates + [sum(message.record.cursors) for message in messages if isinstance(message, RoundMessage)]
