"""The relay over HTTP: permissions, races, long polls and cleanup. `test_in_memory.py` has what its twin shares."""

import asyncio
import contextlib
import secrets
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from sentinel_market.coordinator.services.authorization import MEMBERS
from sentinel_market.network.transport.api import AccessToken
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import LocalStepMessage, StopMessage, VerifierStopMessage
from sentinel_market.protocol.relay import KEEP_TENSOR_SECONDS, TensorKey, max_tensor_bytes
from sentinel_market.utils.errors import CoordinatorUnavailableError
from sentinel_market.utils.mapped import LARGE_BYTES
from sentinel_market.utils.throttle import Throttle
from testbed.localnet import Party
from testbed.small_job import DIGEST, make_spec
from tests.integration.coordinator.support import Parties, Pipelines, Server, get_status, wait_until

pytestmark = pytest.mark.chain
StartServer = Callable[..., Server]
WIDE_MODEL = replace(make_spec().model, num_layers=3, seq_len=512, dim=4096)


@pytest.fixture
def pipelines(parties: Parties, server: Server) -> Pipelines:
    return Pipelines(parties, server)


def first_key(pipelines: Pipelines, cursor: int = 0) -> TensorKey:
    return TensorKey(pipelines.run, cursor, 0, "forward", 0)


def read(pipelines: Pipelines, client: CoordinatorClient, key: TensorKey, wait: float = 0) -> bytes | None:
    return client.get_tensor(pipelines.job.id, key, max_bytes=max_tensor_bytes(pipelines.job.spec), wait=wait)


def find_loop(pipelines: Pipelines) -> asyncio.AbstractEventLoop:
    _, server, _ = pipelines.server.running._running
    return server._accepting.get_loop()


def note(
    pipelines: Pipelines, kind: type[Any], run: str, worker: LeaseId | None = None, *, cursor: int = 0, replica: int = 0
) -> None:
    """Give the relay a message on the coordinator's event loop, as the feed does once it has authorized the message."""
    message = kind.model_construct(run=run, worker=worker, cursor=cursor, replica=replica)
    running, submitter = pipelines.server.running, pipelines.job.parties.submitter
    token = AccessToken(submitter.key.address, submitter.account)

    async def call() -> None:
        access = await running.app.state.coordinator.jobs.authorize(pipelines.job.id, token, MEMBERS)
        await pipelines.relay.note_message(access, message)

    asyncio.run_coroutine_threadsafe(call(), find_loop(pipelines)).result()


@contextlib.contextmanager
def begin(pipelines: Pipelines, party: Party, method: str, key: TensorKey, size: int = 0) -> Iterator[socket.socket]:
    """Send only the headers of a request."""
    path = f"/jobs/{pipelines.job.id}/relay/{'/'.join(map(str, key))}"
    token = pipelines.server.headers(party)["Authorization"]
    headers = f"Host: x\r\nAuthorization: {token}\r\nContent-Length: {size}\r\nConnection: close"
    with socket.create_connection(("127.0.0.1", pipelines.server.running.port), timeout=60) as connection:
        connection.sendall(f"{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        yield connection


def test_only_the_sender_puts_and_only_the_receiver_and_the_verifier_get(
    parties: Parties, server: Server, pipelines: Pipelines
) -> None:
    job_id, (first, middle, last) = pipelines.job.id, parties.workers
    other = parties.net.party(60 * parties.net.reader.deployment.min_stake)
    pipelines.job.claim(other, 3)  # It has the first stage of no replica.
    everybody = (first, middle, last, other, parties.verifier, parties.submitter, parties.judge, parties.outsider)

    def list_admitted(request: Callable[[CoordinatorClient], object]) -> list[Party]:
        statuses = [get_status(request, server.client(party)) for party in everybody]
        assert set(statuses) == {200, 403}
        return [party for party, status in zip(everybody, statuses, strict=True) if status == 200]

    for direction, receiver in (("forward", last), ("backward", first)):
        key = TensorKey(pipelines.run, 0, 1, direction, 0)
        assert list_admitted(partial(CoordinatorClient.put_tensor, job_id=job_id, key=key, data=b"tensor")) == [middle]
        assert list_admitted(partial(read, pipelines, key=key)) == [receiver, parties.verifier]
    readers = list_admitted(lambda client: client.get_relay_digests(job_id, pipelines.run, 0))
    assert readers == [first, middle, last, parties.verifier]


def test_a_step_outside_the_plan_is_refused(parties: Parties, server: Server, pipelines: Pipelines) -> None:
    job_id, sender, verifier = pipelines.job.id, pipelines.clients[0], server.client(parties.verifier)
    sender.put_tensor(job_id, first_key(pipelines, 3), b"tensor")
    for key in (first_key(pipelines, 4), first_key(pipelines, -1), first_key(pipelines)._replace(run=DIGEST)):
        assert get_status(sender.put_tensor, job_id, key, b"tensor") == 422
        assert get_status(read, pipelines, verifier, key) == 422
        assert get_status(verifier.get_relay_digests, job_id, key.run, key.cursor) == 422


def test_a_lost_job_file_is_no_final_refusal(server: Server, pipelines: Pipelines) -> None:
    job, sender = pipelines.job, pipelines.clients[0]
    server.lose_storage()
    with pytest.raises(CoordinatorUnavailableError, match="503"):
        sender.put_tensor(job.id, first_key(pipelines), b"tensor")
    sender.put_job_file(job.id, job.spec.to_bytes())
    sender.put_tensor(job.id, first_key(pipelines), b"tensor")


@pytest.mark.parametrize("end", ["record", "job"])
def test_a_run_goes_after_its_end_without_a_further_request(parties: Parties, pipelines: Pipelines, end: str) -> None:
    job_id, sender, key = pipelines.job.id, pipelines.clients[0], first_key(pipelines)
    sender.put_tensor(job_id, key, b"tensor")
    assert pipelines.relay.store.used_bytes > 0

    if end == "record":
        pipelines.close_round()
    else:
        parties.net.advance_time(3 * 3600)

    wait_until(lambda: pipelines.relay.store.used_bytes == 0)
    assert get_status(sender.put_tensor, job_id, key, b"tensor") in (403, 422)
    assert pipelines.relay.store.used_bytes == 0


def test_a_run_stays_until_its_record_is_confirmed(
    server: Server, pipelines: Pipelines, monkeypatch: pytest.MonkeyPatch
) -> None:
    chain, block, reads = server.running.app.state.coordinator.chain, pipelines.job.read().block, []
    pipelines.clients[0].put_tensor(pipelines.job.id, first_key(pipelines), b"tensor")
    with monkeypatch.context() as patch:
        patch.setattr(chain.client, "confirmed_block", lambda: reads.append(block) or block)
        pipelines.close_round()
        wait_until(lambda: chain.peek_job(pipelines.job.id).block > block)
        reads.clear()
        wait_until(lambda: len(reads) > 4)
        assert pipelines.relay.store.used_bytes > 0
    wait_until(lambda: pipelines.relay.store.used_bytes == 0)


@pytest.mark.parametrize(("second", "status"), [(b"same", b" 204 "), (b"else", b" 409 ")])
def test_of_two_racing_puts_the_first_to_end_wins(pipelines: Pipelines, second: bytes, status: bytes) -> None:
    key = first_key(pipelines)
    with begin(pipelines, pipelines.workers[0], "PUT", key, size=4) as slow:
        wait_until(lambda: pipelines.relay.store.used_bytes == 4)
        pipelines.clients[0].put_tensor(pipelines.job.id, key, b"same")
        slow.sendall(second)
        assert status in slow.recv(100)
    assert read(pipelines, pipelines.clients[1], key) == b"same"


def test_uploads_in_progress_fill_the_quota_until_they_are_cut_off(parties: Parties, server: Server) -> None:
    pipelines = Pipelines(parties, server, workers=parties.workers[:2], stages=2, replicas=4)
    size, key = max_tensor_bytes(pipelines.job.spec), first_key(pipelines)
    pipelines.stop_time(max_bytes=16 * size)
    put = partial(get_status, pipelines.clients[0].put_tensor, pipelines.job.id, key, b"tensor")
    with contextlib.ExitStack() as uploads:
        for _ in range(2):
            uploads.enter_context(begin(pipelines, pipelines.workers[0], "PUT", key, size))
        wait_until(lambda: pipelines.relay.store.used_bytes == 2 * size)
        assert put() == 429
        assert not pipelines.clients[1].get_relay_digests(pipelines.job.id, key.run, 0).is_full
    wait_until(lambda: pipelines.relay.store.used_bytes == 0)
    assert put() == 200


def test_the_operators_cap_applies(parties: Parties, start_server: StartServer) -> None:
    pipelines = Pipelines(parties, start_server(max_relay_bytes=2000))
    put = partial(get_status, pipelines.clients[0].put_tensor, pipelines.job.id, first_key(pipelines))
    read_digests = partial(pipelines.clients[1].get_relay_digests, pipelines.job.id, pipelines.run, 0)
    assert not read_digests().is_full
    assert put(bytes(1001)) == 429
    assert read_digests().is_full
    assert put(bytes(1000)) == 200


def test_only_messages_of_a_runs_members_start_an_expiry(pipelines: Pipelines) -> None:
    clock, relay, run, (sender, receiver, _) = pipelines.stop_time(), pipelines.relay, pipelines.run, pipelines.clients
    keys = [first_key(pipelines, cursor) for cursor in (0, 1)]
    for key in keys:
        sender.put_tensor(pipelines.job.id, key, b"tensor")

    def wait_and_read() -> list[bytes | None]:
        clock.advance(KEEP_TENSOR_SECONDS)
        return [read(pipelines, receiver, key) for key in keys]

    stranger, used_bytes = LeaseId(3, 1), relay.store.used_bytes
    note(pipelines, LocalStepMessage, run, pipelines.leases[0], cursor=4)
    note(pipelines, LocalStepMessage, DIGEST, pipelines.leases[0])
    assert relay.store.used_bytes == used_bytes
    for worker in (stranger, *pipelines.leases[1:]):
        note(pipelines, LocalStepMessage, run, worker)
    note(pipelines, StopMessage, run, stranger)
    # The stages would count none of these either.
    note(pipelines, LocalStepMessage, run, pipelines.leases[0], replica=1)
    note(pipelines, StopMessage, run, pipelines.leases[0], replica=1)
    note(pipelines, StopMessage, run, pipelines.leases[0], cursor=1)
    assert wait_and_read() == [b"tensor", b"tensor"]

    note(pipelines, LocalStepMessage, run, pipelines.leases[0])
    assert wait_and_read() == [None, b"tensor"]

    note(pipelines, VerifierStopMessage, run)
    assert wait_and_read() == [None, None]


def test_long_polls_are_limited_and_end_with_the_put_or_the_server(parties: Parties, start_server: StartServer) -> None:
    server = start_server(max_requests=2)
    pipelines = Pipelines(parties, server)
    sender, receiver, _ = pipelines.clients
    assert read(pipelines, receiver, first_key(pipelines), wait=0.05) is None
    put = partial(sender.put_tensor, pipelines.job.id, first_key(pipelines), b"tensor")
    for cursor, (end, answer) in enumerate([(put, b"tensor"), (server.running.stop, None)]):
        with ThreadPoolExecutor(3) as threads:
            polls = [threads.submit(read, pipelines, receiver, first_key(pipelines, cursor), 50) for _ in range(3)]
            refused = next(as_completed(polls))
            assert get_status(refused.result) == 429
            end()
            assert [poll.result(timeout=30) for poll in polls if poll is not refused] == [answer] * 2


def test_a_verifier_that_is_removed_during_its_long_poll_is_refused(parties: Parties, server: Server) -> None:
    removed = parties.net.verifier()
    pipelines = Pipelines(replace(parties, verifier=removed), server)
    verifier, key, relay = server.client(removed), first_key(pipelines), pipelines.relay
    with ThreadPoolExecutor(1) as threads:
        poll = threads.submit(read, pipelines, verifier, key, 50)
        wait_until(lambda: relay._arrivals)
        parties.net.owner.cold_chain.registry.remove(removed.account)
        wait_until(lambda: get_status(verifier.read_feed, pipelines.job.id) == 403)
        find_loop(pipelines).call_soon_threadsafe(relay.end_long_polls)
        with pytest.raises(CoordinatorUnavailableError, match="has just changed"):  # The removal has ended the job.
            poll.result()


def test_the_public_metrics_hide_the_verifiers_reads(parties: Parties, server: Server, pipelines: Pipelines) -> None:
    key = first_key(pipelines)
    pipelines.clients[0].put_tensor(pipelines.job.id, key, b"tensor")

    def list_reads() -> list[str]:
        lines = [line for line in server.metrics().splitlines() if "{microbatch}" in line]
        return [line for line in lines if "GET" in line or "sent_bytes" in line]

    assert read(pipelines, server.client(parties.verifier), key) == b"tensor"
    assert list_reads() == []
    read(pipelines, pipelines.clients[1], key)
    wait_until(list_reads)


def test_a_large_tensor_is_throttled_and_counted_and_touches_no_disk(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipelines = Pipelines(parties, server, model=WIDE_MODEL, local_steps=2)
    (sender, receiver, _), key, data = pipelines.clients, first_key(pipelines), secrets.token_bytes(LARGE_BYTES + 1)
    throttled, counted = [], []
    monkeypatch.setattr(Throttle, "wait", lambda _, size: throttled.append(size))
    monkeypatch.setattr("sentinel_market.utils.mapped._open_unnamed_file", lambda: pytest.fail("a file was opened"))
    sender.on_transfer = receiver.on_transfer = counted.append

    sender.put_tensor(pipelines.job.id, key, data)

    assert read(pipelines, receiver, key) == data
    assert sum(throttled) == sum(counted) == 2 * len(data)
    assert server.list_stored() == []


def test_a_stalled_reader_keeps_no_expired_tensor(parties: Parties, server: Server) -> None:
    pipelines = Pipelines(parties, server, model=WIDE_MODEL, local_steps=2)
    clock, key = pipelines.stop_time(), first_key(pipelines)
    pipelines.clients[0].put_tensor(pipelines.job.id, key, bytes(LARGE_BYTES))
    with begin(pipelines, pipelines.workers[1], "GET", key) as stalled:
        assert b" 200 " in stalled.recv(100)
        note(pipelines, StopMessage, key.run, pipelines.leases[2])
        clock.advance(KEEP_TENSOR_SECONDS)
        wait_until(lambda: pipelines.relay.store.used_bytes < LARGE_BYTES)
        assert len(stalled.makefile("rb").read()) < LARGE_BYTES
