"""What is deleted after a record, after a later checkpoint, after a day, after 7 days and after 30 days."""

from typing import Any
from unittest.mock import AsyncMock

import pytest
from sqlalchemy import select

from sentinel_market.coordinator.database.tables import BLOBS
from sentinel_market.coordinator.services import retention
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.protocol.costs.storage import plan_storage
from sentinel_market.protocol.job import RoundsSection, TokenizerSection
from sentinel_market.protocol.market import LeaseId
from sentinel_market.utils.blobs import digest_blob
from testbed.small_job import DATA
from tests.integration.coordinator.support import Parties, PostedJob, Server, get_status, tensor_file, wait_until

pytestmark = pytest.mark.chain
DAY = 86_400


def start_pipeline(parties: Parties, server: Server, **shape: Any) -> tuple[PostedJob, list[LeaseId]]:
    """Return a job of two stages whose file is uploaded, and the leases of the first two workers."""
    job = parties.post_job(stages=2, **shape)
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    return job, [job.claim(parties.workers[slot], slot) for slot in range(2)]


def test_a_record_deletes_only_the_updates_that_it_has_passed(parties: Parties, server: Server) -> None:
    (job, roster), worker = start_pipeline(parties, server), parties.workers[0]
    client = server.client(worker)
    passed, current, repeated = (client.put_blob(job.id, tensor_file("codes")) for _ in range(3))
    # A hostile worker names what it would like to have deleted.
    others = [server.client(parties.submitter).put_blob(job.id, DATA), *server.put_checkpoint(worker, job)]
    others.append(client.put_blob(job.id, tensor_file("weights.weights", "gradient.codes")))
    client.put_blob(job.id, DATA)
    for blob in (passed, repeated, *others):
        server.post(worker, job.update(roster[0], blob, cursor=1))
    for blob in (current, repeated):
        server.post(worker, job.update(roster[0], blob, cursor=2))

    job.close_round(cursor=2, roster=roster)
    wait_until(lambda: not client.has_blob(job.id, passed))
    server.post(worker, job.update(roster[0], passed, cursor=1))
    assert all(client.has_blob(job.id, blob) for blob in (current, repeated))

    job.close_round(cursor=3, roster=roster)
    wait_until(lambda: not client.has_blob(job.id, current) and not client.has_blob(job.id, repeated))
    assert all(client.has_blob(job.id, blob) for blob in others)


def count_large_bytes(job: PostedJob) -> int:
    """Return the size of a blob that a worker can store only once."""
    return plan_storage(job.spec).worker.size * 2 // 3


def test_deleted_updates_give_their_room_back(parties: Parties, server: Server) -> None:
    (job, roster), worker = start_pipeline(parties, server), parties.workers[0]
    client, large = server.client(worker), bytes(count_large_bytes(job))
    server.post(worker, job.update(roster[0], client.put_blob(job.id, tensor_file("codes") + large)))
    assert get_status(client.put_blob, job.id, large) == 413
    job.close_round(cursor=1, roster=roster)
    wait_until(lambda: get_status(client.put_blob, job.id, large) == 200)


def test_a_worker_that_keeps_its_neighbours_blob_alive_is_charged_for_it(parties: Parties, server: Server) -> None:
    (job, roster), (honest, hog, _) = start_pipeline(parties, server), parties.workers
    client, large = server.client(honest), bytes(count_large_bytes(job))
    recorded = client.put_blob(job.id, tensor_file("codes") + large)
    server.post(honest, job.update(roster[0], recorded))
    server.post(hog, job.update(roster[1], server.copy_blob(hog, job, recorded), cursor=20))
    job.close_round(cursor=1, roster=roster)

    wait_until(lambda: get_status(client.put_blob, job.id, large) == 200)
    assert get_status(server.client(hog).put_blob, job.id, large + b"!") == 413


@pytest.mark.parametrize("is_verifier", [False, True])
def test_whoever_keeps_the_old_blobs_of_others_from_being_deleted_is_charged_for_them(
    parties: Parties, server: Server, is_verifier: bool
) -> None:
    job, roster = start_pipeline(parties, server, rounds=RoundsSection(steps=2, checkpoint_steps=5))
    verifier, (worker, neighbour, _) = parties.verifier, parties.workers
    update, unpaid = (server.client(worker).put_blob(job.id, tensor_file("codes")) for _ in range(2))
    for message in (job.update(roster[0], update), job.update(roster[0], unpaid, 6)):
        server.post(worker, message)
    old, unnamed, new = (server.put_checkpoint(verifier, job) for _ in range(3))
    for manifest, _ in (old, unnamed):
        server.post(verifier, job.round_message(job.build_record(checkpoint=manifest, cursor=2)))
    for blob in (update, old[0]):
        if is_verifier:
            server.post(verifier, job.report(roster[0], evidence=blob))
        else:
            server.post(neighbour, job.update(roster[1], server.copy_blob(neighbour, job, blob), cursor=20))
    assert get_status(server.post, neighbour, job.update(roster[1], unpaid)) == 409

    job.close_round(checkpoint=new[0], cursor=6, roster=roster)

    def get_payer(digest: str) -> str | None:
        query = select(BLOBS.c.party).filter_by(job=job.id, digest=digest)
        return next(iter(server.running.app.state.coordinator.database.engine.fetch_column(query)), None)

    hostile = verifier.account if is_verifier else neighbour.key.address
    client = server.client(verifier)
    wait_until(lambda: not client.has_blob(job.id, unnamed[0]) and get_payer(update) == hostile)
    wait_until(lambda: get_payer(unnamed[0]) is None)  # The database forgets blobs after the store has deleted them.
    assert [get_payer(blob) for blob in (update, *old)] == [hostile, hostile, hostile if is_verifier else None]
    assert get_status(lambda: server.client(neighbour).get_blob(job.id, unpaid, max_bytes=999)) == 403


@pytest.mark.parametrize("keep_history", [False, True])
def test_a_later_checkpoint_replaces_the_history_once_it_has_arrived(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch, keep_history: bool
) -> None:
    monkeypatch.setattr(retention, "count_catch_up_updates", lambda _: 0)
    passes = AsyncMock(wraps=retention._sweep_unaccepted_jobs)  # Each pass of the retention task ends with it.
    monkeypatch.setattr(retention, "_sweep_unaccepted_jobs", passes)
    job = parties.post_job(rounds=RoundsSection(steps=2, checkpoint_steps=5, keep_history=keep_history))
    verifier, worker = parties.verifier, parties.workers[0]
    lease = job.claim(worker, 0)
    client = server.client(verifier)
    data, evidence = client.put_blob(job.id, DATA), client.put_blob(job.id, tensor_file("weights.weights"))
    client.put_job_file(job.id, job.spec.to_bytes())
    old_update, new_update = (client.put_blob(job.id, tensor_file("codes", "losses.steps")) for _ in range(2))
    best, old, newest = (server.put_checkpoint(verifier, job) for _ in range(3))
    late_stage = tensor_file("weights", "first_moment", "second_moment", "step")
    late = client.put_blob(job.id, CheckpointManifest(stages=(digest_blob(late_stage),)).to_bytes())
    # A hostile worker and a hostile verifier name what they would like to have deleted.
    hostile = client.put_blob(job.id, CheckpointManifest(stages=(data, evidence, new_update, newest[1])).to_bytes())
    for cursor, blob in ((5, old_update), (6, new_update), (0, data), (0, evidence), (0, best[1])):
        server.post(worker, job.update(lease, server.copy_blob(worker, job, blob), cursor))
    for checkpoint, cursor in ((best[0], 2), (old[0], 4), (hostile, 4), (late, 6), (newest[0], 8)):
        server.post(verifier, job.round_message(job.build_record(checkpoint=checkpoint, cursor=cursor)))
    server.post(verifier, job.validation(best[0], 2))
    server.post(verifier, job.validation(old[0], 4, 3_000_000))

    def close_round(checkpoint: str, cursor: int) -> None:
        """Return when the retention task has made a whole pass after the record."""
        job.close_round(checkpoint=checkpoint, cursor=cursor, roster=[lease])
        watched = server.running.app.state.coordinator.chain
        wait_until(lambda: client.has_blob(job.id, data) and watched.peek_job(job.id).rounds == job.read().rounds)
        start = passes.call_count
        wait_until(lambda: passes.call_count >= start + 2)

    job.close_round(checkpoint=old[0], cursor=4, roster=[lease])
    close_round(late, 6)
    assert all(client.has_blob(job.id, blob) for blob in old)
    assert client.has_blob(job.id, old_update) == keep_history

    client.put_blob(job.id, late_stage)
    close_round(late, 6)
    assert [client.has_blob(job.id, blob) for blob in (old_update, *old)] == [keep_history] * 3
    kept = (data, evidence, new_update, late, digest_blob(late_stage), *best, *newest)
    assert all(client.has_blob(job.id, blob) for blob in kept)


def test_saved_checkpoints_outlive_the_history_and_a_restart(parties: Parties, server: Server) -> None:
    job = parties.post_job(save_steps=5, rounds=RoundsSection(steps=2, checkpoint_steps=2))
    verifier, lease = parties.verifier, job.claim(parties.workers[0], 0)
    client = server.client(verifier)
    client.put_job_file(job.id, job.spec.to_bytes())
    evidence = client.put_blob(job.id, b"evidence")
    checkpoints = {cursor: server.put_checkpoint(verifier, job) for cursor in (4, 6, 8, 9)}
    for cursor, blobs in checkpoints.items():
        server.post(verifier, job.round_message(job.build_record(checkpoint=blobs[0], cursor=cursor)))
        job.close_round(checkpoint=blobs[0], cursor=cursor, roster=[lease])
    wait_until(lambda: not client.has_blob(job.id, checkpoints[4][1]))

    server.running.stop()
    parties.net.advance_time(10 * DAY)
    server.running.start()

    wait_until(lambda: not client.has_blob(job.id, evidence) and not client.has_blob(job.id, checkpoints[8][1]))
    assert all(client.has_blob(job.id, blob) for blob in checkpoints[6])


def test_a_job_that_ends_without_its_last_checkpoint_keeps_the_merged_updates(parties: Parties, server: Server) -> None:
    job, verifier = parties.post_job(), parties.verifier
    client = server.client(verifier)
    update, other = client.put_blob(job.id, tensor_file("merged.codes")), client.put_blob(job.id, b"evidence")
    earlier = server.put_checkpoint(verifier, job)
    job.close_round(cursor=4, roster=[job.claim(parties.workers[0], 0)])

    server.running.stop()
    parties.net.advance_time(10 * DAY)
    server.running.start()

    wait_until(lambda: not client.has_blob(job.id, other))
    assert all(client.has_blob(job.id, blob) for blob in (update, *earlier))


def test_the_life_of_a_job_after_its_end(parties: Parties, server: Server) -> None:
    job = parties.post_job(tokenizer=TokenizerSection(digest=digest_blob(b"tokenizer"), size=9))
    verifier, worker = parties.verifier, parties.workers[0]
    lease = job.claim(worker, 0)
    client = server.client(parties.submitter)
    data, tokenizer = client.put_blob(job.id, DATA), client.put_blob(job.id, b"tokenizer")
    client.put_job_file(job.id, job.spec.to_bytes())
    update = server.client(worker).put_blob(job.id, b"update")
    server.post(worker, job.update(lease, update))
    first, best, last = (server.put_checkpoint(verifier, job) for _ in range(3))
    job.close_round(checkpoint=last[0], cursor=20, roster=[lease], last=True)
    wait_until(lambda: get_status(server.client(worker).has_blob, job.id, data) == 403)

    for checkpoint, steps, loss in ((first, 5, 300), (best, 10, 100), (last, 20, 200)):
        server.post(verifier, job.validation(checkpoint[0], steps, loss))
    report = job.report(lease, evidence=server.client(verifier).put_blob(job.id, b"evidence"))
    server.post(verifier, report)
    server.post(parties.judge, job.ruling(report.report))
    parties.submitter.chain.market.refund_job(job.id)

    def restart_after(days: int) -> None:
        server.running.stop()
        parties.net.advance_time(days * DAY)
        server.running.start()

    restart_after(0)
    client.read_feed(job.id, after=6, wait=1)  # The sweep runs in the meantime.
    intermediate = (update, report.report.evidence, *first)
    assert all(client.has_blob(job.id, blob) for blob in intermediate)

    restart_after(6)
    wait_until(lambda: not any(client.has_blob(job.id, blob) for blob in intermediate))
    assert client.has_blob(job.id, data)

    restart_after(2)
    wait_until(lambda: not client.has_blob(job.id, data))
    assert all(client.has_blob(job.id, blob) for blob in (*best, *last, tokenizer))
    assert len(client.read_feed(job.id).messages) == 6

    restart_after(23)
    wait_until(lambda: client.get_job_file(job.read()) is None)
    assert server.list_stored() == []
    assert get_status(client.put_blob, job.id, DATA) == 410
