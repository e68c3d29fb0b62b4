"""A cheat appeals and no arbitrator answers: time ends the case, and nobody loses stake."""

from __future__ import annotations

from collections.abc import Iterable

from lab.demo.scenario import Scenario, Scene
from sentinel_market.demo.claim import Claim

CHEAT = 1


def appeal(scene: Scene) -> None:
    """The cheat's owner tries its luck."""
    case = scene.case(CHEAT, "appealable")
    name = scene.worker(CHEAT).name
    scene.sentinel(name, "case", "appeal", name, f"0x{case.case_id.hex()}")


def claims(scene: Scene) -> Iterable[Claim]:
    """As docs/contracts.md says of Inconclusive after an appeal."""
    reader, run, cheat = scene.market.reader, scene.run, scene.worker(CHEAT)
    case = scene.cases(CHEAT)[0]
    yield Claim("the case ended without a ruling", (case.outcome, case.ruling) == ("inconclusive", "none"))
    stake, before = reader.vault.stake_of(cheat.account), run.stake_before[cheat.name]
    yield Claim("the accused keeps its stake, all of it free", (stake.total, stake.locked) == (before, 0))
    yield Claim("the accused is not banned", not reader.vault.is_banned(cheat.account))
    yield Claim("the accused lost its slot", reader.market.slots(run.job_id)[CHEAT].nonce > case.nonce)
    yield Claim("no reporter has a bond in the case any more", not case.unsettled)


SCENARIO = Scenario(
    name="silent-arbitrator",
    summary="a convicted worker appeals, nobody rules: stake and bonds return, the slot is gone",
    workers={CHEAT: ("--attack", "sign_flip", "--attack-onset", "3")},
    params={"appeal": 60, "arbitration": 5},
    meanwhile=appeal,
    claims=claims,
)
