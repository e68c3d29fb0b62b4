"""What must hold after any job, whatever has happened in it."""

from collections import Counter
from collections.abc import Sequence

from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.protocol.waits import describe_wait
from sentinel_market.utils.mapped import Blob
from sentinel_market.verification.evidence import encode_evidence, encode_replica_evidence
from sentinel_market.verification.qualifying import compute_qualifying_claim
from testbed.honest import build_stages, train_on_records
from testbed.localnet import Party
from testbed.market import PRICE, STAKE, VERIFIER_PRICE, Market
from testbed.models import chats


def encode_first_evidence(spec: JobSpec) -> list[Blob]:
    """Return the true tensors of the qualifying step and of the first update, in a job of one stage."""
    (stage,) = build_stages(spec)
    weights, batch = stage.initial_weights(spec.seed), train_batch(spec, chats(), 0, 0)
    qualifying = compute_qualifying_claim(stage, spec, chats())
    return [encode_evidence(qualifying), encode_replica_evidence([weights], batch, [])]


def assert_exact(market: Market, spec: JobSpec, records: Sequence[RoundRecord], *, granted_steps: int = 0) -> None:
    """The last checkpoint has the bits of honest training, and each step was paid once.

    Args:
        granted_steps: The steps whose pay the network's owner has released. The verifier earns nothing for them.
    """
    stages = build_stages(spec)
    recorded = market.checkpoint(records[-1], stages)
    honest = train_on_records(spec, chats(), records, stages)
    assert [state.digest() for state in recorded] == [state.digest() for state in honest]

    steps, job = sum(records[-1].cursors), market.wait_for_settlement(records[-1].job)
    assert job.payroll.steps == StepTotals(released=steps * len(stages))
    steps_by_stage: Counter[int] = Counter()
    for record in records:
        for work in record.work:
            steps_by_stage[work.slot % len(stages)] += work.steps
    assert all(steps_by_stage[stage] == steps for stage in range(len(stages)))
    verifier_pay = (steps - granted_steps) * VERIFIER_PRICE + job.terms.start_fee
    assert job.paid == steps * len(stages) * PRICE + verifier_pay


def assert_complete(market: Market, spec: JobSpec, records: Sequence[RoundRecord], *, granted_steps: int = 0) -> None:
    assert records[-1].last
    assert sum(records[-1].cursors) == spec.training.steps
    assert_exact(market, spec, records, granted_steps=granted_steps)


def assert_slashed(market: Market, job_id: str, cheat: Party) -> None:
    """Wait for the ban. The cheat has lost half of its slot's stake, and its deposit by the drop."""
    market.wait_until(lambda: market.chain.vault.get_account(cheat.account).banned)
    account = market.chain.vault.get_account(cheat.account)
    loss = STAKE // 2 + market.job(job_id).terms.deposit
    assert account.stake + account.unbonding == 5 * STAKE - loss
    assert account.reserved_stake == 0


def dropped_accounts(market: Market, records: Sequence[RoundRecord]) -> set[str]:
    leases = ((record.job, worker) for record in records for worker in record.dropped)
    return {market.chain.market.get_lease(job_id, worker).worker for job_id, worker in leases}


def paid_steps(records: list[RoundRecord], slot: int = 0) -> int:
    """Return the steps that were paid to the first worker in a slot."""
    return sum(work.steps for record in records for work in record.work if work.worker == LeaseId(slot, 1))


def read_wait(market: Market, job_id: str) -> str:
    """Return what the submitter reads about the job's wait, or an empty string while it trains."""
    statuses = market.client.get_statuses(job_id)
    return describe_wait(market.job(job_id), statuses, contact_seconds=market.net.network.contact_seconds) or ""
