"""The coordinator copies a job's starting checkpoint from an earlier job. Digests are public, so it checks who asks."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from unittest.mock import Mock, patch

import pytest

from sentinel_market.coordinator.services import retention
from sentinel_market.engine.config.manifest import with_manifest
from sentinel_market.protocol.costs.storage import plan_storage
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.successor import derive_successor
from sentinel_market.utils.blobs import digest_blob
from testbed.localnet import Party
from testbed.small_job import make_spec
from tests.integration.coordinator.support import Parties, PostedJob, Server, get_status, tensor_file, wait_until
from tests.support.open_runs import TOKENIZER, open_pool, pledge
from verifier.jobs.pools import require_proposed_run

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
            server.client(parties.verifier).put_blob(self.job.id, blob)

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


def wait_for_copies(server: Server) -> None:
    wait_until(lambda: not server.running.app.state.coordinator.database.jobs.list_pending_copies())


def test_a_copy_can_be_repeated_and_outlives_the_earlier_job(parties: Parties, server: Server) -> None:
    earlier = Earlier(parties, server, STATE_BYTES)
    earlier.pay()
    job, worker = earlier.post_next(), parties.workers[1]

    assert [earlier.copy(job), earlier.copy(job)] == [200, 200]
    job.accept()
    wait_for_copies(server)
    server.running.app.state.coordinator.blobs.store.delete_job(earlier.job.id)

    job.claim(worker, 0)
    for blob in earlier.blobs:
        assert server.client(worker).get_blob(job.id, digest_blob(blob), max_bytes=STATE_BYTES) == blob
    assert server.client(worker).get_job_file(job.read()) == job.spec


@pytest.mark.parametrize("is_copied", [True, False])
def test_the_last_merged_update_is_readable_if_it_was_copied(parties: Parties, server: Server, is_copied: bool) -> None:
    earlier, verifier = Earlier(parties, server), server.client(parties.verifier)
    update = digest_blob(b"update")
    earlier.checkpoint = verifier.put_blob(earlier.job.id, with_manifest(earlier.blobs[:1], [update])[-1])
    if is_copied:
        verifier.put_blob(earlier.job.id, b"update")
    earlier.pay()
    job, worker = earlier.post_next(), parties.workers[1]
    assert earlier.copy(job) == 200
    verifier.put_blob(earlier.job.id, b"update")  # Only what was there at the request is copied.
    job.accept()
    wait_for_copies(server)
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
    for sender in (parties.submitter, parties.verifier):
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


def test_the_verifier_reads_a_start_before_the_acceptance_and_a_rejected_job_stores_nothing(
    parties: Parties, start_server: Callable[..., Server]
) -> None:
    server = start_server(max_unaccepted_job_bytes=STATE_BYTES // 2, max_unaccepted_bytes=STATE_BYTES // 2)
    earlier, verifier = Earlier(parties, server, STATE_BYTES), server.client(parties.verifier)
    earlier.pay()
    unpaid = verifier.put_blob(earlier.job.id, b"unpaid")
    job = earlier.post_next()
    assert earlier.copy(job) == 200

    for blob in earlier.blobs:
        assert verifier.get_blob(job.id, digest_blob(blob), max_bytes=STATE_BYTES) == blob
    assert server.client(parties.submitter).get_blob(job.id, unpaid, max_bytes=99) is None
    coordinator = server.running.app.state.coordinator
    assert retention._list_kept_checkpoints(coordinator, earlier.job.read()) == {earlier.checkpoint}

    with patch.object(coordinator.blobs.store, "copy") as copy:
        parties.net.advance_time(parties.net.reader.deployment.acceptance_period)
        wait_for_copies(server)
    assert not copy.called
    assert not verifier.has_blob(job.id, earlier.checkpoint)


def test_a_successor_keeps_its_pools_storage_fee_and_backers_read_both_jobs(parties: Parties, server: Server) -> None:
    net, backer, organizer = parties.net, parties.outsider, server.client(parties.submitter)
    pools = parties.submitter.cold_chain.pools
    spec = replace(make_spec(model=LARGE_MODEL), tokenizer=TOKENIZER)
    number = open_pool(net, parties.submitter, parties.verifier, spec=spec, stake=net.reader.deployment.min_stake)
    pledge(backer, number, pools.get_pool(number).target)
    first = PostedJob(parties, pools.post_job(number), spec)
    high_fee = patch("sentinel_market.coordinator.services.jobs.storage_fee", return_value=10**30)
    with high_fee:
        assert get_status(organizer.put_job_file, first.id, spec.to_bytes()) == 402
    organizer.put_job_file(first.id, spec.to_bytes())
    first.accept()
    lease = first.claim(parties.workers[0], 0)
    first.close_round(roster=[lease])
    checkpoint, stage = server.put_checkpoint(parties.verifier, first)
    first.close_round(checkpoint=checkpoint, cursor=1, roster=[lease], last=True)

    _, steps = pools.quote_successor(number)
    successor = derive_successor(spec, spec, net.reader.market.newest_record(first.read()), steps=steps)
    terms = replace(pools.get_pool(number).terms, job_file=successor.digest(), steps=steps)
    second = PostedJob(parties, pools.post_successor(number, terms), successor)
    with high_fee:
        organizer.put_job_file(second.id, successor.to_bytes(), first.id)
    stranger = Mock(chain=parties.judge.chain, coordinator=server.client(parties.judge))
    assert require_proposed_run(stranger, pools.get_pool(number), successor) == spec
    second.accept()
    wait_for_copies(server)

    for job in (first, second):
        assert server.client(backer).get_blob(job.id, stage, max_bytes=999)
    # The successor has no step, so its start is the run's result.
    assert stage in retention._list_results(server.running.app.state.coordinator, second.read(), "0" * 64, digests=[])


def test_a_copy_is_not_refused_because_the_cache_has_missed_an_acceptance(parties: Parties, server: Server) -> None:
    earlier = Earlier(parties, server)
    earlier.pay()
    job = earlier.post_next()
    jobs = server.running.app.state.coordinator.jobs
    find_job = jobs.find_job

    async def find_stale_job(job_id: str) -> Job:
        found = await find_job(job_id)
        return replace(found, rounds=0) if job_id == earlier.job.id else found

    with patch.object(jobs, "find_job", find_stale_job):
        assert earlier.copy(job) == 200


def test_a_copy_must_fit_the_storage_that_the_job_pays_for(parties: Parties, server: Server) -> None:
    earlier = Earlier(parties, server, STATE_BYTES)
    earlier.pay()
    small = parties.post_job(accept=False, start=earlier.checkpoint)
    assert plan_storage(small.spec).submitter.size < STATE_BYTES

    earlier.assert_refused(small, parties.submitter, 413)
