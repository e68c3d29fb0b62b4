"""The receipt and the stored job of release 0.29 get one sentence, and do not disturb newer jobs."""

import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from sentinel_market.submitter import JobHandle
from sentinel_market.submitter.posting.store import JobStore
from sentinel_market.submitter.results.receipt import read_receipt
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import UserError
from tests.support.command_line import CommandLine

ARCHIVE = Path(__file__).parents[2] / "vectors" / "release-0.29.0.zip"


@pytest.fixture
def files(tmp_path: Path) -> Path:
    shutil.unpack_archive(ARCHIVE, tmp_path / "files")
    return tmp_path / "files"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["model verify", "job continue"])
def test_an_old_receipt_is_refused(files: Path, command: str) -> None:
    home = files / "home"
    home.mkdir()
    (home / "network.json").touch()  # A local run would need no receipt.
    error = CommandLine(home).json(*command.split(), files / "result", code=2)["error"]
    assert "receipt.json is from release 0.29" in error["message"]


def test_a_receipt_of_the_previous_protocol_is_refused(tmp_path: Path) -> None:
    (tmp_path / "receipt.json").write_text('{"spec": {"version": 34}, "verifiers": [], "threshold": 1}')
    with pytest.raises(UserError, match="this release cannot check it"):
        read_receipt(tmp_path)


def test_an_old_job_is_refused_only_when_it_is_named(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = JobStore(files)
    job_file = (files / "job.json").read_bytes()
    digest = digest_blob(job_file)
    (files / digest).write_bytes(job_file)
    (files / f"fingerprint.{digest}.request").touch()
    job = Mock(terms=Mock(job_file=digest))
    monkeypatch.setattr("sentinel_market.network.chain.submitter.get_job", lambda *_: job)

    assert store.find_specs("fingerprint") == []
    with pytest.raises(UserError, match=r"release 0\.29"):
        JobHandle(Mock(store=store), 1).fetch_checkpoint()
