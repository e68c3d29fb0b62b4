"""What a scenario is: who is hostile and how, what else happens meanwhile, what the chain must say at the end."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeVar

from sentinel_market.errors import Fatal

if TYPE_CHECKING:  # a list of scenarios needs neither chain nor torch
    from sentinel_market.chain.violation_court import Case
    from sentinel_market.cli.local.market import LocalMarket, Participant
    from sentinel_market.demo.claim import Claim
    from sentinel_market.demo.run import JobRun


@dataclass(frozen=True, kw_only=True)
class JobSettings:
    """What scenarios vary in their job."""

    seed: int = 0
    steps: int = 40
    epoch_steps: int = 20
    stages: int = 2
    replicas: int = 3
    audit_ppm: int = 10_000
    planned_seconds: int = 10
    """Sets the pace cap, which keeps a fast machine from ending the job before the story."""


SMALL = JobSettings()
"""Two stages of three replicas, tiny steps: a scenario takes about a minute."""
SHORT = JobSettings(steps=16, epoch_steps=8)
"""For a story that needs no step after its case."""
POLL_SECONDS = 1.0

T = TypeVar("T")


@dataclass
class Scene:
    """A scenario while it plays: its market, its job, and what it may do there. Used by one thread at a time."""

    market: LocalMarket
    run: JobRun
    say: Callable[[str], None]
    over: threading.Event = field(default_factory=threading.Event)
    """The job has ended, well or not: nothing more will happen."""

    def worker(self, slot: int) -> Participant:
        """Who holds a slot from the beginning."""
        return self.market.people[self.run.cast.workers[slot]]

    def verifier(self, seat: int) -> Participant:
        """Who was started as this verifier. Its seat may have another number: the first to come takes the first."""
        return self.market.people[self.run.cast.verifiers[seat]]

    def until(self, what: str, look: Callable[[], T | None], seconds: float = 240.0) -> T:
        """What ``look`` finds, as soon as it finds something. Fatal when the job ends or the time is over before."""
        limit = time.monotonic() + seconds
        while True:
            last = self.over.is_set()
            found = look()
            if found is not None:
                return found
            if last or time.monotonic() > limit:
                raise Fatal(f"{what} did not happen {'before the job ended' if last else f'within {seconds:g} s'}")
            self.over.wait(POLL_SECONDS)

    def cases(self, slot: int | None = None) -> list[Case]:
        """The court's cases on the job, oldest first; of one slot only."""
        found = self.market.reader.court.cases(self.run.job_id)
        return [one for one in found if slot is None or (one.slot == slot and not one.kind.of_seat)]

    def case(self, slot: int, state: str) -> Case:
        """Wait until a case against a slot is in a state."""
        return self.until(
            f"a case against slot {slot} that is {state}",
            lambda: next((one for one in self.cases(slot) if one.state == state), None),
        )

    def restart_worker(self, slot: int, *more: str) -> None:
        """A worker's owner stops it, and starts it again with other options; it keeps its slot."""
        name = self.worker(slot).name
        self.market.nursery.stop_one(name)
        self.say(f"{name} starts again: {' '.join(more)}")
        self.market.start_verb(name, name, ("worker", "start", name, "--job", str(self.run.job_id)), more)

    def close_job(self) -> None:
        """The submitter closes a job that has stopped, unless its verifiers were faster, and settles it."""
        from sentinel_market.chain.duties import attempt, settle_job

        client, job_id = self.market.client(self.run.cast.submitter), self.run.job_id
        attempt(client.market.close_job, job_id)
        self.until("the settlement", lambda: settle_job(client, job_id) or None)

    def sentinel(self, name: str, *arguments: str) -> None:
        """A participant types a verb, in a process of its own. Fatal with its words when it fails."""
        self.say(f"{name} types: sentinel {' '.join(arguments)}")
        child = self.market.start_verb(name, f"{name}-{arguments[0]}", arguments)
        child.process.join()
        if child.exit_code != 0:
            raise Fatal(f"sentinel {' '.join(arguments)}: exit code {child.exit_code}\n{child.tail()}")


def nothing(_scene: Scene) -> None:
    """A scenario in which the agents do everything by themselves."""


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """``workers`` and ``verifiers``: how they cheat, as options of `sentinel-lab`, by slot and by number; none for who
    is honest and yet has another fate than the rest. ``params``: values of the chain's local parameter set; unbonding
    follows from the windows. ``meanwhile`` runs in a thread of its own while the job does. ``stopped``: where the run
    stops before its last step, what people do then, until the job is settled. ``claims``: what must be true when it is
    settled, besides what is true of every scenario (``play.common_claims``)."""

    name: str
    summary: str
    claims: Callable[[Scene], Iterable[Claim]]
    meanwhile: Callable[[Scene], None] = nothing
    panel: int = 0
    """Arbitrators that serve all cases; 0: the committee is three accounts that never answer."""
    num_verifiers: int = 4
    """Who apply for the job's four seats."""
    stopped: Callable[[Scene], None] | None = None
    settings: JobSettings = SMALL
    params: Mapping[str, int] = field(default_factory=dict)
    workers: Mapping[int, tuple[str, ...]] = field(default_factory=dict)
    verifiers: Mapping[int, tuple[str, ...]] = field(default_factory=dict)
