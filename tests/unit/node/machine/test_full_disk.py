"""A full or broken disk pauses a worker or a verifier, and never counts against a job."""

import errno
import logging
import os
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from sentinel_market.engine.models import store
from sentinel_market.node.job.outbox import Outbox
from sentinel_market.node.job.presence import send_status
from sentinel_market.node.machine.maintenance import remove_old_files
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.process.job_process import require_working_devices
from sentinel_market.protocol.status import Awaited
from sentinel_market.protocol.waits import describe_wait
from sentinel_market.utils.errors import DiskError, ProcessFailedError, RecoverableError
from sentinel_market.utils.logs import start_logging
from testbed.in_memory import GRACE_SECONDS, JOB, MIN_HOLD_SECONDS
from testbed.scripted_job import FIRST, StartJob
from tests.unit.worker.holder import make_availability
from tests.unit.worker.support import accepted_job, verifier_status, worker_status
from tests.unit.worker.test_service import make_worker, offer, read_reason
from verifier.jobs.acceptance import Inspection
from verifier.jobs.capacity import Resources
from verifier.jobs.table import JobTable


def fail_with(number: int) -> Callable[..., None]:
    def fail(*_: object, **__: object) -> None:
        raise OSError(number, os.strerror(number), "/disk/alice/file")

    return fail


def fail_in_store(*_: object, **__: object) -> None:
    with store._write_errors():
        fail_with(errno.ENOSPC)()


FAULTS = [*map(fail_with, (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS)), fail_in_store]


@pytest.mark.parametrize("fault", FAULTS)
def test_a_verifier_waits_for_its_disk_and_then_goes_on(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, fault: Callable[..., None]
) -> None:
    job, at_once = post_job(), threading.Event()
    job.accept()
    at_once.set()
    job.chain.list_jobs = lambda **_: [JOB]
    caplog.set_level(logging.INFO)

    def try_again() -> str:
        job.clock.advance(300)
        table.advance_for(1, at_once)
        if (outcome := table._entries[JOB].outcome) is not None:
            outcome.exception()
        table.advance_for(1, at_once)
        return table._entries[JOB].status[0]

    with closing(JobTable(job.party, JobPolicy(), make_availability(job.party))) as table:
        table.refresh(1)
        monkeypatch.setattr("verifier.jobs.table.inspect_job", fault)
        assert [try_again() for _ in range(3)] == ["checking"] * 3
        assert len(caplog.records) == 1
        assert "Traceback" not in caplog.text
        monkeypatch.setattr("verifier.jobs.table.inspect_job", lambda *_: Inspection(spec=job.spec, demand=Resources()))
        assert try_again() == "accepted"


@pytest.mark.parametrize("fault", FAULTS)
def test_a_worker_keeps_its_slot_while_its_disk_fails(
    post_job: StartJob, monkeypatch: pytest.MonkeyPatch, fault: Callable[..., None]
) -> None:
    job = post_job()
    job.accept()
    participant = job.workers[job.claim()]
    job.chain.list_held_leases = lambda *_, **__: list(job.chain.get_job().holders.values())
    job.clock.advance(MIN_HOLD_SECONDS)
    monkeypatch.setattr("worker.service.JobProcess", fault)

    with pytest.raises(RecoverableError):
        make_worker(participant, private_submitters=("*",)).resume_slots()
    assert FIRST in job.chain.get_job().holders
    assert "disk" in read_reason(job, participant)


@pytest.mark.slow
def test_a_worker_that_was_dropped_while_its_disk_failed_says_so_once(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    job = start_job()
    worker = make_worker(job.workers[FIRST], private_submitters=("*",))
    monkeypatch.setattr("worker.service.JobProcess", fail_with(errno.ENOSPC))
    with pytest.raises(RecoverableError):
        worker.resume_slots()
    job.wait_for_record()

    assert not worker.resume_slots()
    assert not worker.resume_slots()
    assert caplog.text.count("this worker was dropped") == 1


def test_the_submitter_reads_the_reason_of_an_awaited_worker() -> None:
    verifier = verifier_status("working", awaited=(Awaited(worker=FIRST, seconds=40, seconds_left=100),))
    statuses = [verifier, worker_status("skipping", reason="its disk is full")]
    assert "its disk is full" in describe_wait(accepted_job([0], rounds=2), statuses, contact_seconds=60)


def test_a_worker_claims_only_with_room_for_a_round(post_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = post_job()
    participant = job.add_participant()
    worker = make_worker(participant, machine=None, private_submitters=("*",))
    worker._search.open_jobs.job_ids.return_value = [JOB]
    offer(job)
    monkeypatch.setattr(worker, "_prepare_trainer", Mock())
    monkeypatch.setattr(worker, "_hold_slot", Mock())
    with monkeypatch.context() as patch:
        patch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1000))
        assert not worker.serve_best_job()
        assert "disk" in read_reason(job, participant)
    job.clock.advance(60)
    offer(job)
    assert worker.serve_best_job()


def test_a_crash_beside_a_full_disk_is_no_reason_to_end_the_job(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job(audit="all")
    monkeypatch.setattr("verifier.jobs.loop.require_working_devices", require_working_devices)
    monkeypatch.setattr("sentinel_market.node.process.job_process._probe_devices", Mock())
    monkeypatch.setattr("tempfile.TemporaryFile", fail_with(errno.ENOSPC))
    job.verifier.stages[0].run_microbatches = Mock(side_effect=ProcessFailedError("its process has crashed"))
    with pytest.raises(RecoverableError):
        job.train()
    assert not job.chain.get_job().has_ended


@pytest.mark.usefixtures("toy_model")
def test_a_verifier_does_not_go_on_in_memory_after_a_failed_write(start_job: StartJob) -> None:
    job = start_job(audit="all")
    job.verifier.stages[0].run_microbatches = Mock(side_effect=[DiskError("it is full"), AssertionError("again")])
    with pytest.raises(DiskError):
        job.train()


def test_a_failed_write_leaves_nothing_in_the_outbox(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "replace", fail_with(errno.ENOSPC))
    with pytest.raises(OSError, match="No space"):
        Outbox(Mock(), JOB, tmp_path).add("step", blobs=[b"update"])
    assert not list(tmp_path.iterdir())


def test_a_full_log_gives_no_traceback(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(logging, "raiseExceptions", True)
    monkeypatch.setattr(logging, "root", logging.RootLogger(logging.INFO))
    start_logging()
    logging.root.handlers[0].stream = Mock(write=fail_with(errno.ENOSPC))
    logging.root.warning("lost")
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("reason", "public"),
    [
        ("No space left on device: '/disk/alice/my jobs/1.part'", "No space left on device: '<path>'"),
        ("needs 1.0 GB in /disk/alice/bases, and 0.5 GB are free", "needs 1.0 GB in <path>, and 0.5 GB are free"),
        ("~/x cannot be read (/mnt is gone)", "<path> cannot be read (<path> is gone)"),
        ("org/model at https://[::1]:8700/rpc has 3/4 of 9 TFLOP/s, or 1 / 2", None),
    ],
)
def test_published_text_names_no_local_path(post_job: StartJob, reason: str, public: str | None) -> None:
    job = post_job()
    send_status(job.party, JOB, "verifier", "refused", reason)
    assert read_reason(job, job.party) == (public or reason)


def test_the_files_of_an_ended_job_are_deleted_although_its_submitter_takes_no_refund(start_job: StartJob) -> None:
    job = start_job()
    verifier = job.party
    job.chain.list_jobs = lambda **_: [JOB]

    def has_files() -> bool:
        table.refresh(job.chain.confirmed_block())
        remove_old_files(verifier, keep=table.job_ids)
        return (verifier.directory / JOB).exists()

    with closing(JobTable(verifier, JobPolicy(), make_availability(verifier))) as table:
        job.chain.close_job(JOB)
        assert has_files()
        job.clock.advance(GRACE_SECONDS)
        assert not has_files()
