"""A worker signs two different messages under one number. One seat reports it, and it is convicted at once."""

from __future__ import annotations

from collections.abc import Iterable

from lab.demo.scenario import SHORT, Scenario, Scene
from sentinel_market.demo.claim import Claim
from sentinel_market.domain.violations import ViolationKind

CHEAT = 2


def claims(scene: Scene) -> Iterable[Claim]:
    """Nobody voted, nobody recomputed, and there was no appeal to wait for."""
    reader, run, cheat = scene.market.reader, scene.run, scene.worker(CHEAT)
    (case,) = scene.cases(CHEAT)
    yield Claim("the case is about equivocation", case.kind is ViolationKind.EQUIVOCATION)
    yield Claim("one seat's report was enough", (case.reporters, case.outcome) == (1, "upheld"))
    yield Claim("no window for an appeal was open", case.appeal_until == 0)
    lost = run.stake_before[cheat.name] - reader.vault.stake_of(cheat.account).total
    yield Claim("the whole stake of the slot is gone", lost == case.slashed == run.spec.market.slot_stake)
    yield Claim("the worker is banned", reader.vault.is_banned(cheat.account))


SCENARIO = Scenario(
    name="equivocation",
    summary="a worker signs two different things under one number: one report convicts it at once",
    settings=SHORT,
    workers={CHEAT: ("--attack", "equivocate", "--attack-onset", "3")},
    claims=claims,
)
