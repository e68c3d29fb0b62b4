"""Whom the governor names to rule is not accepted until an operator says so."""

from __future__ import annotations

import pytest

from sentinel_market.chain.job_market import Job
from sentinel_market.chain.local import local_governor
from sentinel_market.config import load_settings
from sentinel_market.readiness import committee_check
from tests.chain.test_money_path import terms
from tests.support.localnet import TOKEN, LocalNet

pytestmark = pytest.mark.chain


def test_a_later_committee_or_arbitrator_needs_the_setting(net: LocalNet) -> None:
    net = LocalNet(net.chain, net.chain.deploy(), net.node)
    client, governor = net.actor(8500, tokens=400 * TOKEN).cold, net.client(local_governor())

    def post(params_version: int) -> Job:
        return client.market.job(
            client.market.post_job(terms(net, client.now(), params_version=params_version))[1] or 0
        )

    jobs = [post(1)]
    governor.access.propose_committee([governor.address])
    governor.access.propose_params({"arbitrator": governor.address})
    net.chain.warp(governor.access.notice() + 1)
    for operation in governor.access.operations():
        governor.access.execute(operation)
    net.chain.warp(1)
    jobs += [post(1), post(2)]
    for setting, states in (("", "ok FAIL FAIL"), ("1, 2", "ok ok FAIL"), (governor.address, "FAIL FAIL ok")):
        accepted = load_settings({"SENTINEL_COMMITTEES": setting}).committees
        assert [committee_check(client, job, accepted).state for job in jobs] == states.split()
