"""Who may read and write what."""

import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import httpx
import pytest

from sentinel_market.network.chain.market import Market
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import DivergedMessage, sign_message
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.protocol.status import Status
from testbed.small_job import DATA, make_listing
from tests.integration.coordinator.support import Parties, Server, get_status, make_finding, wait_until

pytestmark = pytest.mark.chain


def test_nobody_reads_the_data_through_a_job_of_their_own(parties: Parties, server: Server) -> None:
    job, own_job = parties.post_job(), parties.post_job(parties.outsider)
    data = server.client(parties.submitter).put_blob(job.id, DATA)
    outsider = server.client(parties.outsider)
    assert not outsider.has_blob(own_job.id, data)
    assert outsider.get_blob(own_job.id, data, max_bytes=1000) is None
    for path in (f"/jobs/{own_job.id}/blobs/..%2F{job.id}%2F{data}", f"/static/%2e%2e/%2e%2e/{data}"):
        response = httpx.get(server.url + path, headers=server.headers(parties.outsider), trust_env=False)
        assert response.status_code == 404


def test_each_kind_of_message_is_taken_only_from_its_role(parties: Parties, server: Server) -> None:
    job = parties.post_job(stages=2)
    worker, other_worker, _ = parties.workers
    lease = job.claim(worker, 0)
    job.claim(other_worker, 1)
    verifier, judge = parties.verifier, parties.judge
    sender = server.client(parties.submitter)
    blob = server.client(worker).put_blob(job.id, b"blob")
    record = job.build_record(checkpoint=blob)
    report = job.report(lease, evidence=blob)
    authors = [
        (job.update(lease, blob), worker),
        (job.local_step(lease), worker),
        (DivergedMessage(**job.step(lease, 0)), worker),
        (job.round_message(record), verifier),
        (job.validation(), verifier),
        (report, verifier),
        (report.model_copy(update={"report": replace(report.report, reporter=judge.account)}), None),
        (job.ruling(report.report), judge),
        (job.update(LeaseId(0, 2), blob), None),
        (job.update(LeaseId(9, 1), blob), None),
    ]
    signers = (worker, other_worker, verifier, judge, parties.submitter, parties.outsider)
    pairs = [(message, author, signer) for message, author in authors for signer in signers]
    envelopes = [sign_message(signer.key, message).envelope for message, _, signer in pairs]
    with ThreadPoolExecutor(16) as threads:
        statuses = list(threads.map(lambda envelope: get_status(sender.post_message, job.id, envelope), envelopes))
    assert statuses == [200 if signer is author else 403 for _, author, signer in pairs]
    assert len(sender.read_feed(job.id).messages) == statuses.count(200)

    other_job = parties.post_job()
    assert get_status(sender.post_message, other_job.id, sign_message(verifier.key, job.validation()).envelope) == 422
    unfit = make_finding(lease, replica=1)
    for message in (
        job.round_message(replace(record, job=other_job.id)),
        job.accuse(unfit),
        job.report(lease, evidence=blob, finding=unfit),
    ):
        assert get_status(server.post, verifier, message) == 422


def test_a_worker_that_leaves_may_finish_its_round_and_then_only_read_the_feed(
    parties: Parties, server: Server
) -> None:
    job, worker = parties.post_job(), parties.workers[0]
    client = server.client(worker)
    assert get_status(client.read_feed, job.id) == 403
    lease = job.claim(worker, 0)
    job.close_round(roster=[lease])
    job.leave(worker, lease)
    update = client.put_blob(job.id, b"update")
    envelope = server.post(worker, job.update(lease, update))

    job.close_round()
    wait_until(lambda: get_status(client.has_blob, job.id, update) == 403)
    assert get_status(client.put_blob, job.id, b"more") == 403
    assert get_status(server.post, worker, job.update(lease, update, cursor=1)) == 403
    assert [signed.envelope for signed in client.read_feed(job.id).messages] == [envelope]


def test_a_removed_verifier_loses_all_access(parties: Parties, server: Server) -> None:
    removed = parties.net.verifier()
    job = replace(parties, verifier=removed).post_job()
    client, submitter = server.client(removed), server.client(parties.submitter)
    data = submitter.put_blob(job.id, DATA)
    report = job.report(job.claim(parties.workers[0], 0), evidence=data)
    server.post(removed, report)  # Now any admitted verifier may read the job.
    listing = make_listing(removed.account, "verifier")
    status = Status(role="verifier", account=removed.account, state="working")
    requests = [
        (client.read_feed, job.id),
        (client.has_blob, job.id, data),
        (client.put_blob, job.id, b"checkpoint"),
        (client.put_status, job.id, status),
        (client.get_statuses, job.id),
        (client.put_listing, listing),
        (client.get_reported_jobs,),
        (submitter.post_message, job.id, sign_message(removed.key, job.validation()).envelope),
    ]
    assert {get_status(*request) for request in requests} == {200}
    assert submitter.get_listings() == (listing,)
    assert len(submitter.get_statuses(job.id)) == 1

    with ThreadPoolExecutor(1) as threads:
        long_poll = threads.submit(get_status, lambda: client.read_feed(job.id, after=2, wait=30))
        parties.net.remove(removed)
        wait_until(lambda: get_status(client.read_feed, job.id) == 403)
        server.post(parties.judge, job.ruling(report.report))
        assert long_poll.result() == 403
    assert {get_status(*request) for request in requests} == {403}
    assert submitter.get_listings() == ()
    assert submitter.get_statuses(job.id) == ()


def test_a_replaced_hot_key_loses_access(parties: Parties, server: Server) -> None:
    submitter = parties.net.party()
    job = parties.post_job(submitter)
    assert get_status(server.client(submitter).read_feed, job.id) == 200
    new_key = SigningKey(secrets.token_bytes(32))
    submitter.cold_chain.vault.set_hot_key(new_key.address, 0)
    with CoordinatorClient(server.url, server.domain, new_key, account=submitter.account) as client:
        assert get_status(client.read_feed, job.id) == 200
    assert get_status(server.client(submitter).read_feed, job.id) == 403


def test_strangers_cause_few_reads_of_the_chain(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = parties.post_job()
    reads = []
    get_job = Market.get_job
    monkeypatch.setattr(Market, "get_job", lambda *args, **kwargs: reads.append(args) or get_job(*args, **kwargs))
    stranger = server.client(parties.outsider)
    started = time.monotonic()
    with ThreadPoolExecutor(40) as threads:
        ids = [job.id] * 160 + [secrets.token_hex(32) for _ in range(40)]
        statuses = set(threads.map(lambda job_id: get_status(stranger.read_feed, job_id), ids))
    assert {403, 404} <= statuses <= {403, 404, 429}
    assert len(reads) <= 2 + 9 * (time.monotonic() - started)
