"""Statuses and presence. `test_routes.py` has the roles that may write and read them."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from sentinel_market.coordinator.database import statuses
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.transport.api import MAX_STATUS_BYTES
from sentinel_market.node.job.presence import Presence, send_status
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.status import MAX_AWAITED, Awaited, Status
from testbed.small_job import WORKER
from tests.integration.coordinator.support import Parties, Server, get_status, wait_until

pytestmark = pytest.mark.chain


def test_a_status_is_the_senders_own_and_is_bounded(parties: Parties, server: Server) -> None:
    job, verifier, worker = parties.post_job(), parties.verifier, parties.workers[0]
    awaited = (Awaited(worker=WORKER, seconds=2**32 - 1, seconds_left=2**32 - 1),) * MAX_AWAITED
    largest = Status(role="verifier", account=verifier.account, state="preparing", reason='"' * 1000, awaited=awaited)
    server.client(verifier).put_status(job.id, largest)

    for sender, account in ((worker, verifier), (parties.judge, verifier), (worker, worker)):
        refusal = Status(role="verifier", account=account.account, state="refused")
        assert get_status(server.client(sender).put_status, job.id, refusal) == 403
    with httpx.Client(base_url=server.url, headers=server.headers(verifier), trust_env=False, timeout=60) as http:
        bodies = (bytes(MAX_STATUS_BYTES + 100), largest.to_bytes().replace(b'\\"\\"\\"', b"\\u001b", 1))
        assert [http.put(f"/jobs/{job.id}/status", content=body).status_code for body in bodies] == [413, 422]

    server.running.stop()
    server.running.start()
    seen = server.client(parties.submitter).get_statuses(job.id)
    assert [(row.key, row.status) for row in seen] == [(verifier.key.address, largest)]


def test_each_worker_of_a_large_job_learns_that_it_is_turned_away(parties: Parties, server: Server) -> None:
    job, verifier, worker = parties.post_job(replicas=176, steps=176), parties.verifier, parties.workers[0]
    lease = job.claim(worker, 0)
    leases = (lease, *(LeaseId(slot, 2**32 - 1) for slot in range(1, 176)))
    awaited = (Awaited(worker=WORKER, seconds=2**32 - 1, seconds_left=2**32 - 1),) * MAX_AWAITED
    fields = {"state": "working", "reason": '"' * 1000, "awaited": awaited, "turned_away": leases}
    server.client(verifier).put_status(job.id, Status(role="verifier", account=verifier.account, **fields))

    client = server.client(worker)
    seen = client.put_status(job.id, Status(role="worker", account=worker.account, state="preparing"))

    assert lease in next(row.status for row in seen if row.status.role == "verifier").turned_away
    assert get_status(client.put_status, job.id, Status(role="worker", account=worker.account, **fields)) == 413


def test_a_status_changes_after_the_coordinators_clock_was_set_back(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, verifier = parties.post_job(), parties.verifier
    client = server.client(verifier)
    client.put_status(job.id, Status(role="verifier", account=verifier.account, state="preparing"))
    monkeypatch.setattr("sentinel_market.coordinator.services.statuses.time", SimpleNamespace(time=lambda: 1000.0))
    (seen,) = client.put_status(job.id, Status(role="verifier", account=verifier.account, state="working"))
    assert seen.status.state == "working"


def test_workers_without_a_slot_displace_only_each_other(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(statuses, "MAX_SKIPPING_WORKERS", 1)
    job, verifier, (holder, older, newer) = parties.post_job(), parties.verifier, parties.workers
    job.claim(holder, 0)
    server.client(holder).read_feed(job.id)
    server.client(verifier).put_status(job.id, Status(role="verifier", account=verifier.account, state="working"))
    for worker in (holder, older, newer):
        server.client(worker).put_status(job.id, Status(role="worker", account=worker.account, state="working"))
    seen = server.client(parties.submitter).get_statuses(job.id)
    assert {row.status.account for row in seen} == {verifier.account, holder.account, newer.account}


def test_presence_renews_a_status_and_notices_an_outage(parties: Parties, server: Server, tmp_path: Path) -> None:
    job, verifier, worker = parties.post_job(), parties.verifier, parties.workers[0]
    participant = Participant(
        chain=ChainClient.connect(replace(parties.net.network, contact_seconds=6)),
        coordinator=server.client(worker),
        key=worker.key,
        account=worker.account,
        directory=tmp_path,
    )
    server.client(verifier).put_status(job.id, Status(role="verifier", account=verifier.account, state="working"))

    def get_ages(presence: Presence) -> dict[str, int]:
        return {row.status.role: row.age for row in presence.statuses}

    with Presence(participant, job.id, "worker") as presence:
        presence.set("preparing")
        wait_until(lambda: "worker" in get_ages(presence))
        head_start = get_ages(presence)["verifier"] + 1
        wait_until(lambda: get_ages(presence)["verifier"] - get_ages(presence)["worker"] > head_start + 1)
        server.running.stop()
        wait_until(lambda: not presence.is_current)
        assert not send_status(participant, job.id, "worker", "working")
        server.running.start()
        wait_until(lambda: presence.is_current)
        presence.set("skipping", "it pays\nlittle")
    wait_until(lambda: "skipping" in [row.status.state for row in server.client(verifier).get_statuses(job.id)])


def test_a_worker_gets_only_the_statuses_that_explain_its_wait(parties: Parties, server: Server) -> None:
    job, verifier, (reader, late, _) = parties.post_job(replicas=3), parties.verifier, parties.workers
    leases = [job.claim(worker, slot) for slot, worker in enumerate(parties.workers)]
    for worker in parties.workers:
        server.client(worker).put_status(job.id, Status(role="worker", account=worker.account, state="working"))
    awaited = tuple(Awaited(worker=worker, seconds=1, seconds_left=worker.slot) for worker in leases[:0:-1])
    status = Status(role="verifier", account=verifier.account, state="working", awaited=awaited)
    assert len(server.client(verifier).put_status(job.id, status)) == 4

    own = Status(role="worker", account=reader.account, state="preparing")
    seen = {row.status.account: row.status for row in server.client(reader).put_status(job.id, own)}
    assert seen.keys() == {verifier.account, reader.account, late.account}
    assert seen[reader.account] == own
    assert seen[verifier.account].awaited == awaited[1:]
