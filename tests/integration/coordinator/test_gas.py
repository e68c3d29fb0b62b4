"""The gas for which fees are set, against real records of other shapes than tests/vectors/gas.json has."""

from __future__ import annotations

from dataclasses import replace

import pytest

from sentinel_market.protocol.costs.fees import record_cost, samples_cost
from sentinel_market.protocol.market import GAP
from testbed.jobs_on_chain import send_record, settle_sample
from testbed.localnet import LocalNet
from tests.integration.coordinator.support import Parties

pytestmark = pytest.mark.chain


@pytest.mark.parametrize(("num_slots", "num_staffed", "num_verifiers"), [(1, 1, 1), (6, 6, 2), (176, 1, 1)])
def test_the_estimate_covers_a_record_of_new_workers_with_its_settlements(
    localnet: LocalNet, parties: Parties, num_slots: int, num_staffed: int, num_verifiers: int
) -> None:
    job = replace(parties, verifiers=parties.verifiers[:num_verifiers]).post_job(replicas=num_slots)
    stake = parties.net.reader.deployment.min_stake
    roster = [job.claim(parties.net.party(stake), slot) for slot in range(num_staffed)]
    num_vacant = num_slots - num_staffed
    record = job.build_record(cursor=1, roster=roster)
    record = replace(record, roster=(*roster, *[GAP] * num_vacant), cursors=(1,) * num_staffed + (0,) * num_vacant)
    send_record(job.read(), record, job.parties.verifiers)

    used = localnet.read_gas(job.read().newest_record_block)
    estimate = record_cost(job.spec, num_verifiers, gas_price=1_000_000, num_staffed=num_staffed)
    if job.spec.is_swarm:
        # The record has opened a sample for each worker, which the job's end closes.
        ended = job.read()
        last = replace(record, parent=ended.newest_record, work=(), roster=(GAP,) * num_slots, last=True)
        send_record(ended, last, job.parties.verifiers)
        for number in range(1, num_staffed + 1):
            block = settle_sample(ended.id, job.parties.verifiers, number)
            used += localnet.read_gas(block)
        estimate += samples_cost(num_staffed, num_verifiers, gas_price=1_000_000)
    assert used <= estimate <= 2 * used
