"""A long-running program says why it does not work, and does not flood its log."""

import logging
from unittest.mock import Mock

import pytest

from sentinel_market.network.retry import SkippedJobs, WarningLog, retry_outages
from sentinel_market.utils.errors import (
    ChainUnavailableError,
    ConfigError,
    JobLossError,
    JobUnavailableError,
    ProcessFailedError,
)
from sentinel_market.utils.text import format_duration

log = logging.getLogger(__name__)


def test_the_reason_and_the_time_for_which_a_job_is_skipped_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    skipped, job = SkippedJobs(log, lambda: 0.0), Mock(id="job", number=1)
    for error in (JobUnavailableError("no memory"), ConfigError("no trust")):
        skipped.add(job, error)
    assert caplog.messages == [
        f"Job 1 is skipped for {format_duration(60)}: no memory.",
        "Job 1 is skipped until a restart: no trust.",
    ]


def test_each_kind_of_passing_error_has_its_own_growing_pause() -> None:
    now = Mock(return_value=0)
    skipped, job = SkippedJobs(log, now), Mock(id="job", number=1)

    def count_skipped_minutes(error: Exception) -> int:
        skipped.add(job, error)
        start = now.return_value
        while skipped.contains("job") and now.return_value < start + 86_400:
            now.return_value += 60
        return (now.return_value - start) // 60

    assert [count_skipped_minutes(JobUnavailableError()) for _ in range(6)] == [1, 2, 4, 8, 16, 16]
    assert [count_skipped_minutes(ProcessFailedError()) for _ in range(2)] == [5, 10]
    assert [count_skipped_minutes(JobLossError()) for _ in range(2)] == [60, 120]
    assert count_skipped_minutes(ConfigError()) == 24 * 60


def test_a_later_outage_is_logged_again(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    warnings, clock = WarningLog(log), Mock()
    monkeypatch.setattr("sentinel_market.network.retry.monotonic", clock)
    for seconds in (0, 1, 3600):
        clock.return_value = seconds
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


def test_a_first_contact_outlasts_one_long_attempt_but_not_many(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(return_value=0)
    monkeypatch.setattr("sentinel_market.network.retry.monotonic", clock)
    monkeypatch.setattr("sentinel_market.network.retry.sleep", Mock())

    def join(failure_seconds: list[int]) -> str:
        if failure_seconds:
            clock.return_value += failure_seconds.pop(0)
            raise ChainUnavailableError("no answer")
        return "joined"

    one_long, all_long = [1, 600, 1], [600] * 10
    assert retry_outages(lambda: join(one_long)) == "joined"
    with pytest.raises(ChainUnavailableError):
        retry_outages(lambda: join(all_long))
