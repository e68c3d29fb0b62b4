"""A submitter owns every seat and lets none sign a pay root: the workers are paid by their receipts, to the unit."""

from __future__ import annotations

from collections.abc import Iterable

from lab.demo.scenario import Scenario, Scene
from sentinel_market.demo.claim import Claim

WITHHOLD = ("--attack", "withheld-pay")


def claims(scene: Scene) -> Iterable[Claim]:
    """Every worker has on its account what its receipts say."""
    from sentinel_market.chain.eip712 import keccak256
    from sentinel_market.domain.pay_terms import pay_terms
    from worker.receipts import kept_receipts, receipts_folder

    reader, run = scene.market.reader, scene.run
    stages, replicas = pay_terms(run.spec, keccak256).stages, run.spec.parallelism.replicas
    yield Claim("no verifier ever signed a pay root", reader.escrow.last_epoch(run.job_id) == 0)
    earned, paid = [], []
    for slot in range(run.spec.parallelism.stages * replicas):
        worker = scene.worker(slot)
        kept = kept_receipts(receipts_folder(worker.home, reader.label), run.job_id, reader.network.domain("JobMarket"))
        earned.append(sum(one.message.units for one in kept) * stages[slot // replicas].price // 2)
        paid.append(reader.token.balance_of(worker.account))
    yield Claim("every worker earned something", min(earned) > 0)
    yield Claim(f"every worker holds what its receipts say, {sum(earned)} base units in all", paid == earned)
    yield Claim("the job paid nothing else", reader.escrow.money(run.job_id).paid == sum(earned))


SCENARIO = Scenario(
    name="withheld-pay",
    summary="a submitter owns all verifiers and lets none sign a pay root: receipts pay the workers",
    verifiers=dict.fromkeys(range(3), WITHHOLD),
    params={"evidenceTail": 20},
    claims=claims,
)
