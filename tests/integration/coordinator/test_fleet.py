"""Fifty workers behind one address, with the coordinator's default limits."""

import secrets
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import pytest

from sentinel_market.coordinator.settings import GatewaySettings
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.transport.api import MAX_SPEED_TEST_BYTES, MAX_WAIT_SECONDS
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import EMPTY_TOPIC
from sentinel_market.protocol.status import Status
from sentinel_market.utils.errors import CoordinatorUnavailableError
from testbed.small_job import make_listing
from tests.integration.coordinator.support import Parties, Server

pytestmark = [pytest.mark.chain, pytest.mark.soak, pytest.mark.timeout(900)]

NUM_WORKERS = 50


def test_fifty_workers_behind_one_address_finish_a_round_without_a_refusal(
    parties: Parties, start_server: Callable[..., Server]
) -> None:
    """Each scripted worker holds the connections of a real one: two long polls, one for requests, one for the chain."""
    server = start_server(gateway=GatewaySettings(exempt_loopback=False))
    workers = [parties.net.party(parties.net.reader.deployment.min_stake) for _ in range(NUM_WORKERS)]
    job = parties.post_job(stages=1, replicas=NUM_WORKERS, steps=NUM_WORKERS)
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    chains: dict[int, ChainClient] = {}
    is_over = threading.Event()

    def poll_open_jobs(client: CoordinatorClient) -> None:
        version = ""
        while not is_over.wait(1):
            with suppress(CoordinatorUnavailableError):
                version = client.get_open_jobs(after=version, wait=MAX_WAIT_SECONDS).version

    def poll_feed(client: CoordinatorClient) -> None:
        while not is_over.wait(1):
            with suppress(CoordinatorUnavailableError):
                client.read_feed(job.id, wait=MAX_WAIT_SECONDS, topic=EMPTY_TOPIC)

    def join(slot: int) -> LeaseId:
        worker, client = workers[slot], server.client(workers[slot])
        chains[slot] = ChainClient.connect(parties.net.network.served_at(server.url), key=worker.key)
        client.send_speed_test(MAX_SPEED_TEST_BYTES)
        client.put_listing(make_listing(worker.account))
        threading.Thread(target=poll_open_jobs, args=[client], daemon=True).start()
        lease = chains[slot].market.claim_slot(job.id, slot, worker.account)
        threading.Thread(target=poll_feed, args=[client], daemon=True).start()
        return lease

    def send_update(lease: LeaseId) -> str:
        worker, client = workers[lease.slot], server.client(workers[lease.slot])
        chains[lease.slot].block_number()
        client.put_status(job.id, Status(role="worker", account=worker.account, state="working"))
        blob = client.put_blob(job.id, secrets.token_bytes(1000))
        server.post(worker, job.update(lease, blob).model_copy(update={"replica": lease.slot}))
        return blob

    metrics = server.running.app.state.gateway.metrics
    try:
        with ThreadPoolExecutor(NUM_WORKERS) as threads:
            leases = list(threads.map(join, range(NUM_WORKERS)))
            job.send_record(replace(job.build_record(roster=leases), cursors=(0,) * NUM_WORKERS))
            updates = list(threads.map(send_update, leases))
        record = job.build_record(roster=leases, cursor=1, updates=updates)
        job.send_record(replace(record, cursors=(1,) * NUM_WORKERS))
        num_connections = metrics.registry.get_sample_value("sentinel_connections")
    finally:
        is_over.set()
        (counter,) = metrics.refusals.collect()
        refusals = {sample.labels["reason"]: sample.value for sample in counter.samples if "_total" in sample.name}
        refusals.pop("slow", None)  # The coordinator also counts an idle connection that it closes.
        assert refusals == {}

    assert job.read().recorded_steps == NUM_WORKERS
    assert num_connections > GatewaySettings.max_address_connections
