"""The gas for which fees are set, against real records of other shapes than tests/vectors/gas.json has."""

from __future__ import annotations

from dataclasses import replace

import httpx
import pytest

from sentinel_market.protocol.costs.fees import record_cost
from sentinel_market.protocol.market import GAP
from testbed.jobs_on_chain import send_record
from testbed.localnet import LocalNet
from tests.integration.coordinator.support import Parties

pytestmark = pytest.mark.chain


@pytest.mark.parametrize(("num_slots", "num_staffed", "num_verifiers"), [(1, 1, 1), (6, 6, 2), (176, 1, 1)])
def test_the_estimate_covers_a_record_that_pays_new_workers(
    localnet: LocalNet, parties: Parties, num_slots: int, num_staffed: int, num_verifiers: int
) -> None:
    job = replace(parties, verifiers=parties.verifiers[:num_verifiers]).post_job(replicas=num_slots)
    stake = parties.net.reader.deployment.min_stake
    roster = [job.claim(parties.net.party(stake), slot) for slot in range(num_staffed)]
    num_vacant = num_slots - num_staffed
    record = job.build_record(cursor=1, roster=roster)
    record = replace(record, roster=(*roster, *[GAP] * num_vacant), cursors=(1,) * num_staffed + (0,) * num_vacant)
    send_record(job.read(), record, job.parties.verifiers)

    params = [hex(job.read().newest_record_block), False]
    request = {"jsonrpc": "2.0", "id": 1, "method": "eth_getBlockByNumber", "params": params}
    used = int(httpx.post(localnet.url, json=request, trust_env=False, timeout=60).json()["result"]["gasUsed"], 16)
    assert used <= record_cost(job.spec, num_verifiers, gas_price=1_000_000, num_staffed=num_staffed) <= 2 * used
