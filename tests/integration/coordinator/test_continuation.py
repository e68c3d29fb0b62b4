"""The coordinator copies a job's starting checkpoint from an earlier job. Digests are public, so it checks who asks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from sentinel_market.engine.config.manifest import with_manifest
from sentinel_market.protocol.costs.storage import plan_storage
from sentinel_market.utils.blobs import digest_blob
from testbed.localnet import Party
from testbed.small_job import DATA, make_spec
from tests.integration.coordinator.support import Parties, PostedJob, Server, get_status, tensor_file

pytestmark = pytest.mark.chain
STATE_BYTES = 9 << 20
LARGE_MODEL = replace(make_spec().model, layer_trained=STATE_BYTES // 24)


class Earlier:
    """A job whose verifier has uploaded a checkpoint, for which no record has paid so far."""

    def __init__(self, parties: Parties, server: Server, state_bytes: int = 1000) -> None:
        self.parties, self.server = parties, server
        self.job = parties.post_job(model=LARGE_MODEL)
        self.lease = self.job.claim(parties.workers[0], 0)
        self.job.close_round(roster=[self.lease])
        self.blobs = with_manifest([tensor_file("weights").ljust(state_bytes)])
        self.checkpoint = digest_blob(self.blobs[-1])
        server.client(parties.submitter).put_job_file(self.job.id, self.job.spec.to_bytes())
        for blob in self.blobs:
            server.client(parties.verifiers[0]).put_blob(self.job.id, blob)

    def pay(self) -> None:
        self.job.close_round(checkpoint=self.checkpoint, cursor=1, roster=[self.lease])

    def post_next(self, submitter: Party | None = None) -> PostedJob:
        return self.parties.post_job(submitter, accept=False, start=self.checkpoint, model=LARGE_MODEL)

    def copy(self, job: PostedJob, sender: Party | None = None) -> int:
        client = self.server.client(sender or self.parties.submitter)
        return get_status(client.put_job_file, job.id, job.spec.to_bytes(), self.job.id)

    def assert_refused(self, job: PostedJob, sender: Party, status: int) -> None:
        assert self.copy(job, sender) == status
        assert not any(job.id in name for name in self.server.list_stored())
        assert self.server.client(sender).get_job_file(job.read()) is None


def test_a_copy_can_be_repeated_and_outlives_the_earlier_job(parties: Parties, server: Server) -> None:
    earlier = Earlier(parties, server, STATE_BYTES)
    earlier.pay()
    job, worker = earlier.post_next(), parties.workers[1]

    assert [earlier.copy(job), earlier.copy(job)] == [200, 200]
    server.running.app.state.coordinator.blobs.store.delete_job(earlier.job.id)

    job.accept()
    job.claim(worker, 0)
    for blob in earlier.blobs:
        assert server.client(worker).get_blob(job.id, digest_blob(blob), max_bytes=STATE_BYTES) == blob
    assert server.client(worker).get_job_file(job.read()) == job.spec


@pytest.mark.parametrize("is_copied", [True, False])
def test_the_last_merged_update_is_readable_if_it_was_copied(parties: Parties, server: Server, is_copied: bool) -> None:
    earlier, verifier = Earlier(parties, server), server.client(parties.verifiers[0])
    update = digest_blob(b"update")
    earlier.checkpoint = verifier.put_blob(earlier.job.id, with_manifest(earlier.blobs[:1], [update])[-1])
    if is_copied:
        verifier.put_blob(earlier.job.id, b"update")
    earlier.pay()
    job, worker = earlier.post_next(), parties.workers[1]
    assert earlier.copy(job) == 200
    job.accept()
    job.close_round(checkpoint=earlier.checkpoint, roster=[job.claim(worker, 0)])
    if not is_copied:  # The manifest names unpaid work of the new job.
        verifier.put_blob(job.id, b"update")

    for client in (server.client(worker), server.client(parties.submitter)):
        assert get_status(partial(client.get_blob, job.id, update, max_bytes=99)) == (200 if is_copied else 403)


def test_only_those_who_may_download_a_checkpoint_may_start_from_it(parties: Parties, server: Server) -> None:
    earlier = Earlier(parties, server)
    earlier.pay()
    former_worker = parties.workers[0]
    earlier.job.close_round(checkpoint=earlier.checkpoint, cursor=1, dropped=[earlier.lease])

    for stranger in (parties.outsider, parties.judge, former_worker):
        earlier.assert_refused(earlier.post_next(stranger), stranger, 403)
    assert earlier.copy(earlier.post_next()) == 200


def test_an_unpaid_checkpoint_is_copied_for_nobody(parties: Parties, server: Server) -> None:
    """A verifier may download it, and has even uploaded it."""
    earlier = Earlier(parties, server)
    job = earlier.post_next()
    for sender in (parties.submitter, parties.verifiers[0]):
        earlier.assert_refused(job, sender, 403)

    earlier.pay()

    assert earlier.copy(job) == 200


def test_a_manifest_of_ones_own_does_not_release_an_unpaid_state(parties: Parties, server: Server) -> None:
    earlier = Earlier(parties, server)
    forged = with_manifest(earlier.blobs[:1], updates=["0" * 64])[-1]
    earlier.checkpoint = server.client(parties.submitter).put_blob(earlier.job.id, forged)

    earlier.assert_refused(earlier.post_next(), parties.submitter, 403)


def test_a_checkpoint_that_is_not_stored_is_a_final_refusal(parties: Parties, server: Server) -> None:
    earlier = Earlier(parties, server)
    earlier.pay()
    server.running.app.state.coordinator.blobs.store.delete(earlier.job.id, digest_blob(earlier.blobs[0]))

    earlier.assert_refused(earlier.post_next(), parties.submitter, 410)


def test_a_copy_may_exceed_the_quota_of_unaccepted_jobs_once(
    parties: Parties, start_server: Callable[..., Server]
) -> None:
    server = start_server(max_unaccepted_job_bytes=STATE_BYTES // 2, max_unaccepted_account_bytes=STATE_BYTES // 2)
    earlier = Earlier(parties, server, STATE_BYTES)
    earlier.pay()
    first, second = earlier.post_next(), earlier.post_next()
    server.client(parties.submitter).put_blob(first.id, DATA)

    assert earlier.copy(first) == 200
    earlier.assert_refused(second, parties.submitter, 413)


def test_a_large_copy_does_not_block_the_uploads_of_others(
    parties: Parties, start_server: Callable[..., Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.coordinator.database.usage._SMALL_JOB_BYTES", 0)
    server = start_server(max_unaccepted_job_bytes=STATE_BYTES // 4, max_unaccepted_bytes=STATE_BYTES // 2)
    earlier = Earlier(parties, server, STATE_BYTES)
    earlier.pay()
    assert earlier.copy(earlier.post_next()) == 200

    other = parties.net.party()
    server.client(other).put_blob(parties.post_job(other, accept=False).id, DATA)


def test_a_copy_must_fit_the_storage_that_the_job_pays_for(parties: Parties, server: Server) -> None:
    earlier = Earlier(parties, server, STATE_BYTES)
    earlier.pay()
    small = parties.post_job(accept=False, start=earlier.checkpoint)
    assert plan_storage(small.spec).submitter.size < STATE_BYTES

    earlier.assert_refused(small, parties.submitter, 413)
