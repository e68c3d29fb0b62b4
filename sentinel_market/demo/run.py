"""Everything that can be known of a local job afterwards."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from sentinel_market.cli.local.crew import Cast, Crew
from sentinel_market.cli.local.market import LocalMarket
from sentinel_market.demo.plan import Hostile
from sentinel_market.domain.job_spec import JobSpec


@dataclass(frozen=True)
class Killed:
    """A process that was killed in ``step``. ``back_at_step``: the first step that it signed or worked in again."""

    role: str
    step: int
    back_at_step: int | None


@dataclass
class JobRun:
    """What happened, as the seats' own logs and the chain say."""

    cast: Cast
    spec: JobSpec
    job_id: int
    stake_before: dict[str, int]
    hostiles: tuple[Hostile, ...] = ()
    steps: list[dict[str, Any]] = field(default_factory=list)
    verdicts: list[dict[str, Any]] = field(default_factory=list)
    stake_after: dict[str, int] = field(default_factory=dict)
    banned: dict[str, bool] = field(default_factory=dict)
    exit_codes: dict[str, int | None] = field(default_factory=dict)
    costs: list[dict[str, Any]] = field(default_factory=list)
    first_bad_step: dict[int, int] = field(default_factory=dict)
    rejoined: dict[str, int] = field(default_factory=dict)
    """By name, the first new step that a verifier signed after a restart."""
    killed: list[Killed] = field(default_factory=list)
    stopped: str = ""
    """What the seats said when the run stopped before its last step."""

    @property
    def losses(self) -> list[tuple[int, float]]:
        return self._by_step("loss")

    @property
    def validation(self) -> list[tuple[int, float]]:
        return self._by_step("validation_loss")

    @property
    def tokens_per_second(self) -> float:
        found = self._by_step("tokens_per_second")
        return found[-1][1] if found else 0.0

    def _by_step(self, name: str) -> list[tuple[int, float]]:
        """One value a step, though several seats tell it."""
        return sorted({int(one["step"]): float(one[name]) for one in self.steps if one.get(name) is not None}.items())

    def attack_of(self, slot: int) -> Hostile | None:
        return next((one for one in self.hostiles if one.slot == slot), None)

    def verdict(self, slot: int, kind: str) -> dict[str, Any] | None:
        return next((v for v in self.verdicts if v["kind"] == kind and v["slot"] == slot), None)


def collect(crew: Crew, run: JobRun) -> None:
    """What the chain and everybody's own files say at the end."""
    market, cast = crew.market, run.cast
    run.exit_codes = {one.name: one.exit_code for one in (*crew.workers, *crew.verifiers)}
    for name in (*cast.workers, *cast.verifiers):
        account = market.people[name].account
        run.stake_after[name] = market.reader.vault.stake_of(account).total
        run.banned[name] = market.reader.vault.is_banned(account)
    topics = {"step": run.steps, "verdict": run.verdicts}
    for name in cast.verifiers:
        for path in (market.people[name].home / "verifier").glob(f"job-{run.job_id}-seat-*/costs.json"):
            run.costs.append(json.loads(path.read_text()))
        for path in (market.people[name].home / "verifier").glob(f"job-{run.job_id}-seat-*/events.jsonl"):
            for event in map(json.loads, path.read_text(encoding="utf-8").split("\n")[:-1]):
                topics.get(event["topic"], []).append(event)
                if event.get("kind") == "rejoined":
                    run.rejoined[name] = event["step"]
    run.verdicts.sort(key=lambda event: event["at"])
    for hostile in run.hostiles:
        path = market.people[cast.workers[hostile.slot]].home / "attack.json"
        if path.exists():
            first = json.loads(path.read_text()).get("first_bad_step")
            if first is not None:
                run.first_bad_step[hostile.slot] = int(first)


def verification_share(run: JobRun) -> float:
    """CPU seconds of checks, hashing, signing, replays and recomputes over all CPU seconds of workers and seats.

    Of a seat that was started again, only the last process counts, in both sums."""
    checks = total = 0.0
    workers: dict[str, float] = {}
    for seat in run.costs:
        sections = seat["sections"]
        checks += sum(sections.get(name, 0.0) for name in ("check", "crypto", "recompute", "evidence"))
        checks += seat["replays"] + sum(w["overhead"] for w in seat["workers"])
        total += seat["process"]
        for worker in seat["workers"]:
            workers[worker["id"]] = max(workers.get(worker["id"], 0.0), worker["process"])
    total += sum(workers.values())
    return checks / total if total else 0.0


def evidence_dirs(market: LocalMarket, run: JobRun) -> list[Path]:
    return sorted(
        path
        for name in run.cast.verifiers
        for path in (market.people[name].home / "verifier").glob(f"job-{run.job_id}-seat-*/evidence/step*")
    )
