"""``sentinel tune`` and the client on a network where nobody works. Whole runs are in tests/e2e."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from sentinel_market.client import Client
from sentinel_market.client.tiny_model import tiny_model
from sentinel_market.config import load_settings
from sentinel_market.demo.play import DATA
from sentinel_market.errors import Fatal, PeerGone
from sentinel_market.wire.http_client import CoordinatorClient, Refused
from tests.cli.test_cli import TOKEN, Cli, job_count, up

__all__ = ["up"]
pytestmark = pytest.mark.chain
TUNE = ("tune", "some/model", DATA / "train.jsonl")


@pytest.fixture(scope="module", autouse=True)
def sam(up: Cli) -> None:
    up("key", "new", "sam", "--light")
    up("faucet", "sam", "--tokens", "900")


def fail_with(monkeypatch: pytest.MonkeyPatch, name: str, error: BaseException) -> None:
    def fail(*_: object, **__: object) -> None:
        raise error

    monkeypatch.setattr(name, fail)


def test_no_money_moves_before_all_is_clear(up: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs = job_count(up)
    fail_with(monkeypatch, "huggingface_hub.snapshot_download", ConnectionError())
    assert "add --offline" in up(*TUNE, "--yes", code=2).output
    assert "nothing was paid" in up(*TUNE, "--offline", code=2).output
    tune = (*TUNE, "--offline", "--yes")
    assert "the budget is 901.00 tokens, and sam has " in up(*tune, "--budget", 901, code=2).output
    assert "exists already" in up(*tune, "--out", up.home, code=2).output
    assert "no network file" in up(*tune, code=2, env={"SENTINEL_NETWORK": "missing.json"}).output
    fail_with(
        monkeypatch, f"{CoordinatorClient.__module__}.CoordinatorClient.put", Refused(413, "too-large", "9 bytes")
    )
    assert "(9 bytes); train on less data" in up(*tune, code=2).output
    assert job_count(up) == jobs


def test_ctrl_c_leaves_the_job_and_says_how_to_come_back(
    up: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_with(monkeypatch, "sentinel_market.client.Client.follow", KeyboardInterrupt())
    # So large a budget needs higher stakes, or the contract refuses the job.
    told = up(*TUNE, "--offline", "--yes", "--budget", 800, "--out", tmp_path, code=130).output
    job_id = job_count(up)
    for command in (f"watch {job_id}", f"pull {job_id} {tmp_path}", f"cancel sam {job_id}"):
        assert f"sentinel job {command}\n" in told
    assert "no checkpoint" in up("job", "continue", job_id, code=2).output
    assert up.json("job", "cancel", "sam", job_id)["refunded"] == str(800 * TOKEN)


def test_a_client_follows_through_an_outage_until_the_job_ends(up: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Client(settings=load_settings({"SENTINEL_HOME": str(up.home)}))) as client:
        offer = client.quote(tiny_model(), DATA / "train.jsonl")
        job_id = client.tune(offer, "pw")
        assert (client.coordinator.get(offer.spec.data.digest),) == offer.files
        progress = client.follow(job_id, interval=0.1)
        first = next(one for one in progress if one.notes)
        assert (first.step, first.money_left) == (0, offer.spec.market.budget) and "Waiting" in first.notes[0]
        with monkeypatch.context() as patch:
            fail_with(patch, f"{CoordinatorClient.__module__}.CoordinatorClient.job", PeerGone("away"))
            assert next(progress).notes == ("No new figures: away",)
        up("job", "cancel", "sam", job_id)
        with pytest.raises(Fatal, match="ended after 0 of"):
            next(progress)


def test_the_same_command_does_not_pay_twice(up: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    fail_with(monkeypatch, "sentinel_market.client.Client.follow", KeyboardInterrupt())
    tune = (*TUNE, "--offline", "--yes", "--budget", 7)
    up(*tune, code=130)
    job_id = job_count(up)
    assert f"sentinel job watch {job_id}" in up(*tune, code=2).output and job_count(up) == job_id
    up("job", "cancel", "sam", job_id)
    up(*tune, code=130)
    up("job", "cancel", "sam", job_id + 1)
