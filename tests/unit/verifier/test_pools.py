"""A verifier accepts a pool's job only if it is the proposed run."""

import threading
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.protocol.successor import derive_successor
from sentinel_market.utils.errors import ConfigError
from testbed.in_memory import JOB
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
        acceptance, "_inspect", lambda spec, *_: Inspection(spec=spec, demand=Resources(host_bytes=spec.num_merges))
    )
    first = make_first()
    second = derive_successor(first, first, None, steps=8)

    inspection = acceptance.inspect_job(Mock(), Mock(is_accepted=False, submitter=""), second, JobPolicy(), first)

    assert (inspection.spec, inspection.demand.host_bytes) == (second, first.num_merges)


@pytest.mark.parametrize("is_proposed_run", [True, False])
def test_only_the_proposed_run_is_accepted(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch, is_proposed_run: bool
) -> None:
    job, at_once = post_job(), threading.Event()
    at_once.set()
    first = job.spec if is_proposed_run else replace(job.spec, name="other")
    pool = Mock(terms=make_terms(first), accepted_jobs=[])
    job.chain.pools = Mock(find_pool=lambda _: pool, read_proposal=lambda _: (first, None))
    monkeypatch.setattr("verifier.jobs.table.inspect_job", lambda *_: Inspection(spec=job.spec, demand=Resources()))

    with closing(JobTable(job.party, JobPolicy(), make_availability(job.party))) as table:
        table.refresh(1)
        entry = table._entries[JOB]
        for _ in range(4):
            table.advance_for(1, at_once)
            if entry.outcome is not None:
                entry.outcome.exception()

        assert entry.status[0] == ("accepted" if is_proposed_run else "refused")
    assert job.snapshot.job.is_accepted == is_proposed_run
