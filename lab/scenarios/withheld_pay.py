"""A submitter owns every seat and has them sign a record without new pay. The workers stop at once, and are paid for
all steps before it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from lab.demo.scenario import SMALL, Scenario, Scene
from lab.liars.false_pay import ONSET
from sentinel_market.demo.claim import Claim
from sentinel_market.domain.pay import most_stage_pay


def close(scene: Scene) -> None:
    """The job ends, and each worker draws from its own cheque."""
    scene.close_job()
    for name in scene.run.cast.workers:
        scene.sentinel(name, "pay", "claim", name)


def claims(scene: Scene) -> Iterable[Claim]:
    """Each stage has one worker, so its pay is that of the stage."""
    reader, run = scene.market.reader, scene.run
    stages = range(run.spec.parallelism.stages)
    earned = [most_stage_pay(run.spec, stage, ONSET - 1) for stage in stages]
    paid = [reader.token.balance_of(scene.worker(stage).account) for stage in stages]
    yield Claim(f"every worker holds the full pay of the first {ONSET} steps", paid == earned)
    yield Claim("the submitter got one step for nothing, and no more", len(run.losses) == ONSET + 1)
    last = max(reader.escrow.records(run.job_id), key=lambda record: record.total)
    to_seats = sum(last.amounts.get(scene.verifier(seat).account, 0) for seat in range(4))
    yield Claim(
        "nobody else was paid but the verifiers", reader.escrow.money(run.job_id).paid == sum(earned) + to_seats
    )


SCENARIO = Scenario(
    name="withheld-pay",
    summary="a submitter owns all verifiers and withholds pay: the workers stop, and lose the pay of one step",
    settings=replace(SMALL, replicas=1),
    verifiers=dict.fromkeys(range(4), ("--attack", "withheld-pay")),
    stopped=close,
    claims=claims,
)
