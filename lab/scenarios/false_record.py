"""Three verifiers, a quorum, overpay a friend in the last record of a job. The fourth does not sign it. The programs
that watch the job complain. The arbitrators find the record false, and its signers are slashed."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from lab.demo.scenario import SHORT, Scenario, Scene
from sentinel_market.demo.claim import Claim
from sentinel_market.domain.violations import ViolationKind

LIARS, HONEST = range(3), 3


def watch(scene: Scene) -> None:
    """The owner of the fourth verifier keeps watch, because its program may end when it sees the lie."""
    name = scene.verifier(HONEST).name
    scene.market.start_verb(name, f"{name}-watch", ("job", "watch", str(scene.run.job_id), "--complain", name))


def claims(scene: Scene) -> Iterable[Claim]:
    """The signers lose far more than the record would have paid."""
    reader, run, liars = scene.market.reader, scene.run, [scene.verifier(number).name for number in LIARS]
    # An earlier record that only the liars signed contradicts the last one. So two programs can open two cases at once.
    cases, stake = scene.cases(), run.spec.market.seat_stake
    kinds, rulings = {one.kind for one in cases}, {one.ruling for one in cases}
    yield Claim("a program complained of a false record by itself", kinds == {ViolationKind.FALSE_RECORD})
    yield Claim("the arbitrators upheld it", rulings == {"upheld"})
    lost = {run.stake_before[name] - run.stake_after[name] for name in liars}
    slashes = [one.slashed // len(liars) for one in cases]
    yield Claim("each signer lost the whole stake of its seat", stake in slashes and lost == {sum(slashes)})
    yield Claim("each signer is banned", all(run.banned[name] for name in liars))
    yield Claim("the record is void", reader.escrow.records(run.job_id)[-1].state == "void")


SCENARIO = Scenario(
    name="false-record",
    summary="a quorum of verifiers overpays a friend; somebody complains: the record is void, its signers are slashed",
    settings=replace(SHORT, epoch_steps=SHORT.steps, replicas=1),
    params={"objectionWindow": 300, "arbitration": 60},
    panel=3,
    verifiers=dict.fromkeys(LIARS, ("--attack", "false-record")),
    meanwhile=watch,
    claims=claims,
)
