"""Private rows reach a network only after the user has agreed to their readers, or has named them."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from click.testing import CliRunner

import sentinel_market
from sentinel_market.cli.main import cli
from sentinel_market.submitter import Options
from sentinel_market.submitter.job_handle import JobHandle
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import load_settings
from tests.integration.submitter import test_client
from tests.integration.submitter.test_client import FUNDS, Submitter, sentinel
from tests.integration.submitter.test_pools import forget_network, words
from tests.unit.submitter.support import chat_rows, write_rows

pytestmark = pytest.mark.chain
sam = test_client.sam
interrupted = test_client.interrupted
TUNE = ("tune", "some/model", "rows.jsonl", "--offline", "--steps", "4")


def assert_nothing_was_sent(sam: Submitter) -> None:
    chain = sam.market.chain
    assert (chain.market.job_count(), chain.pools.pool_count(), sam.wallet()) == (0, 0, FUNDS)


def test_neither_yes_nor_python_answers_who_may_read_the_data(sam: Submitter) -> None:
    Path("run.toml").write_text("allowed_workers = []")
    pool = {"crowdfund": "1d", "title": "Sums"}
    for flags in ([], ["--config", "run.toml"], ["--allow-workers", "none"], ["--crowdfund=1d", "--title=Sums"]):
        output = words(sentinel(*TUNE, *flags, "--yes", code=2))
        assert "rows.jsonl; to agree, add --allow-workers any" in output
    assert "any worker or backer" in output
    with pytest.raises(ConfigError, match="allowed_workers"):
        sentinel_market.tune(tiny_model(), chat_rows(40), network=True, budget="1")
    with pytest.raises(ConfigError, match="allowed_workers"):
        sam.client.post(sam.client.quote(tiny_model(), "rows.jsonl"), wait=False)
    with pytest.raises(ConfigError, match="allowed_workers"):
        sam.client.open_pool(sam.client.quote(tiny_model(), "rows.jsonl", Options(**pool)))
    assert_nothing_was_sent(sam)


def test_one_question_names_the_files_and_their_readers(sam: Submitter, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(JobHandle, "follow", interrupt)
    write_rows(Path("held.jsonl"), chat_rows(50)[40:])
    command = [*TUNE, "--validation", "held.jsonl"]
    assert CliRunner().invoke(cli, command, input="n\n").exit_code == 0
    assert_nothing_was_sent(sam)
    output = "".join(CliRunner().invoke(cli, command, input="y\n").output.split())
    assert f"anyworkercanread{Path('rows.jsonl').resolve()},{Path('held.jsonl').resolve()}.Start?[y/N]" in output
    assert output.count("[y/N]") == sam.market.chain.market.job_count() == 1


def test_a_config_file_names_the_readers(sam: Submitter, interrupted: Callable[..., str]) -> None:
    Path("run.toml").write_text('allowed_workers = "any"')
    interrupted(*TUNE, "--config", "run.toml", "--yes")
    assert sam.client.job(1).history().job.terms.allowed_workers == ()


def test_a_public_dataset_needs_no_readers(sam: Submitter, monkeypatch: pytest.MonkeyPatch) -> None:
    import datasets

    splits = datasets.DatasetDict(train=datasets.Dataset.from_list(chat_rows(40)))
    monkeypatch.setattr("sentinel_market.train.data.loading.sources._load_from_hub", lambda _: splits)
    monkeypatch.setattr("huggingface_hub.dataset_info", lambda *_, **__: SimpleNamespace(private=False, gated=False))
    assert sam.post(sam.client.quote(tiny_model(), "some/sums")).number == 1


def test_a_dry_run_does_not_join(sam: Submitter) -> None:
    line = forget_network(sam)
    assert "Price" in sentinel(*TUNE, "--network", line, "--dry-run")
    assert "Price" in str(sentinel_market.tune(tiny_model(), "rows.jsonl", network=line, dry_run=True))
    assert not load_settings().network_file.exists()
    assert "Price" not in sentinel(*TUNE, "--dry-run")


@pytest.mark.parametrize("is_listed", [False, True])
def test_a_continuation_inherits_its_readers_only_for_the_same_data_on_the_same_network(
    sam: Submitter, interrupted: Callable[..., str], is_listed: bool
) -> None:
    workers = (sam.worker.account,) if is_listed else ()
    sam.post(sam.quote(Options(steps=4, allowed_workers=workers)))
    write_rows(Path("other.jsonl"), chat_rows(50))
    output = words(sentinel("job", "continue", "1", "--data", "other.jsonl", "--steps", "2", "--yes", code=2))
    assert f"other.jsonl; to agree, add --allow-workers {sam.worker.account if is_listed else 'any'}" in output

    earlier = sam.client.job(1).fetch_checkpoint()
    local_run = replace(earlier, job=None, job_id="", allowed_workers=())
    other_network = replace(earlier, job=None, job_id="11" * 32)
    for origin in (local_run, other_network):
        with pytest.raises(ConfigError, match="to agree"):
            sam.post(sam.client.quote_continuation(origin))

    interrupted("job", "continue", "1", "--yes")
    assert sam.client.job(2).history().job.terms.allowed_workers == workers


def test_following_a_strangers_copy_of_a_job_uploads_nothing(sam: Submitter) -> None:
    terms = sam.post(sam.quote(Options(allowed_workers=[sam.worker.account]))).history().job.terms
    sam.market.submitter.cold_chain.market.post_job(replace(terms, allowed_workers=()), bytes(32))
    with (
        patch("sentinel_market.network.transport.client.CoordinatorClient.has_blob", return_value=False),
        patch("sentinel_market.submitter.posting.transfers.upload_files") as upload,
    ):
        with suppress(ConfigError):
            next(sam.client.job(2).follow())
        upload.assert_not_called()
        next(sam.client.job(1).follow())
        upload.assert_called_once()
