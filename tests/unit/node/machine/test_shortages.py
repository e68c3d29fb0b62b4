"""A worker, a verifier or a judge that lacks the memory or the disk for a job says how much, and does not start."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.estimates.memory import PROGRAM_BYTES
from sentinel_market.node.machine.memory import memory_plans
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.process import rank
from sentinel_market.protocol.costs.storage import evidence_bytes, judge_disk_bytes, worker_disk_bytes
from sentinel_market.protocol.listing import ANY_SUBMITTER
from sentinel_market.utils.errors import ConfigError, JobUnavailableError
from testbed.in_memory import JOB
from testbed.models import make_job_spec
from testbed.scripted_job import SMALL_LIE, StartJob
from tests.unit.verifier.test_judging import Bench
from tests.unit.worker.test_service import CPU, make_worker, offer, read_reason
from verifier.court.judging import Judge
from verifier.jobs.acceptance import require_room
from verifier.jobs.capacity import Resources

GB = 10**9


@pytest.mark.parametrize(
    ("free", "quota", "lacking"),
    [
        (-3 * GB, 0, "free disk, and this machine lacks 3.0 GB"),
        (0, -2 * GB, "disk, and this machine lacks 2.0 GB; raise --max-disk-gb"),
    ],
)
def test_a_worker_without_the_disk_neither_loads_nor_stakes(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch, *, free: int, quota: int, lacking: str
) -> None:
    job = post_job(replicas=2, local_steps=2)
    participant, needed = job.add_participant(), worker_disk_bytes(job.spec)
    worker = make_worker(participant, machine=None, private_submitters=("*",), max_disk_bytes=needed + quota)
    worker._search.open_jobs.job_ids.return_value = [JOB]
    offer(job)
    monkeypatch.setattr(worker, "_prepare_trainer", load := Mock())
    monkeypatch.setattr(worker, "_hold_slot", Mock())
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=needed + free))

    assert not worker.serve_best_job()
    assert lacking in read_reason(job, participant)
    assert not load.called
    assert not job.chain.get_job().holders


def test_a_cache_on_a_large_disk_does_not_excuse_a_full_directory(
    lora: ModelSection, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    spec = make_job_spec(lora, replicas=2, local_steps=2)
    monkeypatch.setattr("shutil.disk_usage", lambda folder: SimpleNamespace(free=0 if folder == tmp_path else 99 * GB))
    with pytest.raises(JobUnavailableError, match="free disk"):
        JobPolicy().require_disk(spec, worker_disk_bytes(spec), tmp_path)


@pytest.mark.parametrize("local_steps", [1, 2])
def test_a_judge_plans_the_room_that_its_download_requires(lora: ModelSection, local_steps: int) -> None:
    spec = make_job_spec(lora, replicas=2, local_steps=local_steps)
    assert judge_disk_bytes(spec) // 4 >= evidence_bytes(spec) // 2


def test_a_workers_process_does_not_start_without_the_memory(
    lora: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = make_job_spec(lora, replicas=2, local_steps=2)
    needed = min(plan.host_bytes for plan in memory_plans(spec, CPU, "worker")) - PROGRAM_BYTES
    monkeypatch.setattr("sentinel_market.estimates.placement.free_memory", lambda: needed - 5 * GB)
    with pytest.raises(JobUnavailableError, match=r"memory, and this machine lacks 5\.0 GB"):
        rank.admit_job(spec, None, "worker", 1)


def test_a_verifier_says_how_much_memory_it_lacks() -> None:
    with pytest.raises(ConfigError, match=r"48\.0 GB of memory, and this machine lacks 16\.0 GB"):
        require_room(Resources(host_bytes=48 * GB), Resources(host_bytes=32 * GB))


@pytest.mark.usefixtures("toy_model", "reports_glitches")
@pytest.mark.parametrize("resource", ["disk", "memory"])
def test_a_judge_without_the_room_downloads_no_evidence(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, resource: str
) -> None:
    def call_here(function: Any, *args: Any, **_: Any) -> Any:
        return function(*args)

    job = start_job(audit="all", replicas=2, local_steps=2)
    job.train(replica=0, lies=SMALL_LIE)
    job.train(replica=1)  # The report waits for the record that drops the cheat.
    bench = Bench(job)
    machine = CPU.model_copy(update={"host_bytes": 0, "classes": (job.spec.compute_class,)})
    bench.judge = Judge(bench.participant, JobPolicy(machine=machine, private_submitters=(ANY_SUBMITTER,)))
    monkeypatch.setattr("verifier.court.judging.run_isolated", call_here)
    monkeypatch.setattr("verifier.court.judging.pull_evidence", download := Mock())
    if resource == "disk":
        monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=0))
    bench.advance()

    assert f"{resource}, and this machine lacks" in caplog.text
    assert not download.called
