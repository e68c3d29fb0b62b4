"""A program's view of a job follows the chain."""

from __future__ import annotations

import pytest

from sentinel_market.node.snapshot import poll_job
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
