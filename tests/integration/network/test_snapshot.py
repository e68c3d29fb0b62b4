"""A program's view of a job follows the chain."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.node.job.snapshot import poll_job
from sentinel_market.protocol.market import GAP
from testbed.jobs_on_chain import close_round, post_job
from testbed.localnet import UNIT, LocalNet
from testbed.small_job import make_spec

pytestmark = pytest.mark.chain


def test_pay_that_a_reorganization_undoes_is_no_longer_counted(localnet: LocalNet) -> None:
    net, spec = localnet.deploy(), make_spec(steps=10)
    verifier, worker = net.party(), net.party(stake=3 * UNIT)
    job_id = post_job(net, net.party(), verifier)
    lease = worker.chain.market.claim_slot(job_id, 0, worker.account)
    snapshot = poll_job(net.reader, job_id, spec, previous=None)

    close_round(job_id, verifier, lease, 2)
    fork = localnet.chain.rpc("evm_snapshot")
    close_round(job_id, verifier, lease, 3)
    snapshot = poll_job(net.reader, job_id, spec, previous=snapshot)
    assert snapshot.paid_steps[lease] == 5

    localnet.chain.rpc("evm_revert", fork)
    # The longer chain wins. The node also mines on a timer, so the number of undone blocks varies.
    while net.reader.confirmed_block() <= snapshot.job.block:
        localnet.chain.rpc("evm_mine")
    assert poll_job(net.reader, job_id, spec, previous=snapshot).paid_steps[lease] == 2


def test_a_worker_reads_its_own_replica_and_the_slots_that_change_hands(
    localnet: LocalNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    net, spec = localnet.deploy(), make_spec(stages=2, replicas=3)
    verifier, party = net.party(), net.party(stake=10 * UNIT)
    job_id = post_job(net, net.party(), verifier, stages=2, replicas=3, steps=100)
    market = party.chain.market
    own, neighbour, other, leaving = (market.claim_slot(job_id, slot, party.account) for slot in range(4))
    roster = (own, neighbour, other, leaving, GAP, GAP)
    close_round(job_id, verifier, own, 0, roster=roster, cursors=(0, 0, 0))
    net.advance_time(net.reader.deployment.min_hold_period)
    snapshot = poll_job(net.reader, job_id, spec, previous=None, worker=own)
    call = Mock(wraps=net.reader.reader.call)
    monkeypatch.setattr(net.reader.reader, "call", call)

    def poll() -> set[int]:
        """Return the slots that the worker has asked for."""
        nonlocal snapshot
        call.reset_mock()
        snapshot = poll_job(net.reader, job_id, spec, previous=snapshot, worker=own)
        functions = [arguments.args[0] for arguments in call.call_args_list]
        assert {function.fn_name for function in functions} == {"getChanges"}
        job = market.get_job(job_id, block=snapshot.job.block)
        assert replace(snapshot.job, slots=job.slots) == job
        assert snapshot.job.slots[0] == job.slots[0]
        assert snapshot.job.holders.keys() == job.holders.keys()
        assert all(lease.earned or not job.holders[lease.id].earned for lease in snapshot.job.holders.values())
        return {slot for function in functions for slot in function.args[1]}

    market.leave_slot(job_id, leaving)
    newcomer = market.claim_slot(job_id, 5, party.account)
    assert poll() == {0, 1}
    for expected in ({0, 1, 2}, {0, 1}):  # Only its first pay makes another lease worth a read.
        net.advance_time(10)
        close_round(job_id, verifier, other, 1, roster=(own, neighbour, other, newcomer, GAP, GAP), cursors=(0, 1, 0))
        net.advance_time(10)
        assert poll() == expected
    close_round(job_id, verifier, own, 1, roster=(own, newcomer, GAP, GAP, GAP, GAP), cursors=(1, 1, 0))
    poll()
    close_round(job_id, verifier, own, 1, roster=(own, newcomer, GAP, GAP, GAP, GAP), cursors=(2, 1, 0))
    assert poll() == {0, 5}


def test_a_worker_forgets_a_claim_that_a_reorganization_undoes(localnet: LocalNet) -> None:
    net, spec = localnet.deploy(), make_spec(replicas=2)
    party = net.party(stake=5 * UNIT)
    job_id = post_job(net, net.party(), net.party(), replicas=2, steps=100)
    own = party.chain.market.claim_slot(job_id, 0, party.account)
    fork = localnet.chain.rpc("evm_snapshot")
    party.chain.market.claim_slot(job_id, 1, party.account)
    snapshot = poll_job(net.reader, job_id, spec, previous=None, worker=own)

    localnet.chain.rpc("evm_revert", fork)
    while net.reader.confirmed_block() <= snapshot.job.block:
        localnet.chain.rpc("evm_mine")
    assert list(poll_job(net.reader, job_id, spec, previous=snapshot, worker=own).job.holders) == [own]
