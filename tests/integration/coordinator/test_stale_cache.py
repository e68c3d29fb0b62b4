"""No final refusal rests on a cached read of the chain."""

from collections.abc import Callable

import pytest

from sentinel_market.coordinator.services import chain_cache
from sentinel_market.network.transport.client import RequestRefusedError
from sentinel_market.protocol.costs.storage import plan_storage
from sentinel_market.protocol.relay import TensorKey
from sentinel_market.protocol.settlement import Outcome
from sentinel_market.utils.errors import CoordinatorUnavailableError
from testbed.jobs_on_chain import settle
from tests.integration.coordinator.support import Parties, Pipelines, Server, get_status

pytestmark = pytest.mark.chain
DAY = 86_400


@pytest.fixture(autouse=True)
def _never_expire_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a job stay cached until somebody asks for a fresh read."""
    get_job = chain_cache.ChainCache.get_job

    async def get_stale_job(cache: chain_cache.ChainCache, job_id: str, max_age: float | None = None) -> object:
        cached = None if max_age == chain_cache.FRESH else cache.peek_job(job_id)
        return cached or await get_job(cache, job_id, max_age)

    monkeypatch.setattr(chain_cache.ChainCache, "get_job", get_stale_job)


def assert_succeeds_when_repeated(request: Callable[[], object]) -> None:
    with pytest.raises(CoordinatorUnavailableError, match="send this again") as failure:
        request()
    assert not isinstance(failure.value, RequestRefusedError)
    request()


def test_an_upload_is_not_held_to_the_quota_from_before_the_acceptance(
    parties: Parties, start_server: Callable[..., Server]
) -> None:
    client = start_server(max_unaccepted_job_bytes=100_000).client(parties.submitter)
    job = parties.post_job(accept=False)
    client.put_job_file(job.id, job.spec.to_bytes())
    assert get_status(client.put_blob, job.id, bytes(200_000)) == 413

    job.accept()

    assert_succeeds_when_repeated(lambda: client.put_blob(job.id, bytes(200_000)))


def test_the_verifiers_quota_grows_with_a_takeover_that_the_cache_has_missed(parties: Parties, server: Server) -> None:
    job, worker, client = parties.post_job(), parties.workers[0], server.client(parties.verifier)
    job.leave(worker, job.claim(worker, 0))
    client.put_job_file(job.id, job.spec.to_bytes())
    client.put_blob(job.id, bytes(plan_storage(job.spec).verifier.size))

    job.leave(worker, job.claim(worker, 0))

    assert_succeeds_when_repeated(lambda: client.put_blob(job.id, b"a manifest"))


def test_the_relay_takes_a_run_whose_record_the_cache_has_missed(parties: Parties, server: Server) -> None:
    pipelines = Pipelines(parties, server)
    for _ in range(2):
        pipelines.clients[0].put_tensor(pipelines.job.id, TensorKey(pipelines.run, 0, 0, "forward", 0), b"tensor")
        pipelines.close_round()


def test_a_job_is_not_gone_if_a_decision_on_its_pay_has_just_extended_its_retention(
    parties: Parties, server: Server
) -> None:
    job, worker, client = parties.post_job(replicas=2), parties.workers[0], server.client(parties.submitter)
    job.close_round(cursor=1, roster=[job.claim(worker, 0)], last=True)
    settle(job.id, parties.verifier, worker.account, Outcome.FAILED)
    parties.net.advance_time(31 * DAY)
    assert get_status(client.get_statuses, job.id) == 410

    parties.net.owner.cold_chain.market.resolve_pay(job.id, worker.account, frozen=True, release=True)

    assert get_status(client.get_statuses, job.id) == 200
