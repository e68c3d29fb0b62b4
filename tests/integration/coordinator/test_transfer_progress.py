"""Long uploads and downloads show their progress."""

from itertools import count

import pytest

from sentinel_market.network.transport import progress
from sentinel_market.submitter.posting.transfers import upload_files
from sentinel_market.utils.blobs import digest_blob
from testbed.small_job import DATA
from tests.integration.coordinator.support import Parties, Server

pytestmark = pytest.mark.chain


@pytest.mark.parametrize(("seconds_per_reading", "is_shown"), [(0, False), (10, True)], ids=["short", "long"])
def test_only_a_long_transfer_shows_its_progress(
    parties: Parties,
    server: Server,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    *,
    seconds_per_reading: int,
    is_shown: bool,
) -> None:
    times = count(step=seconds_per_reading)
    monkeypatch.setattr(progress, "monotonic", lambda: next(times))
    job, client = parties.post_job(), server.client(parties.submitter)

    upload_files(client, job.id, [DATA], job_file=job.spec.to_bytes())
    assert ("Uploading the job: 100%" in capsys.readouterr().err) == is_shown

    with progress.show_transfer(client, "Downloading", 2 * len(DATA)):
        client.get_blob(job.id, digest_blob(DATA), max_bytes=len(DATA))
    assert ("Downloading:  50%" in capsys.readouterr().err) == is_shown

    client.get_blob(job.id, digest_blob(DATA), max_bytes=len(DATA))
    assert "Downloading" not in capsys.readouterr().err


def test_a_long_series_of_blobs_gets_a_line_a_minute(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(progress, "monotonic", count(step=30).__next__)
    counter = progress.BlobCounter("Shards", 5)
    for _ in range(5):
        counter.advance()
    assert capsys.readouterr().err.splitlines() == ["Shards: 2 of 5.", "Shards: 4 of 5."]
