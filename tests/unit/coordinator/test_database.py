"""The queries of the coordinator, on SQLite."""

from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.storage.limits import (
    Party,
    Role,
    StorageLimitError,
    StorageLimits,
)
from sentinel_market.protocol.costs.storage import Usage
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import (
    UpdateMessage,
    sign_message,
)
from sentinel_market.protocol.signing import SigningKey
from testbed.small_job import DIGEST, make_listing, make_update
from tests.unit.worker.support import accepted_job


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    with closing(Database(tmp_path / "database")) as database:
        yield database


def test_workers_that_come_and_go_cannot_take_the_space_of_a_verifier(database: Database) -> None:
    database.jobs.get_or_create(DIGEST, "submitter")
    limits = StorageLimits(party=Usage(100, 1), role=Usage(200, 2), submitter_bytes=1000)
    for name in ("first", "second"):
        database.blobs.add(DIGEST, name, Party(Role.WORKER, name), size=100, stored_at=0, limits=limits)
    with pytest.raises(StorageLimitError):
        database.blobs.check_upload(DIGEST, "third", Party(Role.WORKER, "third"), size=1, limits=limits)
    database.blobs.check_upload(DIGEST, "third", Party(Role.VERIFIER, "third"), size=100, limits=limits)


def test_a_submitter_cannot_take_the_space_of_other_parties(database: Database) -> None:
    database.jobs.get_or_create(DIGEST, "submitter")
    limits = StorageLimits(party=Usage(100, 1), role=Usage(200, 2), submitter_bytes=100)
    database.blobs.add(DIGEST, "filler", Party(Role.SUBMITTER, "submitter"), size=100, stored_at=0, limits=limits)
    with pytest.raises(StorageLimitError):
        database.blobs.check_upload(DIGEST, "data", Party(Role.SUBMITTER, "its other job"), size=1, limits=limits)
    database.blobs.check_upload(DIGEST, "update", Party(Role.WORKER, "wally"), size=1, limits=limits)
    database.blobs.check_upload(DIGEST, "evidence", Party(Role.VERIFIER, "vera"), size=1, limits=limits)
    database.blobs.check_upload(DIGEST, "ruling", Party(Role.JUDGE, "ada"), size=1, limits=limits)


def store_updates(database: Database, updates: Iterable[UpdateMessage]) -> None:
    key = SigningKey(bytes(31) + b"\x01")
    plenty = StorageLimits(party=Usage(10**9, 10**9), role=Usage(10**9, 10**9), submitter_bytes=10**9)
    database.jobs.get_or_create(DIGEST, "submitter")
    for update in updates:
        database.messages.append(sign_message(key, update), Party(Role.WORKER, key.address), plenty, topic="")


@pytest.mark.parametrize(("now", "held_ms"), [(1000, 1_000_000), (20_000, 9_000_000)])
def test_a_slot_computes_as_long_as_its_lease_states_and_at_most_while_it_is_held(
    database: Database, now: int, held_ms: int
) -> None:
    honest, liar, other = LeaseId(0, 1), LeaseId(1, 1), LeaseId(0, 2)
    stated = [(honest, 300), (honest, 400), (other, 5), (liar, 2**32 - 1), (liar, 2**32 - 2)]
    updates = [make_update(0, 0).model_copy(update={"worker": lease, "compute_ms": ms}) for lease, ms in stated]
    store_updates(database, updates + updates)  # A repeated message counts once.
    job = accepted_job((0, 1, 2), stages=4, id=DIGEST, time=now)
    assert database.progress.get_slot_times(job) == {0: (700, held_ms - 700), 1: (held_ms, 0)}
    assert database.progress.get_slot_times(replace(job, id="another job")) == {}
    database.jobs.delete(DIGEST)
    assert database.progress.get_slot_times(job) == {}


def test_an_offline_machine_keeps_its_name_but_not_its_place(database: Database) -> None:
    first, second = (make_listing("0x" + digit * 40).model_copy(update={"name": f"rig {digit}"}) for digit in "12")
    listings = database.listings
    listings.put(first, expires_at=150)
    listings.put(second, expires_at=200)
    listings.withdraw(first.account, "worker", now=60)
    assert listings.list_current(now=60, limit=2, verifiers=[]) == [second]
    assert listings.find_last([first.account]) == [(first, 60)]
    listings.put(first, expires_at=220)
    assert listings.list_current(now=70, limit=2, verifiers=[]) == [second, first]
    listings.list_current(now=10**9, limit=2, verifiers=[])
    assert not listings.find_last([first.account])


def test_a_crowd_does_not_push_an_admitted_verifier_off_the_list(database: Database) -> None:
    accounts = ["0x" + digit * 40 for digit in "12345"]
    for number, account in enumerate(accounts):
        database.listings.put(make_listing(account, "worker" if number < 3 else "verifier"), expires_at=100 + number)
    listings = database.listings.list_current(now=100, limit=2, verifiers=accounts[-1:])
    assert [listing.account for listing in listings] == [accounts[4], accounts[1]]
