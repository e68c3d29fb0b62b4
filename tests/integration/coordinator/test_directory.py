"""Listings, open jobs and speed tests, as honest and as hostile callers use them."""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from sentinel_market.coordinator.services import chain_cache
from sentinel_market.coordinator.services.directory import select_listed
from sentinel_market.coordinator.settings import GatewaySettings
from sentinel_market.network.chain.vault import Account, StakeVault
from sentinel_market.network.transport.api import MAX_SPEED_TEST_BYTES
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.listing import MAX_OPEN_JOBS
from testbed.localnet import new_key
from testbed.small_job import make_listing
from tests.integration.coordinator.support import Parties, Server, get_status

pytestmark = pytest.mark.chain


def test_a_staker_lists_and_removes_only_itself(parties: Parties, server: Server) -> None:
    worker, other = parties.workers[:2]
    client, listing = server.client(worker), make_listing(worker.account)
    assert client.get_listings() == ()
    client.put_listing(listing)
    assert get_status(server.client(other).put_listing, listing) == 403
    server.client(other).delete_listing("worker")
    assert client.get_listings() == (listing,)
    assert 'sentinel_listings{role="worker"} 1.0' in server.metrics()
    client.delete_listing("worker")
    assert client.get_listings() == ()


@pytest.mark.parametrize("role", ["worker", "verifier"])
def test_a_listing_belongs_to_one_machine_until_it_is_withdrawn_or_expires(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    party = parties.workers[0] if role == "worker" else parties.verifier
    listing = make_listing(party.account).model_copy(update={"role": role})
    client = server.client(party)
    statuses = [get_status(client.put_listing, listing, machine) for machine in ("first", "second", "second", "first")]
    assert statuses == [200, 409, 409, 200]
    assert get_status(client.delete_listing, role, "second") == 409
    assert client.get_listings() == (listing,)

    client.delete_listing(role, "first")
    monkeypatch.setattr("sentinel_market.coordinator.services.directory.LISTING_SECONDS", 0)
    assert [get_status(client.put_listing, listing, machine) for machine in ("second", "third")] == [200, 200]


def test_a_wrong_clock_gets_one_warning_and_breaks_nothing(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    client, offset = server.client(parties.workers[0]), 3 * 3600
    clock = SimpleNamespace(time=lambda: time.time() + offset)
    monkeypatch.setattr("sentinel_market.network.transport.client.time", clock)
    client.send_speed_test(MAX_SPEED_TEST_BYTES)
    server.client(parties.workers[1]).send_speed_test(1)
    offset = 0
    client.send_speed_test(1)
    (warning,) = [message for message in caplog.messages if "clock" in message]
    assert "coordinator's clock is 3 hours behind" in warning
    assert "operator" in warning, "Either clock may be the wrong one."


def test_a_job_is_open_while_it_is_accepted_and_has_its_file_and_a_vacant_slot(
    parties: Parties, server: Server
) -> None:
    job, client = parties.post_job(), server.client(parties.submitter)
    unaccepted = parties.post_job(accept=False)
    client.put_job_file(unaccepted.id, unaccepted.spec.to_bytes())
    before = client.get_open_jobs()
    assert before.jobs == ()
    client.put_job_file(job.id, job.spec.to_bytes())
    opened = client.get_open_jobs(after=before.version, wait=30)
    assert opened.jobs == (job.id,)
    job.claim(parties.workers[0], 0)
    assert client.get_open_jobs(after=opened.version, wait=30).jobs == ()


def test_old_jobs_do_not_hide_new_ones(parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.coordinator.services.directory.MAX_OPEN_JOBS", 2)
    client, jobs = server.client(parties.submitter), [parties.post_job() for _ in range(3)]
    for job in jobs:
        client.put_job_file(job.id, job.spec.to_bytes())
    assert client.get_open_jobs().jobs in [(old.id, jobs[2].id) for old in jobs[:2]]


def test_new_jobs_do_not_hide_old_ones() -> None:
    job_ids = [str(number) for number in range(3 * MAX_OPEN_JOBS)]
    lists = [select_listed(job_ids, turn=turn) for turn in range(5)]
    assert all(len(set(listed)) == MAX_OPEN_JOBS and job_ids[-1] in listed for listed in lists)
    assert set().union(*lists) == set(job_ids)


def test_an_account_has_a_budget_that_strangers_cannot_use_up(
    parties: Parties, start_server: Callable[..., Server]
) -> None:
    server = start_server(gateway=GatewaySettings(exempt_loopback=False, address_rate=10_000))
    worker, other = parties.workers[:2]
    client, listing = server.client(worker), make_listing(worker.account)
    impostor = CoordinatorClient(server.url, server.domain, new_key(), account=worker.account)
    with impostor, ThreadPoolExecutor(40) as threads:
        assert set(threads.map(lambda _: get_status(impostor.put_listing, listing), range(40))) == {403}
    statuses = [get_status(client.put_listing, listing) for _ in range(60)]
    assert statuses[:30] == [200] * 30
    assert 429 in statuses
    assert get_status(client.send_speed_test, MAX_SPEED_TEST_BYTES + 1) == 413
    assert 429 in (get_status(client.send_speed_test, MAX_SPEED_TEST_BYTES) for _ in range(40))
    server.client(other).send_speed_test(MAX_SPEED_TEST_BYTES)


def test_invented_accounts_neither_evict_nor_delay_a_job(parties: Parties, monkeypatch: pytest.MonkeyPatch) -> None:
    job, release = parties.post_job(), threading.Event()
    monkeypatch.setattr(chain_cache, "_MAX_ENTRIES", 8)
    account = parties.net.reader.vault.get_account(parties.outsider.account)

    def get_slowly(_: StakeVault, __: str) -> Account:
        release.wait(60)
        return account

    monkeypatch.setattr(StakeVault, "get_account", get_slowly)
    cache = chain_cache.ChainCache(parties.net.reader)

    async def flood_and_read() -> None:
        await cache.get_job(job.id)
        flood = asyncio.gather(*(cache.get_account(new_key().address) for _ in range(20)))
        try:
            await asyncio.sleep(0.01)
            assert cache.peek_job(job.id) is not None
            assert await asyncio.wait_for(cache.get_job(job.id, chain_cache.FRESH), 30) is not None
        finally:
            release.set()
            await flood

    asyncio.run(flood_and_read())
    cache.close()
