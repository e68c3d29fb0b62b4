"""Five verifiers apply for four seats, and a block's hash draws among them. Then the only worker of a stage goes away:
the verifiers evict it, somebody who waited takes its slot, the run goes on."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from lab.demo.scenario import SMALL, Scenario, Scene
from sentinel_market.demo.claim import Claim

GONE = 1
WINDOW = 120
SPARE = "worker-spare"


def draw(scene: Scene) -> None:
    """The windows are over as soon as all have come: how long each process takes to start decides nothing."""
    chain, job_id, reader = scene.market.chain, scene.run.job_id, scene.market.reader

    def reached(phase: str, **counts: int) -> bool | None:
        found = reader.seats.draw_of(job_id)
        return True if found.phase == phase and all(getattr(found, k) == v for k, v in counts.items()) else None

    scene.until("five candidates", lambda: reached("applying", candidates=5))
    chain.warp(WINDOW)
    scene.until("four that are drawn", lambda: reached("ranking", drawn=4))
    chain.warp(WINDOW)


def replaced(scene: Scene) -> None:
    """From the first candidate to the middle of the run."""
    draw(scene)
    market, job_id, deposit = scene.market, str(scene.run.job_id), scene.run.stake_before[scene.worker(GONE).name]
    market.enroll([SPARE])
    market.fund({SPARE: deposit})
    market.stake({SPARE: deposit})
    market.start_verb(SPARE, SPARE, ("worker", "start", SPARE, "--job", job_id, "--wait"))
    scene.until("some steps", lambda: (market.coordinator.job(scene.run.job_id).last_step or 0) >= 5 or None)
    market.nursery.stop_one(scene.worker(GONE).name)
    scene.say(f"{scene.worker(GONE).name} is gone")


def claims(scene: Scene) -> Iterable[Claim]:
    """The fifth verifier has lost nothing, and waits. The worker's successor holds the slot under the next nonce; who
    just left has done nothing wrong."""
    reader, run, market = scene.market.reader, scene.run, scene.market
    seated = {seat.account for seat in reader.seats.of_job(run.job_id)}
    others = [name for name in run.cast.verifiers if market.people[name].account not in seated]
    yield Claim("four of five verifiers were drawn", len(seated) == 4 and len(others) == 1)
    stakes = [reader.vault.stake_of(market.people[name].account) for name in others]
    yield Claim("the stake of the fifth is free, all of it", all(one.free == one.total > 0 for one in stakes))
    said = [(market.directory / "logs" / f"{name}.log").read_text(encoding="utf-8") for name in others]
    told = all(
        "not drawn: 5 verifiers applied for 4 seats" in one and "waiting for the next job" in one for one in said
    )
    yield Claim("it was told so, and waits for the next job", told and run.exit_codes[others[0]] is None)
    first, second = (reader.market.assignment(run.job_id, GONE, nonce) for nonce in (0, 1))
    yield Claim("the worker that was gone had the slot, and was evicted", first.account == scene.worker(GONE).account)
    yield Claim("who had waited took the slot", second.account == scene.market.people[SPARE].account)
    yield Claim("nobody was accused of anything", not scene.cases())
    lost = run.stake_before[scene.worker(GONE).name] - run.stake_after[scene.worker(GONE).name]
    yield Claim("it kept its stake", lost == 0 and not reader.vault.is_banned(first.account))


SCENARIO = Scenario(
    name="replaced",
    summary="five verifiers apply for four seats; the only worker of a stage goes away, another takes the slot",
    settings=replace(SMALL, replicas=1),
    num_verifiers=5,
    params={"candidacy": WINDOW, "drawWindow": WINDOW},
    workers={GONE: ()},
    meanwhile=replaced,
    claims=claims,
)
