"""Three verifiers, a quorum, sign a record that overpays a friend. The fourth does not sign it, and the run stops. Its
owner watches the job, and that program complains. The arbitrators rule it false, and its signers are slashed."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from lab.demo.scenario import SMALL, Scenario, Scene
from sentinel_market.demo.claim import Claim
from sentinel_market.domain.violations import ViolationKind

LIARS, HONEST = range(3), 3


def close(scene: Scene) -> None:
    """The slash closes the job."""
    name = scene.verifier(HONEST).name
    scene.market.start_verb(name, f"{name}-watch", ("job", "watch", str(scene.run.job_id), "--complain", name))
    scene.until("the end of a case", lambda: next((one for one in scene.cases() if one.state == "executed"), None))
    scene.close_job()


def claims(scene: Scene) -> Iterable[Claim]:
    """The signers lose far more than the record would have paid."""
    reader, run, liars = scene.market.reader, scene.run, [scene.verifier(number).name for number in LIARS]
    case = scene.cases()[0]
    yield Claim("a program complained of a false record by itself", case.kind is ViolationKind.FALSE_RECORD)
    yield Claim("the arbitrators upheld it", case.ruling == "upheld")
    lost = {run.stake_before[name] - run.stake_after[name] for name in liars}
    yield Claim("each signer lost the whole stake of its seat", lost == {run.spec.market.seat_stake})
    yield Claim("each signer is banned", all(run.banned[name] for name in liars))
    yield Claim("the record is void", reader.escrow.records(run.job_id)[-1].state == "void")


SCENARIO = Scenario(
    name="false-record",
    summary="a quorum of verifiers overpays a friend; somebody complains: the record is void, its signers are slashed",
    settings=replace(SMALL, replicas=1),
    params={"objectionWindow": 300, "arbitration": 60},
    panel=3,
    verifiers=dict.fromkeys(LIARS, ("--attack", "false-record")),
    stopped=close,
    claims=claims,
)
