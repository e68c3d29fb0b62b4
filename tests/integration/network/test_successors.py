"""The Python client and the Pools contract agree on when and how a pool continues."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.protocol.pool import Approval, Proposal, needs_approval
from sentinel_market.protocol.settlement import Outcome
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.jobs_on_chain import accept_job, close_round, make_terms, settle
from testbed.localnet import UNIT, WALLET, LocalNet

pytestmark = pytest.mark.chain
DAY = 86_400


def test_a_pool_continues_with_an_approved_verifier_and_refunds_the_rest(localnet: LocalNet) -> None:
    net = localnet.deploy()
    organizer, worker, owner = net.party(), net.party(stake=3 * UNIT), net.owner
    verifier, replacement = net.verifier(), net.verifier()
    pools = organizer.cold_chain.pools
    terms = make_terms(net, verifier, replicas=2, deadline=2 * DAY, start_fee=UNIT // 100)
    spec = Mock(to_bytes=lambda: b"The contract does not read the job file.")
    pools.open(terms, spec, Proposal(title="A run"), closes_at=net.reader.head_time() + DAY, min_pledge=UNIT)

    def assert_refunds_wait(state: str) -> None:
        with pytest.raises(TransactionRejectedError, match="try again after that") as refusal:
            pools.refund(1)
        pool = pools.get_pool(1)
        until = pool.posting_ends_at if state == "full" else pool.continuing_ends_at
        assert (pool.state, until) == (state, refusal.value.values["until"])

    pools.pledge(pools.get_pool(1), WALLET * UNIT)
    assert_refunds_wait("full")
    first = pools.post_job(1)
    accept_job(first, verifier)
    close_round(first, verifier, worker.chain.market.claim_slot(first, 0, worker.account), 2, last=True)
    assert_refunds_wait("interrupted")
    net.advance_time(5 * DAY)
    settle(first, verifier, worker.account)
    assert_refunds_wait("interrupted")

    pool = pools.get_pool(1)
    fee_bps = net.reader.deployment.coordinator_fee_bps
    money = pool.target - pool.jobs[0].spent(fee_bps)
    assert pools.quote_successor(1) == (money, 7)
    successor = replace(terms, steps=7, verifier=replacement.account)
    assert needs_approval(pool, successor)
    assert not needs_approval(pool, replace(terms, steps=7))
    assert needs_approval(pool, replace(terms, steps=7, stake=terms.stake + 1))
    with pytest.raises(TransactionRejectedError, match=f"ask the network's owner {owner.account}"):
        pools.post_successor(1, successor)
    digest = pools.approval_digest(Approval.for_successor(pool, successor))
    signature = owner.cold_key.sign(bytes.fromhex(digest))
    pools.post_successor(1, successor, signature)
    net.advance_time(net.reader.deployment.acceptance_period)
    assert_refunds_wait("interrupted")

    # The approval still holds after the rejection. This successor then closes for lack of workers.
    second = pools.post_successor(1, successor, signature)
    accept_job(second, replacement)
    net.advance_time(DAY)
    assert_refunds_wait("interrupted")
    net.advance_time(3 * DAY)
    pool = pools.get_pool(1)
    assert (pool.state, [job.id for job in pool.jobs]) == ("ended", [first, second])
    assert pools.refund(1) == money - pool.jobs[1].spent(fee_bps)


@pytest.mark.parametrize("outcome", [Outcome.PASSED, Outcome.FAILED])
def test_only_money_decides_whether_a_job_with_all_its_steps_can_be_continued(
    localnet: LocalNet, outcome: Outcome
) -> None:
    net = localnet.deploy()
    organizer, worker, verifier = net.party(), net.party(stake=2 * UNIT), net.verifier()
    pools, terms = organizer.cold_chain.pools, make_terms(net, verifier, replicas=2, deadline=2 * DAY)
    spec = Mock(to_bytes=lambda: b"The contract does not read the job file.")
    pools.open(terms, spec, Proposal(title="A run"), closes_at=net.reader.head_time() + DAY, min_pledge=UNIT)
    pools.pledge(pools.get_pool(1), WALLET * UNIT)
    job_id = pools.post_job(1)
    accept_job(job_id, verifier)
    close_round(job_id, verifier, worker.chain.market.claim_slot(job_id, 0, worker.account), terms.steps, last=True)
    assert pools.get_pool(1).state == "interrupted"

    # A step costs more than one step's frozen pay, and less than two.
    settle(job_id, verifier, worker.account, steps=terms.steps - 2)
    settle(job_id, verifier, worker.account, Outcome.FAILED, steps=1)
    settle(job_id, verifier, worker.account, outcome)
    pool = pools.get_pool(1)
    with pytest.raises(TransactionRejectedError) as refusal:
        pools.refund(1)
    expected = ("ended", "NothingToRefund") if outcome is Outcome.PASSED else ("interrupted", "PledgesAwaitSuccessor")
    assert (pool.state, refusal.value.name) == expected
    assert pool.continuing_ends_at == refusal.value.values.get("until", 0)
