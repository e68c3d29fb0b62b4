"""A long-running program says why it does not work, and does not flood its log."""

from __future__ import annotations

import logging
from unittest.mock import Mock

import pytest

from sentinel_market.network.retry import SkippedJobs, WarningLog
from sentinel_market.utils.errors import ConfigError, JobUnavailableError

log = logging.getLogger(__name__)


def test_the_final_reason_for_skipping_a_job_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    skipped, job = SkippedJobs(log, lambda: 0.0), Mock(id="job", number=1)
    for error in (JobUnavailableError("no stake"), JobUnavailableError("no stake"), ConfigError("no trust")):
        skipped.add(job, error)
    assert caplog.messages == ["Job 1 is skipped: no stake.", "Job 1 is skipped: no trust."]


def test_a_later_outage_is_logged_again(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    warnings, clock = WarningLog(log), Mock()
    monkeypatch.setattr("sentinel_market.network.retry.time", clock)
    for seconds in (0, 1, 3600):
        clock.monotonic.return_value = seconds
        warnings.warn(OSError("no answer"))
    assert caplog.messages == ["no answer; trying again"] * 2


def test_errors_that_alternate_or_differ_only_in_their_numbers_are_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    warnings = WarningLog(log)
    for block in range(20):
        warnings.warn(RuntimeError(f"the node is at block {block}"))
        warnings.warn(RuntimeError("the coordinator does not answer"))
    assert len(caplog.messages) == 2
