"""The life of a slot on a real chain, through the ports that seats and workers use."""

from __future__ import annotations

import pytest

from sentinel_market.chain.eip712 import digest
from sentinel_market.chain.job_ports import ChainRoster
from sentinel_market.domain.messages import SlotEviction
from sentinel_market.errors import Rejected
from sentinel_market.ports import Slots, SlotState
from tests.chain.test_money_path import terms
from tests.support.localnet import TOKEN, LocalNet

pytestmark = pytest.mark.chain


def test_activate_evict_and_take_over(net: LocalNet) -> None:
    submitter = net.actor(300, tokens=200 * TOKEN)
    workers = [net.actor(301 + index, stake=60 * TOKEN) for index in range(4)]
    verifiers = [net.actor(311 + index, stake=100 * TOKEN) for index in range(3)]
    client = submitter.cold
    claim_deadline = client.now() + 600
    _, job_id = client.market.post_job(terms(net, client.now(), stages=1, claim_deadline=claim_deadline))
    assert job_id is not None
    rosters = [ChainRoster(verifier.hot) for verifier in verifiers]
    net.seat(job_id, *verifiers)
    slots: Slots = rosters[0]
    gone, idle, successor, late = (ChainRoster(worker.hot) for worker in workers)
    assert [one.claim_slot(job_id).slot for one in (gone, idle)] == [0, 1]
    with pytest.raises(Rejected, match="no vacant slot"):
        successor.claim_slot(job_id)

    # A seat has seen the first at work; then it is gone, and the seats say so.
    assert slots.activate(job_id, 0, [0]).startswith("0x")
    assert [slot.state for slot in rosters[0].slots(job_id)] == [SlotState.ACTIVE, SlotState.CLAIMED]
    assert gone.held_slots(job_id), "an active slot can be rejoined"
    eviction = SlotEviction(job_id, 0, 0, slots.now() + 60)
    value = digest(net.network.domain("JobMarket"), eviction)
    assert value == bytes(client.call("JobMarket", "evictionDigest", job_id, 0, 0, eviction.deadline))
    assert slots.evict(eviction, [(seat, verifiers[seat].hot_key.sign(value)) for seat in (2, 0, 1)]).startswith("0x")
    taken = successor.claim_slot(job_id)
    assert (taken.slot, taken.nonce) == (0, 1)
    slots.activate(job_id, 0, [0])

    # The evicted gets its stake back after the evidence tail, from an assignment that is past.
    market = workers[0].hot.market
    [past] = market.assignments(workers[0].account, job_id)
    assert (past.slot, past.nonce, past.state) == (0, 0, "evicted")
    net.wait("evidenceTail")
    market.release_slot(job_id, past.slot, past.nonce)
    assert market.assignments(workers[0].account) == ()
    assert client.vault.stake_of(workers[0].account).free == 60 * TOKEN

    # The second was never seen at work: who wants the slot ends the claim when its time is over, and takes it.
    deadline = client.market.activation_deadline(job_id, 1)
    assert deadline == claim_deadline + 30
    net.chain.warp(deadline - client.now())
    taken = late.claim_slot(job_id)
    assert (taken.slot, taken.nonce) == (1, 1)
    assert client.market.assignments(workers[1].account, job_id)[0].state == "evicted"


def test_stake_of_a_duty_that_is_over_serves_the_next_one(net: LocalNet) -> None:
    submitter, worker = net.actor(320, tokens=400 * TOKEN), net.actor(321, stake=60 * TOKEN)
    roster, market = ChainRoster(worker.hot), submitter.cold.market
    jobs = []
    for _ in range(2):
        now = submitter.cold.now()
        _, job_id = market.post_job(terms(net, now, stages=1, claim_deadline=now + 50))
        assert job_id is not None
        jobs.append(job_id)
    roster.claim_slot(jobs[0])
    with pytest.raises(Rejected, match="20 tokens of free stake"):
        roster.claim_slot(jobs[1])
    net.chain.warp(60)
    market.push_timeout(jobs[0])
    now = submitter.cold.now()
    _, job_id = market.post_job(terms(net, now, stages=1, claim_deadline=now + 50))
    assert job_id is not None
    assert roster.claim_slot(job_id).slot == 0
