"""Checkpoints are uploaded only when they are needed, and every recorded step can be rebuilt all the same."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Sequence
from typing import Any

import pytest

from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.node.catch_up import BlobMissingError
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.messages import Envelope, HeldOutLossMessage, UpdateMessage
from sentinel_market.submitter.history import JobHistory
from sentinel_market.submitter.pull import download_checkpoint
from sentinel_market.submitter.transfers import fetch_start
from sentinel_market.train.config.manifest import CheckpointManifest
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.engine.step import Metrics
from sentinel_market.utils.blobs import digest_blob
from tests.integration.programs.checks import assert_complete, dropped_accounts
from tests.integration.programs.misbehavior import hanging_trainer, lying_trainer, run_with_faulty_worker
from tests.support.market import Market, make_spec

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


def delete_blob(market: Market, job_id: str, digest: str) -> None:
    market.coordinator.app.state.coordinator.blobs.store.delete(job_id, digest)


@pytest.mark.parametrize("stages", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_a_replacement_catches_up_from_updates(market: Market, model: ModelSection, stages: int) -> None:
    spec = make_spec(model, stages=stages, audit="all", eval_steps=100)
    cheat = lying_trainer("gradient", lambda gradient: -gradient, steps=range(4, 10))

    _, records = run_with_faulty_worker(market, spec, trainer=cheat)

    assert list_uploaded(market, records) == {10}
    number = next(number for number, record in enumerate(records, 1) if record.dropped)
    *_, manifest = download_checkpoint(read_history(market, records[0].job), number)
    assert (records[number - 1].cursors, records[number - 1].checkpoint) == ((4,), digest_blob(manifest))


def test_a_rebuild_switches_to_a_checkpoint_that_replaces_its_updates(
    market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    verifier = market.start_verifier()
    market.start_worker()
    job_id = market.post(make_spec(model, steps=2, eval_steps=100), [verifier.party])
    number = len(market.wait_for_end(job_id))
    history = read_history(market, job_id)
    blobs = list(download_checkpoint(history, number))
    updates = {signed.message.blob for signed in market.messages(job_id, UpdateMessage)}
    delete_blob(market, job_id, digest_blob(blobs[0]))
    get_blob = market.client.get_blob

    def prune_before_the_first_update(job_id: str, digest: str, **options: Any) -> bytes | None:
        if digest in updates:
            market.client.put_blob(job_id, blobs[0])
            delete_blob(market, job_id, digest)
        return get_blob(job_id, digest, **options)

    monkeypatch.setattr(market.client, "get_blob", prune_before_the_first_update)
    assert list(download_checkpoint(history, number)) == blobs
    assert not all(market.client.has_blob(job_id, digest) for digest in updates)


@pytest.mark.soak
@pytest.mark.parametrize("loss", ["the disk", "one update"])
def test_a_replacement_gets_the_verifiers_checkpoint_after_a_loss(
    market: Market, model: ModelSection, loss: str
) -> None:
    wake = threading.Event()

    class Cheat(hanging_trainer(6, wake), lying_trainer("gradient", lambda x: -x, steps=range(6, 10))):  # type: ignore[misc]
        """It waits after six steps, and then lies."""

    rounds = RoundsSection(steps=2, step_seconds=1, timeout_seconds=1)
    spec = make_spec(model, audit="all", eval_steps=100, rounds=rounds)
    job_id = market.post(spec, [market.start_verifier().party])
    cheat = market.start_worker(trainer=Cheat).party
    market.wait_for_steps(job_id, 6)
    assert list_uploaded(market, market.records(job_id)) == set()
    if loss == "the disk":
        market.coordinator.lose_storage()
    else:
        delete_blob(market, job_id, market.messages(job_id, UpdateMessage)[1].message.blob)
    wake.set()
    market.start_worker()

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert (list_uploaded(market, records), dropped_accounts(market, records)) == ({6, 10}, {cheat.account})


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
        if blobs and digest_blob(blobs[-1]) == start.checkpoint:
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
    job_id = market.post(spec, [party])

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert lost_steps == set()
    assert rebuilt_steps >= {sum(record.cursors) for record in records} - {0, 24}
    updates = [signed.message.blob for signed in market.messages(job_id, UpdateMessage)]
    market.wait_until(lambda: not any(market.client.has_blob(job_id, blob) for blob in updates[:12]))
    market.wait_until(lambda: len(list_uploaded(market, records)) <= 2)


@pytest.mark.soak
def test_a_verifier_that_has_lost_its_disk_catches_up(market: Market, model: ModelSection) -> None:
    wake = threading.Event()
    verifier = market.start_verifier()
    market.start_worker(trainer=hanging_trainer(6, wake))
    spec = make_spec(model, rounds=RoundsSection(steps=2, checkpoint_steps=4))
    job_id = market.post(spec, [verifier.party])
    market.wait_for_steps(job_id, 6)
    verifier.stop()
    shutil.rmtree(verifier.participant.directory / job_id)
    assert 6 not in list_uploaded(market, market.records(job_id))

    market.start_verifier(verifier.party)
    wake.set()

    assert_complete(market, spec, market.wait_for_end(job_id))


@pytest.mark.soak
def test_the_best_checkpoint_is_uploaded_before_the_last_loss(
    market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    losses = iter([5.0, 4.0, 1.0])

    def evaluate(*_: Any, **__: Any) -> Metrics:
        return Metrics(loss=next(losses, 2.0), accuracy=None)

    monkeypatch.setattr("verifier.evaluation.evaluate", evaluate)
    market.start_worker()
    job_id = market.post(make_spec(model, steps=12, eval_steps=2), [market.start_verifier().party])

    market.wait_until(lambda: any(loss.message.steps == 12 for loss in market.messages(job_id, HeldOutLossMessage)))

    best = min(read_history(market, job_id).held_out, key=lambda point: point.loss)
    assert list_uploaded(market, market.records(job_id)) == {best.steps, 12}
    assert best.steps < 12


@pytest.mark.soak
def test_a_job_without_workers_gets_its_newest_checkpoint(quick_market: Market, model: ModelSection) -> None:
    """The verifier then unloads the job, and can sign its last record without a further upload."""
    market = quick_market
    market.start_worker(trainer=lying_trainer("gradient", lambda gradient: -gradient, steps=range(4, 10)))
    job_id = market.post(make_spec(model, audit="all"), [market.start_verifier().party])

    market.wait_until(lambda: list_uploaded(market, market.records(job_id)) == {4})
