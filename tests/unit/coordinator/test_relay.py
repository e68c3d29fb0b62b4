"""The relay's store and its limits. `tests/integration/services/test_relay.py` repeats the store's tests on Valkey."""

import contextlib
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch

from sentinel_market.coordinator.storage.relay import (
    FULL_SECONDS,
    KEY_BYTES,
    MemoryRelayStore,
    QuotaFullError,
    RelayFullError,
    RelayStore,
    Run,
    ShareFullError,
    TensorConflictError,
)
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.payloads import save_boundary
from sentinel_market.engine.values.codecs.boundaries import get_codec
from sentinel_market.protocol.limits import MAX_STEP_TENSORS
from sentinel_market.protocol.relay import (
    KEEP_TENSOR_SECONDS,
    MAX_DIGESTS_BYTES,
    RelayDigests,
    TensorKey,
    join_digests,
    max_tensor_bytes,
)
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import SpecError
from testbed.in_memory import ManualClock
from testbed.small_job import DIGEST, make_spec

SPEC = make_spec(stages=3, replicas=2, local_steps=4, batch_size=4, microbatch_size=2)
KEY = TensorKey(DIGEST, 0, 0, "forward", 0)
RUN = Run("job", KEY.run, 7)
MakeStore = Callable[..., RelayStore]


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def make_store(clock: ManualClock) -> MakeStore:
    return partial(MemoryRelayStore, clock.now)


def put(store: RelayStore, key: TensorKey, data: bytes = b"tensor", job_id: str = "job", sender: str = "one") -> None:
    store.put(Run(job_id, key.run, RUN.rounds), key, data, digest=digest_blob(data), spec=SPEC, sender=sender)


def get(store: RelayStore, key: TensorKey) -> bytes | None:
    size = store.get_size("job", key)
    return None if size is None else store.read("job", key, start=0, size=size)


def fill(store: RelayStore, job_id: str, sender: str, size: int, error: type[Exception]) -> int:
    """Put tensors of `size` bytes until `error` is raised, and return their number."""
    for count in range(100):
        try:
            put(store, KEY._replace(run=sender, microbatch=count), bytes(size), job_id, sender)
        except error:
            return count
    pytest.fail("the store takes any number of tensors")


def count_room(store: RelayStore, uploads: contextlib.ExitStack, job_id: str, sender: str, size: int) -> int:
    """Reserve `size` bytes until there is no room, and return the sum."""
    total = 0
    with contextlib.suppress(RelayFullError):
        while True:
            uploads.enter_context(store.reserve(job_id, SPEC, sender, size))
            total += size
    return total


@pytest.mark.parametrize("training", [{}, {"precision": "bf16"}, {"activation_bits": 4}, {"microbatch_size": 64}])
def test_the_size_limit_holds_the_largest_tensor(training: dict[str, Any]) -> None:
    spec = make_spec(stages=2, **training)
    shape = (min(spec.training.microbatch_size, spec.training.batch_size), spec.model.seq_len, spec.model.dim)
    codes = get_codec(training_config(spec), "forward").encode(torch.randn(shape))
    assert len(save_boundary("forward", codes)) <= max_tensor_bytes(spec)


def test_the_joined_digest_depends_on_the_order() -> None:
    first, second = digest_blob(b"first"), digest_blob(b"second")
    assert join_digests([first, second]) == digest_blob(bytes.fromhex(first + second)) != join_digests([second, first])


def test_the_digests_of_any_valid_jobs_step_fit_the_clients_limit() -> None:
    keys = [TensorKey(DIGEST, 0, 127 - index // 4096, "backward", index % 4096) for index in range(MAX_STEP_TENSORS)]
    digests = RelayDigests.from_keys(dict.fromkeys(keys, DIGEST), uptime=2**52)
    assert len(digests.to_bytes()) <= MAX_DIGESTS_BYTES

    model = replace(SPEC.model, num_layers=10)
    shape = {"model": model, "replicas": 2, "local_steps": 2, "batch_size": 4096, "microbatch_size": 1}
    make_spec(stages=9, **shape).checked()
    with pytest.raises(SpecError, match="larger microbatches"):
        make_spec(stages=10, **shape).checked()


@pytest.mark.parametrize("data", [b"", b"tensor"])
def test_a_key_is_put_once_and_read_in_parts(make_store: MakeStore, data: bytes) -> None:
    store = make_store(max_bytes=10**9)
    assert (store.find_digest("job", KEY), get(store, KEY)) == (None, None)
    put(store, KEY, data)
    put(store, KEY, data)
    with pytest.raises(TensorConflictError):
        put(store, KEY, b"other")

    assert (store.find_digest("job", KEY), get(store, KEY)) == (digest_blob(data), data)
    assert store.read("job", KEY, start=1, size=2) == data[1:3]
    assert store.used_bytes == 2 * KEY_BYTES + len(data)
    assert store.list_runs() == [RUN]
    store.delete_run(RUN)
    assert (store.used_bytes, store.list_runs(), store.find_digest("job", KEY)) == (0, [], None)


def test_a_step_expires_a_minute_after_the_message_of_its_last_stage(make_store: MakeStore, clock: ManualClock) -> None:
    store = make_store(max_bytes=10**9)
    put(store, KEY)
    for stage in (0, 1, 1):
        store.note_step(RUN, 0, stage, num_stages=3)
    clock.advance(10 * KEEP_TENSOR_SECONDS)
    store.note_step(RUN, 0, 2, num_stages=3)
    clock.advance(KEEP_TENSOR_SECONDS - 1)
    store.note_step(RUN, 0, 2, num_stages=3)
    assert get(store, KEY) == b"tensor"
    clock.advance(1)
    late = KEY._replace(microbatch=1)
    put(store, late)
    assert (get(store, KEY), get(store, late)) == (None, None)
    assert store.used_bytes == 3 * KEY_BYTES


def test_a_step_whose_note_was_lost_expires_with_a_later_one(make_store: MakeStore, clock: ManualClock) -> None:
    store = make_store(max_bytes=10**9)
    later = KEY._replace(cursor=10)
    put(store, KEY)
    put(store, later)
    for stage in range(3):
        store.note_step(RUN, 2, stage, num_stages=3)
    clock.advance(KEEP_TENSOR_SECONDS)
    assert (get(store, KEY), get(store, later)) == (None, b"tensor")


def test_a_stop_expires_the_whole_run_with_its_later_tensors_and_keeps_the_digests(
    make_store: MakeStore, clock: ManualClock
) -> None:
    store = make_store(max_bytes=10**9)
    keys, other_run = [KEY._replace(cursor=cursor) for cursor in range(3)], KEY._replace(run="other")
    put(store, other_run)
    put(store, keys[0])
    store.note_stop(RUN)
    clock.advance(KEEP_TENSOR_SECONDS - 1)
    store.note_stop(RUN)
    put(store, keys[1])
    assert get(store, keys[0]) == b"tensor"
    clock.advance(1)
    put(store, keys[2])
    assert [get(store, key) for key in [*keys, other_run]] == [None, None, None, b"tensor"]
    assert all(store.get_digests("job", KEY.run, key.cursor).find(0, "forward", 0) for key in keys)

    store.note_stop(RUN._replace(id=other_run.run))
    for run in store.list_runs():
        store.delete_run(run)
    clock.advance(KEEP_TENSOR_SECONDS)
    store.expire()
    assert store.used_bytes == 0


def test_a_quota_is_two_steps_or_what_fits_for_all_slots_up_to_256_mb(make_store: MakeStore) -> None:
    size = max_tensor_bytes(SPEC)
    cases = [(24 * size, size, 8 * size), (1200 * 10**6, 10**6, 100 * 10**6), (10**10, 10**6, 256 * 10**6)]
    for max_bytes, upload_bytes, quota in cases:
        with contextlib.ExitStack() as uploads:
            assert count_room(make_store(max_bytes=max_bytes), uploads, "job", "sender", upload_bytes) == quota


def test_a_greedy_job_takes_at_most_half_of_the_free_memory(make_store: MakeStore) -> None:
    store = make_store(max_bytes=96 * 10**6)
    with contextlib.ExitStack() as uploads:
        taken = [sum(count_room(store, uploads, job_id, str(lease), 10**6) for lease in range(20)) for job_id in "abc"]
    assert taken == [48 * 10**6, 24 * 10**6, 12 * 10**6]
    assert store.used_bytes == 0


def test_stored_tensors_fill_the_quota_and_the_share(make_store: MakeStore) -> None:
    size = 10**5
    store = make_store(max_bytes=49 * size)  # Each of the six slots has a quota of four tensors.
    assert fill(store, "a", "first", size, QuotaFullError) == 4
    taken = [sum(fill(store, job_id, str(lease), size, RelayFullError) for lease in range(8)) for job_id in "abc"]
    assert taken == [20, 12, 6]
    assert fill(store, "c", "last", size, ShareFullError) == 0


def test_a_job_counts_as_full_for_a_while(make_store: MakeStore, clock: ManualClock) -> None:
    store = make_store(max_bytes=10**9)
    store.note_stop(RUN)
    store.note_full("job")
    store.delete_run(RUN)
    clock.advance(FULL_SECONDS - 1)
    assert [store.get_digests(job_id, KEY.run, 0).is_full for job_id in ("job", "other")] == [True, False]
    clock.advance(1)
    assert not store.get_digests("job", KEY.run, 0).is_full


def test_tiny_tensors_use_no_more_memory_than_the_cap_counts() -> None:
    store = MemoryRelayStore(ManualClock().now, max_bytes=10**9)
    tracemalloc.start()
    try:
        for cursor in range(1000):
            put(store, KEY._replace(run=digest_blob(b"run"), cursor=cursor), bytes(2))
        allocated_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert allocated_bytes <= store.used_bytes
