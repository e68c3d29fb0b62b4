"""Every recorded step can be rebuilt while the coordinator deletes the history behind the uploaded checkpoints."""

from collections.abc import Sequence
from typing import Any

import pytest

from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.node.job.catch_up import BlobMissingError
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.messages import Envelope, UpdateMessage
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.submitter.posting.transfers import fetch_start
from sentinel_market.utils.blobs import digest_blob
from testbed.market import Market, make_spec
from tests.integration.programs.checks import assert_complete

pytestmark = pytest.mark.chain


def list_uploaded(market: Market, records: Sequence[RoundRecord]) -> set[int]:
    """Return the steps of the trained checkpoints whose tensors the coordinator holds."""
    uploaded = set()
    for record in (record for record in records if any(record.cursors)):
        manifest = market.client.get_blob(record.job, record.checkpoint, max_bytes=4096)
        stages = CheckpointManifest.from_bytes(manifest).stages if manifest else ()
        if stages and all(market.client.has_blob(record.job, digest) for digest in stages):
            uploaded.add(sum(record.cursors))
    return uploaded


def read_history(market: Market, job_id: str) -> JobHistory:
    history = JobHistory(market.chain, market.client, job_id)
    history.refresh()
    return history


@pytest.mark.soak
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_verifier_could_die_at_any_moment_while_the_history_is_deleted(
    market: Market, model: ModelSection, replicas: int
) -> None:
    """Before each of the verifier's uploads, the submitter rebuilds the newest record without the verifier."""
    rebuilt_steps, lost_steps = set(), set()

    def continue_job(job_id: str) -> None:
        history = read_history(market, job_id)
        try:
            start, blobs = fetch_start(history)
        except BlobMissingError:
            if market.job(job_id).newest_record == history.job.newest_record:
                lost_steps.add(history.job.recorded_steps)
            return
        if start.checkpoint and (not blobs or digest_blob(blobs[-1]) == start.checkpoint):
            rebuilt_steps.add(start.steps)

    class Mortal(CoordinatorClient):
        def put_blob(self, job_id: str, data: bytes, **options: Any) -> str:
            continue_job(job_id)
            return super().put_blob(job_id, data, **options)

        def post_message(self, job_id: str, envelope: Envelope) -> None:
            continue_job(job_id)
            super().post_message(job_id, envelope)

    party = market.verifier()
    client = Mortal(market.coordinator.url, market.chain.domain, party.key, account=party.account)
    market.start_verifier(party, client=client)
    for slot in range(replicas):
        market.start_worker(slot=slot)
    spec = make_spec(model, steps=24, replicas=replicas, rounds=RoundsSection(steps=2, checkpoint_steps=6))
    job_id = market.post(spec, party)

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert lost_steps == set()
    assert rebuilt_steps >= {sum(record.cursors) for record in records} - {0, 24}
    updates = [signed.message.blob for signed in market.messages(job_id, UpdateMessage)]
    market.wait_until(lambda: not any(market.client.has_blob(job_id, blob) for blob in updates[:6]))
    market.wait_until(lambda: len(list_uploaded(market, records)) <= 2)
