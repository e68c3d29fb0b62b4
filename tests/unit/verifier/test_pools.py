"""A verifier accepts a pool's job only if it is the proposed run, and starts from weights that are not cheap."""

from __future__ import annotations

import threading
from contextlib import closing, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from lab.attacks.weights import CHEAP_WEIGHTS, make_cheap
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.manifest import with_manifest
from sentinel_market.engine.config.spec import ModelSection, StartSection
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.node.policy import JobPolicy
from sentinel_market.protocol.successor import derive_successor
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError
from testbed.corpus import small_llama
from testbed.in_memory import JOB
from testbed.models import chats, make_job_spec, with_corpus
from testbed.scripted_job import StartJob
from testbed.small_job import make_terms
from tests.unit.protocol.test_successor import make_first, make_record
from tests.unit.worker.holder import make_availability
from verifier.jobs import acceptance, pools
from verifier.jobs.acceptance import Inspection
from verifier.jobs.capacity import Resources
from verifier.jobs.table import JobTable


def test_a_new_verifier_finds_a_start_in_any_job_of_the_pool_and_nowhere_else() -> None:
    first = make_first()
    early, late = make_record(10, 10), make_record(5, 5, checkpoint="b" * 64)
    second = derive_successor(first, first, early, steps=900, learning_rate=0.001)
    jobs = [Mock(terms=make_terms(first), records=[early]), Mock(terms=make_terms(second), records=[late])]
    pool = Mock(terms=jobs[0].terms, accepted_jobs=jobs)
    verifier = Mock()
    verifier.chain.pools.read_proposal.return_value = first, None
    verifier.chain.market.iter_records = lambda job: job.records
    verifier.coordinator.get_job_file.return_value = second

    for earlier, record in [(first, None), (first, early), (second, None), (second, late)]:
        assert pools.require_proposed_run(verifier, pool, derive_successor(first, earlier, record, steps=800)) == first

    verifier.coordinator.get_job_file.return_value = None
    for earlier, record in [(second, late), (first, replace(early, checkpoint="c" * 64))]:
        with pytest.raises(ConfigError, match="no record"):
            pools.require_proposed_run(verifier, pool, derive_successor(first, earlier, record, steps=800))


def test_a_successor_is_inspected_and_priced_as_the_proposed_job(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ChildProcess", "_download_inputs", "_find_model_marker", "rank"):
        monkeypatch.setattr(acceptance, name, Mock())
    monkeypatch.setattr(acceptance, "call_all", lambda _, function, *arguments, **__: [function(*arguments)])
    monkeypatch.setattr(
        acceptance, "_inspect", lambda spec, *_: Inspection(spec=spec, demand=Resources(), paid_seconds=spec.num_merges)
    )
    first = make_first()
    second = derive_successor(first, first, None, steps=8)

    inspection = acceptance.inspect_job(Mock(), Mock(is_accepted=False, submitter=""), second, JobPolicy(), first)

    assert (inspection.spec, inspection.paid_seconds) == (second, first.num_merges)


@pytest.mark.parametrize("kind", [None, *CHEAP_WEIGHTS])
def test_a_start_with_dead_or_equal_neurons_is_refused(monkeypatch: pytest.MonkeyPatch, kind: str | None) -> None:
    model = StageModel(small_llama(dim=32, num_layers=1, num_heads=4, num_kv_heads=4, ffn_dim=64, seq_len=16))
    monkeypatch.setattr(pools, "JobProcess", lambda *_, **__: nullcontext(SimpleNamespace(stages=[model])))
    state = Checkpoint.initial(model, 0)
    if kind:
        state = replace(state, weights=make_cheap(model, state.weights, kind))
    blobs = [chats().to_bytes(), *with_manifest([b"".join(state.to_parts())])]
    by_digest = {digest_blob(blob): blob for blob in blobs}
    spec = with_corpus(make_job_spec(model.section), chats())
    spec = replace(spec, start=StartSection(checkpoint=digest_blob(blobs[-1])))
    verifier = Mock()
    verifier.coordinator.get_blob = lambda _job, digest, **_: by_digest[digest]

    with pytest.raises(ConfigError, match="of the 288 rows") if kind else nullcontext():
        pools.check_start(Mock(submitter=""), spec, JobPolicy(), verifier)


def test_new_and_trained_adapters_pass_and_dead_ones_do_not(lora: ModelSection) -> None:
    model = StageModel(lora)
    spec = make_job_spec(model.section)

    for weights in (model.initial_weights(0), 0.1 * torch.randn(model.size)):
        pools.require_distinct_rows(spec, [model], [weights], chats().train)
    with pytest.raises(ConfigError, match="only 0 of"):
        pools.require_distinct_rows(spec, [model], [torch.zeros(model.size)], chats().train)


@pytest.mark.soak
def test_a_verifier_with_two_devices_checks_an_adapter(lora: ModelSection) -> None:
    verifier = Mock(devices=Devices(name="cpu", count=2), stopping=threading.Event())
    verifier.coordinator.get_blob.return_value = chats().to_bytes()
    policy = Mock(for_models=lambda _: None)

    pools.check_start(Mock(), with_corpus(make_job_spec(lora), chats()), policy, verifier)


@pytest.mark.parametrize(
    ("fault", "status"), [(None, "accepted"), ("recipe", "refused"), ("start", "refused"), ("memory", "checking")]
)
def test_no_vote_comes_before_both_checks_have_passed(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch, fault: str | None, status: str
) -> None:
    job, at_once, vote = post_job(), threading.Event(), Mock()
    at_once.set()
    first = replace(job.spec, name="other") if fault == "recipe" else job.spec
    pool = Mock(terms=make_terms(first), accepted_jobs=[])
    job.chain.pools = Mock(find_pool=lambda _: pool, read_proposal=lambda _: (first, None))
    inspection = Inspection(spec=job.spec, demand=Resources(host_bytes=1, time_share=0.5))
    monkeypatch.setattr("verifier.jobs.table.inspect_job", lambda *_: inspection)
    monkeypatch.setattr("verifier.jobs.table.check_start", Mock(side_effect=ConfigError if fault == "start" else None))
    monkeypatch.setattr("verifier.jobs.table._vote", vote)

    with closing(JobTable(job.parties[0], JobPolicy(), make_availability(job.parties[0]))) as table:
        other_job = table._capacity if fault == "memory" else Resources(time_share=1.0)
        monkeypatch.setattr(table, "_list_running", lambda: [other_job])
        table.refresh(1)
        entry = table._entries[JOB]
        for _ in range(4):
            table.advance_for(1, at_once)
            if entry.outcome is not None:
                entry.outcome.exception()

        assert (entry.status[0], vote.called) == (status, fault is None)
