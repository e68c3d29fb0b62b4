"""A worker complains about a true step record. The arbitrators check it: it pays, and the worker loses its bond."""

from __future__ import annotations

from collections.abc import Iterable

from lab.demo.scenario import SHORT, Scenario, Scene
from sentinel_market.demo.claim import Claim
from sentinel_market.domain.violations import ViolationKind

SPITEFUL = 1


def complain(scene: Scene) -> None:
    """By a call to the court, because `sentinel case complain` refuses a complaint that would lose."""
    reader, job_id, name = scene.market.reader, scene.run.job_id, scene.worker(SPITEFUL).name
    record = scene.until("a posted record", lambda: next(iter(reader.escrow.records(job_id)), None))
    scene.market.client(name).court.complain(job_id, 0, 0, ViolationKind.FALSE_RECORD, record.record_id, bytes(32))


def claims(scene: Scene) -> Iterable[Claim]:
    """The complaint cost the others nothing but time."""
    reader, run, name = scene.market.reader, scene.run, scene.worker(SPITEFUL).name
    (case,) = scene.cases()
    yield Claim("the only case is about a false record", case.kind is ViolationKind.FALSE_RECORD)
    yield Claim("the arbitrators found the record true", case.ruling == "overturned")
    bond, _ = reader.court.quote_complaint(run.job_id, case.kind)
    yield Claim("the worker lost its bond", run.stake_before[name] - run.stake_after[name] == bond)
    yield Claim("all records pay", {one.state for one in reader.escrow.records(run.job_id)} == {"active"})


SCENARIO = Scenario(
    name="spite",
    summary="a worker complains about a true record; arbitrators check it: it stands, and the bond is lost",
    settings=SHORT,
    params={"objectionWindow": 20, "arbitration": 60},
    panel=3,
    workers={SPITEFUL: ()},
    meanwhile=complain,
    claims=claims,
)
