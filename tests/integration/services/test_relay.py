"""The relay on Valkey: all tests of the relay in memory once more, several coordinators, and failures of Valkey."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from types import SimpleNamespace

import httpx
import pytest

from sentinel_market.coordinator.storage.relay import RelayStore, TensorConflictError
from sentinel_market.coordinator.storage.valkey import ValkeyRelayStore
from sentinel_market.protocol.messages import StopMessage
from sentinel_market.protocol.relay import KEEP_TENSOR_SECONDS
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError
from testbed.in_memory import ManualClock
from testbed.ports import find_free_port
from testbed.servers import Valkey
from tests.integration.coordinator.support import Parties, Pipelines, Server, get_status, wait_until
from tests.integration.coordinator.test_relay import *  # noqa: F403
from tests.integration.coordinator.test_relay import WIDE_MODEL, StartServer, first_key, read
from tests.integration.programs.test_in_memory import (  # noqa: F401
    connect_stages,
    test_a_full_quota_has_room_again_once_a_step_has_expired,
    test_a_tensor_is_put_once_and_lost_in_a_restart,
)
from tests.unit.coordinator.test_relay import *  # noqa: F403
from tests.unit.coordinator.test_relay import KEY, RUN, MakeStore, get, put

pytestmark = [pytest.mark.postgres, pytest.mark.s3, pytest.mark.valkey]

# These use no store, or the one in memory.
del test_the_size_limit_holds_the_largest_tensor, test_the_joined_digest_depends_on_the_order  # noqa: F821
del test_the_digests_of_any_valid_jobs_step_fit_the_clients_limit  # noqa: F821
del test_tiny_tensors_use_no_more_memory_than_the_cap_counts  # noqa: F821


@pytest.fixture
def make_store(valkey: Valkey, clock: ManualClock) -> Iterator[MakeStore]:
    with ExitStack() as stores:

        def make(*, max_bytes: int = 10**9, network: str = "network") -> RelayStore:
            store = ValkeyRelayStore(valkey.url, network, max_bytes=max_bytes, clock=clock.now)
            return stores.enter_context(closing(store))

        yield make


@pytest.fixture
def start_server(valkey: Valkey, start_server: StartServer) -> StartServer:
    return partial(start_server, relay=valkey.url)


@pytest.fixture
def relayed(parties: Parties, server: Server, valkey: Valkey) -> SimpleNamespace:
    return connect_stages(parties, server, partial(restart, valkey))


def restart(valkey: Valkey) -> None:
    valkey.close()
    valkey.start()


def wait_for_subscribers(valkey: Valkey, count: int) -> None:
    wait_until(lambda: len(valkey.execute("CLIENT", "LIST", "TYPE", "pubsub").splitlines()) == count)


def test_of_many_racing_coordinators_one_puts_the_key(make_store: MakeStore) -> None:
    stores = [make_store() for _ in range(8)]
    with ThreadPoolExecutor(8) as threads:
        puts = [threads.submit(put, store, KEY, bytes([index]) * 10**5) for index, store in enumerate(stores)]
    errors = [type(future.exception()) for future in puts]

    assert errors.count(TensorConflictError) == 7
    assert get(stores[0], KEY) == bytes([errors.index(type(None))]) * 10**5
    assert get(make_store(network="other"), KEY) is None


def test_a_deleted_run_leaves_no_key(make_store: MakeStore, valkey: Valkey, clock: ManualClock) -> None:
    store = make_store()
    for cursor in range(2):
        put(store, KEY._replace(cursor=cursor))
        put(store, KEY._replace(cursor=cursor))
        store.note_step(RUN, cursor, 0, num_stages=1)
        store.note_full("job")
        clock.advance(KEEP_TENSOR_SECONDS)
    put(store, KEY._replace(cursor=2))
    store.note_step(RUN, 2, 0, num_stages=1)
    store.note_stop(RUN)
    store.delete_run(RUN)

    assert valkey.execute("KEYS", "*") == []


def test_tiny_tensors_use_no_more_of_valkey_than_the_cap_counts(make_store: MakeStore, valkey: Valkey) -> None:
    store, job_id = make_store(), "a" * 64
    before = valkey.execute("INFO", "memory")["used_memory"]
    for cursor in range(1000):
        put(store, KEY._replace(cursor=cursor), bytes(2), job_id)
    assert valkey.execute("INFO", "memory")["used_memory"] - before <= store.used_bytes


def test_an_older_snapshot_counts_as_a_restart(make_store: MakeStore, valkey: Valkey, clock: ManualClock) -> None:
    """Otherwise the verifier would blame the sender of a lost tensor."""
    store = make_store()
    store.expire()
    put(store, KEY)
    clock.advance(100)
    assert make_store().get_digests("job", KEY.run, 0).uptime == 100
    valkey.execute("SAVE")
    restart(valkey)

    digests = store.get_digests("job", KEY.run, 0)
    assert (digests.uptime, len(digests.digests)) == (0, 1)


@pytest.mark.parametrize("restarts_valkey", [False, True])
def test_a_put_at_one_coordinator_wakes_a_reader_at_another(
    start_server: StartServer, pipelines: Pipelines, valkey: Valkey, restarts_valkey: bool
) -> None:
    other, key = start_server(), first_key(pipelines)
    relay = other.running.app.state.coordinator.relay
    if restarts_valkey:
        restart(valkey)
    wait_for_subscribers(valkey, 2)
    with ThreadPoolExecutor(1) as thread:
        poll = thread.submit(read, pipelines, other.client(pipelines.workers[1]), key, 50)
        wait_until(lambda: relay._arrivals)
        (arrival,) = relay._arrivals.values()
        wait_until(lambda: arrival._waiters)
        pipelines.clients[0].put_tensor(pipelines.job.id, key, b"tensor")
        assert poll.result() == b"tensor"
        assert arrival.is_set()  # The poll did not just run out.


def test_another_coordinator_serves_and_deletes_what_a_stopped_one_has_stored(
    start_server: StartServer, pipelines: Pipelines
) -> None:
    job_id, key = pipelines.job.id, first_key(pipelines)
    pipelines.clients[0].put_tensor(job_id, key, b"tensor")
    pipelines.server.running.stop()
    other = start_server()

    assert read(pipelines, other.client(pipelines.workers[1]), key) == b"tensor"
    assert get_status(other.client(pipelines.workers[0]).put_tensor, job_id, key, b"other") == 409
    pipelines.close_round()
    wait_until(lambda: other.running.app.state.coordinator.relay.store.used_bytes == 0)


def test_a_job_that_is_too_new_for_a_coordinator_keeps_its_tensors(pipelines: Pipelines) -> None:
    store, unknown_job = pipelines.relay.store, "ab" * 32
    put(store, KEY, job_id=unknown_job)
    pipelines.clients[0].put_tensor(pipelines.job.id, first_key(pipelines), b"tensor")
    pipelines.close_round()

    wait_until(lambda: all(run.job == unknown_job for run in store.list_runs()))
    assert store.find_digest(unknown_job, KEY)


def test_a_full_valkey_makes_senders_wait_and_tells_the_verifier(
    parties: Parties, pipelines: Pipelines, valkey: Valkey
) -> None:
    clock, job_id, (sender, receiver, _) = pipelines.stop_time(), pipelines.job.id, pipelines.clients
    stored, refused = first_key(pipelines, 0), first_key(pipelines, 1)
    sender.put_tensor(job_id, stored, b"tensor")
    valkey.execute("CONFIG", "SET", "maxmemory", 1)

    assert [get_status(sender.put_tensor, job_id, key, b"tensor") for key in (stored, refused)] == [200, 429]
    assert pipelines.server.client(parties.verifier).get_relay_digests(job_id, refused.run, 1).is_full
    assert read(pipelines, receiver, stored) == b"tensor"
    post_stop(pipelines)
    clock.advance(KEEP_TENSOR_SECONDS)
    assert read(pipelines, receiver, stored) is None

    valkey.execute("CONFIG", "SET", "maxmemory", 0)
    sender.put_tensor(job_id, refused, b"tensor")


def test_a_tensor_that_only_valkey_refuses_is_not_blamed_on_its_sender(
    parties: Parties, server: Server, valkey: Valkey
) -> None:
    """Valkey takes no value above 512 MiB by default, and answers all other requests as usual."""
    pipelines = Pipelines(parties, server, model=WIDE_MODEL)
    job_id, verifier = pipelines.job.id, server.client(parties.verifier)
    valkey.execute("CONFIG", "SET", "proto-max-bulk-len", 2**20)

    with pytest.raises(CoordinatorUnavailableError, match="503"):
        pipelines.clients[0].put_tensor(job_id, first_key(pipelines), bytes(2**21))
    wait_until(lambda: verifier.get_relay_digests(job_id, pipelines.run, 0).is_full)


def post_stop(pipelines: Pipelines) -> None:
    fields = pipelines.job.step(pipelines.leases[0], 0) | {"run": pipelines.run}
    pipelines.server.post(pipelines.workers[0], StopMessage(**fields, has_diverged=False))


def test_without_valkey_the_relay_fails_for_everybody_and_the_feed_works(
    parties: Parties, pipelines: Pipelines, valkey: Valkey, caplog: pytest.LogCaptureFixture
) -> None:
    clock, job_id, key = pipelines.stop_time(), pipelines.job.id, first_key(pipelines)
    server, (sender, receiver, _) = pipelines.server, pipelines.clients
    requests: list[Callable[[], object]] = [
        partial(sender.put_tensor, job_id, key, b"tensor"),
        partial(read, pipelines, receiver, key),
        partial(server.client(parties.verifier).get_relay_digests, job_id, key.run, 0),
    ]
    valkey.close()

    for request in requests:
        with pytest.raises(CoordinatorUnavailableError, match=r"503.*relay is away") as caught:
            request()
        assert valkey.password not in str(caught.value)
    assert httpx.get(f"{server.url}/healthz", trust_env=False, timeout=60).status_code == 503
    post_stop(pipelines)
    wait_until(lambda: "Pipelines wait" in caplog.text)

    valkey.start()
    sender.put_tensor(job_id, key, b"tensor")
    assert read(pipelines, receiver, key) == b"tensor"
    wait_until(lambda: not pipelines.relay._late_notes)
    clock.advance(KEEP_TENSOR_SECONDS)
    assert read(pipelines, receiver, key) is None  # The stop has reached Valkey after all.
    assert valkey.password not in caplog.text + repr(server.running.settings)


def test_a_wrong_url_is_one_sentence_without_its_password(valkey: Valkey) -> None:
    def assert_refused(reason: str, url: str) -> None:
        with pytest.raises(ConfigError, match=reason) as caught:
            ValkeyRelayStore(url, "network", max_bytes=1)
        assert not any(text in str(caught.value) for text in ("hunter2", valkey.password, "\n"))

    host = f"127.0.0.1:{valkey.port}"
    for url in (f"http://:hunter2@{host}", f"valkey://:a@hunter2@{host}", f"valkey://:hunter2/a@{host}", "hunter2"):
        assert_refused("not a Valkey URL", url)
    assert_refused("not a Valkey URL", "valkey://:hunter2@host:99999")
    assert_refused("password is wrong", f"valkey://:hunter2@{host}")
    assert_refused("password is wrong", f"valkey://{host}")
    assert_refused("check that it runs", f"valkey://:hunter2@127.0.0.1:{find_free_port()}")
    valkey.execute("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    assert_refused("noeviction", valkey.url)
