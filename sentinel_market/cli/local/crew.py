"""The submitter, the workers and the verifiers of one job on a local network."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from sentinel_market.cli.local.market import LocalMarket
from sentinel_market.cli.local.processes import Child
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.errors import Fatal

_POLL_SECONDS: Final = 0.25
_SETTLE_SECONDS: Final = 180.0


@dataclass(frozen=True)
class Cast:
    """Who takes part; worker i claims slot i. ``arguments``: by name, the extra options of those who cheat. They run
    the laboratory's program, and nobody else is told."""

    submitter: str
    workers: tuple[str, ...]
    verifiers: tuple[str, ...]
    arguments: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    @classmethod
    def of(cls, workers: int, verifiers: int, prefix: str = "") -> Cast:
        """A cast with these numbers of workers and verifiers, all honest."""
        return cls(
            f"{prefix}submitter",
            tuple(f"{prefix}worker-{number}" for number in range(workers)),
            tuple(f"{prefix}verifier-{number}" for number in range(verifiers)),
        )


class Crew:
    """Gives everybody keys, test money and stake when it is made. ``deposits``: in base units, by name."""

    def __init__(self, market: LocalMarket, spec: JobSpec, cast: Cast) -> None:
        self.market, self.spec, self.cast = market, spec, cast
        # More than the stakes: a complaint needs a bond, and a seat locks a reserve for a vote against every slot.
        slot_stake, seat_stake = spec.market.slot_stake, spec.market.seat_stake
        self.deposits = dict.fromkeys(cast.workers, slot_stake * 3 // 2)
        self.deposits |= dict.fromkeys(cast.verifiers, 2 * seat_stake + spec.parallelism.num_slots * slot_stake)
        self.job_id = 0
        self.workers: list[Child] = []
        self.verifiers: list[Child] = []
        market.enroll([cast.submitter, *self.deposits])
        market.fund({cast.submitter: spec.market.budget, **self.deposits})
        market.stake(self.deposits)

    def start(self, job_id: int) -> None:
        """One process each. A verifier takes the newest job; one that is not drawn waits for the next."""
        self.job_id = job_id
        self.workers = [self._start(name) for name in self.cast.workers]
        self.verifiers = [self._start(name) for name in self.cast.verifiers]

    def _start(self, name: str) -> Child:
        command = ["verifier", "start", name]
        if name in self.cast.workers:
            command = ["worker", "start", name, "--job", str(self.job_id), "--slot", str(self.cast.workers.index(name))]
        return self.market.start_verb(name, name, command, self.cast.arguments.get(name, ()))

    def kill(self, *names: str) -> None:
        """With SIGKILL, as in a crash."""
        children = [one for one in (*self.verifiers, *self.workers) if one.name in names]
        for one in children:
            one.process.kill()
        _wait(children, _SETTLE_SECONDS)

    def restart(self, *names: str) -> None:
        """Give the same commands again. The old processes must have ended."""
        for children in (self.verifiers, self.workers):
            children[:] = [self._start(one.name) if one.name in names else one for one in children]

    def check(self, *, begun: bool) -> None:
        """Raises Fatal if a process that the job needs has stopped. The message quotes the errors in the logs.

        A job needs all its verifiers to begin, and a quorum from then on."""
        if problem := self.market.net.problem():
            raise Fatal(problem)
        gone = [one for one in self.verifiers if one.exit_code]
        if begun and self.spec.seats.num - len(gone) >= self.spec.seats.quorum:
            return
        if not gone:  # later the verifiers decide whether enough workers are left
            replicas = self.spec.parallelism.replicas
            stages = (self.workers[first : first + replicas] for first in range(0, len(self.workers), replicas))
            gone = next((stage for stage in stages if all(one.exit_code for one in stage)), [])
        if gone:
            words = [f"{one.name} stopped with exit code {one.exit_code}; its log is {one.log}" for one in gone]
            for one in (*self.verifiers, *([] if begun else self.workers)):
                words += [f"{one.name}: {line}" for line in one.tail(40).splitlines() if line.startswith("Error: ")]
            if begun:
                words.insert(0, f"the job needs {self.spec.seats.quorum} verifiers, and fewer are left")
            raise Fatal("\n".join(words))

    def wait(self) -> None:
        """After the last step, until the job is settled and everybody has left. Raises Fatal."""
        while sum(one.exit_code == 0 for one in self.verifiers) < self.spec.seats.quorum:
            self.check(begun=True)
            time.sleep(_POLL_SECONDS)
        seated = {seat.account for seat in self.market.reader.seats.of_job(self.job_id)}
        late = [one for one in self.verifiers if self.market.people[one.name].account in seated]
        _wait([*late, *self.workers], _SETTLE_SECONDS)


def _wait(children: Sequence[Child], seconds: float) -> None:
    until = time.monotonic() + seconds
    for child in children:
        child.process.join(max(0.0, until - time.monotonic()))
