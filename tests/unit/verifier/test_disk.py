"""A verifier works from its disk, which may be full, and on which a kill may leave anything."""

import errno
import os
import shutil
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from sentinel_market.protocol.market import LeaseId
from sentinel_market.utils import mapped
from sentinel_market.utils.errors import DiskError
from sentinel_market.utils.files import cache_folder, disk_errors
from testbed.scripted_job import FIRST, ScriptedJob, StartJob, scale
from verifier.jobs.loop import JobVerifier

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("on_disk", "toy_model")]

CHEAT = LeaseId(1, 1)


class Killed(BaseException):
    """It stands in for SIGKILL, because no code handles it."""


class FailingDisk:
    """Counts the writes of a job's verifier, of which the one with the number `failing` raises an error."""

    def __init__(self, failing: int = -1, error: BaseException | None = None) -> None:
        self.writes = 0
        self._failing, self._error = failing, error

    def settle(self, job: ScriptedJob) -> None:
        """Run the verifier. After the error, start it again, as its table of jobs or its service manager does."""
        advance = JobVerifier.advance

        def advance_on_this_disk(loop: JobVerifier) -> bool:
            with ExitStack() as patches, disk_errors():
                for owner, name in ((mapped, "_open_unnamed_file"), (os, "fsync"), (Path, "replace")):
                    patches.enter_context(patch.object(owner, name, self._count(getattr(owner, name))))
                return advance(loop)

        with patch.object(JobVerifier, "advance", advance_on_this_disk), suppress(DiskError, Killed):
            job.settle()
            return
        job.restart_verifier()
        job.settle()

    def _count(self, write: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*args: Any) -> Any:
            self.writes += 1
            if self.writes - 1 == self._failing:
                raise self._error
            return write(*args)

        return counted


def train_with_a_cheat(start_job: StartJob, disk: FailingDisk) -> ScriptedJob:
    """Run two rounds. The second has a false update, which an audit after the record finds."""
    job = start_job(replicas=2, local_steps=2, steps=12, num_audits=100)
    for lies in ({}, {CHEAT: ("gradient", scale(0.5))}):
        job.train_round(lies=lies, settle=False)
        disk.settle(job)
    return job


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left"), Killed()], ids=["full", "killed"])
@pytest.mark.parametrize("stride", [11, pytest.param(1, marks=pytest.mark.soak)])
def test_whichever_write_fails_the_verifier_records_the_same_bits_and_blames_only_the_cheat(
    start_job: StartJob, tmp_path: Path, error: BaseException, stride: int
) -> None:
    healthy = FailingDisk()
    expected = train_with_a_cheat(start_job, healthy)
    assert healthy.writes > 30

    for failing in range(0, healthy.writes, stride):
        shutil.rmtree(tmp_path)  # All jobs of a test have the same folders.
        job = train_with_a_cheat(start_job, disk := FailingDisk(failing, error))

        assert disk.writes > failing
        assert [record.checkpoint for record in job.records][:3] == [record.checkpoint for record in expected.records][
            :3
        ]
        assert job.paid_steps(FIRST) == 4
        assert {finding.accused for finding in job.findings} == {CHEAT}, failing
        assert {ruling.outcome for ruling in job.judge_reports()} == {"upheld"}
        assert job.dropped <= {CHEAT}
        folders = job.party.directory, cache_folder()
        assert not [path for folder in folders for path in folder.rglob("*") if path.suffix in (".new", ".part")]
