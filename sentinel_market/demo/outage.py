"""Kills a verifier and a worker in the middle of the demo, and starts them again."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from sentinel_market.cli.local.crew import Crew
from sentinel_market.demo.plan import Victims
from sentinel_market.demo.run import JobRun, Killed

DOWN_STEPS: Final = 2


@dataclass
class Outage:
    """Both die at one moment, just after a step has ended. So only the start of one step is done twice."""

    crew: Crew
    victims: Victims
    say: Callable[[str], None]
    _killed_at: float | None = None
    _restart_step: int | None = None

    def on_step(self, done: int) -> None:
        """``done``: the steps that are trained so far."""
        crew, victims = self.crew, self.victims
        names = crew.cast.verifiers[victims.verifier], crew.cast.workers[victims.slot]
        if self._killed_at is None and done >= victims.step:
            crew.kill(*names)
            self._killed_at, self._restart_step = time.time(), min(done + DOWN_STEPS, crew.spec.training.steps)
            seat = crew.market.reader.market.member(crew.job_id, crew.market.people[names[0]].account).seat
            self.say(f"The demo kills verifier {victims.verifier} (in seat {seat}) and honest worker {victims.slot}.")
        if self._restart_step is not None and done >= self._restart_step:
            crew.restart(*names)
            self._restart_step = None
            self.say("The demo starts both again, each with the same command as before.")

    def measured(self, run: JobRun) -> list[Killed]:
        """From the verifiers' own logs."""
        if self._killed_at is None:
            return []
        trained = [one for one in run.steps if "multisets" in one]
        step = 1 + max(one["step"] for one in trained if one["at"] < self._killed_at)
        # In the step of its death a worker may have handed in its sum already.
        worked = [
            one["step"]
            for one in trained
            if one["step"] > step and any(dict(stage).get(self.victims.slot) for stage in one["multisets"])
        ]
        return [
            Killed("verifier", step, run.rejoined.get(run.cast.verifiers[self.victims.verifier])),
            Killed("worker", step, min(worked, default=None)),
        ]
