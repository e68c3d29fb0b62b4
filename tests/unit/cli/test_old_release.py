"""The receipts, keys, job files and networks of releases 0.28 and 0.29, which had other contracts."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.network.keys import Keystore
from sentinel_market.protocol.job import JobSpec
from sentinel_market.submitter import Client, JobHandle
from sentinel_market.submitter.posting.store import JobStore
from sentinel_market.submitter.results.receipt import read_receipt
from sentinel_market.submitter.results.verify import differences_from_receipt, verify_result
from sentinel_market.train.output.record import read_record
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import UserError
from sentinel_market.utils.settings import Settings
from tests.support.command_line import PASSWORD, CommandLine
from tests.support.stored import read_files, unpack_archive

ACCOUNT = "0x" + "11" * 20


@pytest.fixture(params=["0.28", "0.29"])
def release(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def files(release: str, tmp_path: Path) -> Path:
    """A job's result, and its job file."""
    return unpack_archive(f"release-{release}.0", tmp_path / "files")


@pytest.fixture
def home(release: str, tmp_path: Path) -> Path:
    """The home of a network's operator."""
    return unpack_archive(f"home-{release}.0", tmp_path) / "operator"


def change_receipt(result: Path, place: tuple[str | int, ...], value: Any) -> None:
    receipt = section = json.loads((result / "receipt.json").read_text())
    for key in place[:-1]:
        section = section[key]
    section[place[-1]] = value
    (result / "receipt.json").write_text(json.dumps(receipt))


@pytest.mark.slow
def test_a_receipt_is_checked_against_its_files_but_not_against_a_chain(files: Path, home: Path) -> None:
    check = CommandLine(home).json("model", "verify", files / "result")

    assert "The weights are those of record 4 of job 1, after 8 steps." in check["sentences"]
    assert check["sentences"][-1].startswith(
        "NOT CHECKED: the verdict, the pay, the audits, and that a chain has this job"
    )
    assert not CommandLine(home).json("model", "verify", files / "result", "--chain", code=6)["confirmed_by_chain"]


def test_the_check_repeats_the_warnings_of_an_early_result(files: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record = read_record(files / "result").model_copy(update={"warnings": ("A false update was merged.",)})
    monkeypatch.setattr("sentinel_market.submitter.results.verify.read_record", lambda _: record)
    assert "A false update was merged." in verify_result(files / "result", None).sentences


@pytest.mark.parametrize(
    ("place", "value", "problem"),
    [
        (("spec", "training", "learning_rate"), 0.5, "run.json has other settings than the job in receipt.json"),
        (("records", -1, "checkpoint"), "1" * 64, "run.json has another checkpoint than the last record"),
        (("records", 1, "checkpoint"), "1" * 64, "record 3 does not follow the record before it"),
        (("records", -1, "job"), "1" * 64, "record 4 does not follow the record before it"),
    ],
)
def test_a_receipt_that_does_not_fit_its_files_fails(
    files: Path, place: tuple[str | int, ...], value: Any, problem: str
) -> None:
    result = files / "result"
    assert differences_from_receipt(result, read_record(result), read_receipt(result)) == []

    change_receipt(result, place, value)

    (difference,) = differences_from_receipt(result, read_record(result), read_receipt(result))
    assert problem in difference


def test_a_receipt_must_go_on_from_its_predecessor(files: Path) -> None:
    result = files / "result"
    change_receipt(result, ("predecessors",), [json.loads((result / "receipt.json").read_text())])

    differences = differences_from_receipt(result, read_record(result), read_receipt(result))

    assert differences == ["the run does not go on from the last record of job 1"]


@pytest.mark.parametrize(
    ("place", "value"),
    [(("spec",), {"version": 34}), (("spec", "model"), 7), (("records",), []), (("domain", "chain_id"), -1)],
)
def test_a_receipt_of_another_shape_is_damaged(files: Path, place: tuple[str, ...], value: Any) -> None:
    change_receipt(files / "result", place, value)
    with pytest.raises(UserError, match="is damaged"):
        read_receipt(files / "result")


def test_a_result_continues_with_the_workers_that_its_job_allowed(files: Path) -> None:
    change_receipt(files / "result", ("allowed_workers",), [ACCOUNT])

    earlier = Client("submitter", Settings.from_home(files / "home")).read_checkpoint(files / "result")

    assert earlier.start == read_record(files / "result").end
    assert earlier.allowed_workers == (ACCOUNT,)


def test_a_job_file_is_read_for_display(files: Path) -> None:
    spec = JobSpec.from_archive((files / "job.json").read_bytes())
    assert spec.train_spec == read_record(files / "result").spec


@pytest.mark.slow
def test_the_keys_open(home: Path) -> None:
    (stored,) = json.loads(home.with_name("keys.json").read_text())
    (listed,) = CommandLine(home).json("key", "list")
    keystore = Keystore(home / "keys")

    assert listed["account"] == keystore.open_cold("member", PASSWORD).address == stored["account"]
    assert listed["hot"] == keystore.open_hot("member", PASSWORD).address == stored["hot"]


@pytest.mark.parametrize(
    "command", ["network up", "network up --detach", "network up --service", "network status", "status", "job list"]
)
def test_a_network_is_left_untouched_for_its_release(home: Path, release: str, command: str) -> None:
    before = read_files(home)

    error = CommandLine(home).json(*command.split(), code=2)["error"]

    assert f"use release {release} " in error["message"]
    assert read_files(home) == before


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
