"""The client and its commands on a real chain and coordinator where nobody works. Whole runs are in tests/e2e."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from sentinel_market.chain.keys.keystore import Keystore
from sentinel_market.cli.main import cli
from sentinel_market.client import Client, Options, Quote
from sentinel_market.client.quoting.quote import EarlierJob
from sentinel_market.client.quoting.request import LOCAL_RULES, NetworkRules
from sentinel_market.client.tiny_model import tiny_model
from sentinel_market.config.job import StartSection
from sentinel_market.config.settings import load_settings
from sentinel_market.protocol.messages import digest_blob
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError, FatalError
from tests.support.coordinator import RunningCoordinator
from tests.support.localnet import UNIT, LocalNet, TestNetwork
from tests.unit.client.support import chat_rows, write_rows

pytestmark = pytest.mark.chain
FUNDS = 5 * UNIT


@dataclass(frozen=True)
class Submitter:
    network: TestNetwork
    coordinator: RunningCoordinator
    client: Client

    def quote(self, options: Options | None = None) -> Quote:
        return self.client.quote(tiny_model(), "rows.jsonl", options)

    def wallet(self) -> int:
        return self.network.reader.token.balance_of(self.client.identity.account)


@pytest.fixture
def sam(localnet: LocalNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Submitter]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("SENTINEL_PASSWORD", "secret")
    write_rows(Path("rows.jsonl"), chat_rows(40))
    settings, network = load_settings(), localnet.deploy()
    account = Keystore(settings.keys_dir).create("sam", "secret", light=True).account
    network.chain.fund(network.network, gas=[account], amounts={account: FUNDS})
    with RunningCoordinator(network.network, tmp_path / "coordinator") as coordinator, Client() as client:
        replace(network.network, coordinator=coordinator.url).save(settings.network_file)
        yield Submitter(network, coordinator, client)


def sentinel(*arguments: str, code: int = 0) -> str:
    result = CliRunner().invoke(cli, arguments)
    assert result.exit_code == code, result.output
    return result.output


def test_the_chain_takes_the_quoted_budget_and_returns_it_at_the_deadline(sam: Submitter) -> None:
    assert NetworkRules.from_deployment(sam.network.reader.deployment, local=True) == LOCAL_RULES
    others = ["0x" + "f" * 40, "0x" + "0" * 39 + "1"]
    quote = sam.quote(Options(verifiers=[*others, "self"], highest_price="0.0123456789", stages=2, deadline_hours=0.02))
    number = sam.client.tune(quote)
    assert sam.wallet() == FUNDS - quote.budget
    progress = sam.client.follow(number, interval=0.1)
    assert next(progress).notes == ("Waiting for a worker in each stage.",)
    assert sam.client.history(number).job.terms.verifiers[1] == sam.client.identity.account
    sam.network.advance_time(100)
    with pytest.raises(FatalError, match="ended after 0 of"):
        list(progress)
    assert sam.wallet() == FUNDS


def test_a_failed_upload_is_finished_by_the_next_try(sam: Submitter, monkeypatch: pytest.MonkeyPatch) -> None:
    quote = sam.quote(Options(steps=100, highest_price="0.04"))
    sam.coordinator.stop()
    with monkeypatch.context() as patch, pytest.raises(CoordinatorUnavailableError, match="Run the same command again"):
        patch.setattr("sentinel_market.client.transfers._UPLOAD_ATTEMPTS", 1)
        sam.client.tune(quote)
    sam.coordinator.start()
    sam.client.require_startable(quote)
    assert sam.client.tune(quote) == 1
    assert sam.client.coordinator.get_job_file(sam.client.history(1).job) == quote.spec
    with pytest.raises(ConfigError, match="paid for the same training already"):
        sam.client.tune(quote)
    assert sam.wallet() == FUNDS - quote.budget < quote.budget


def test_a_follower_leaves_the_upload_of_a_continuation_to_the_next_try(
    sam: Submitter, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, checkpoint = sam.quote(Options(steps=100)), b"a checkpoint"
    start = StartSection(checkpoint=digest_blob(checkpoint), steps=2, sequences=6)
    earlier = EarlierJob(spec=first.spec, source=first.source, data=first.data, start=start, blobs=(checkpoint,))
    quote = sam.client.quote_continuation(earlier)
    sam.coordinator.stop()
    with monkeypatch.context() as patch, pytest.raises(CoordinatorUnavailableError):
        patch.setattr("sentinel_market.client.transfers._UPLOAD_ATTEMPTS", 1)
        sam.client.tune(quote)
    sam.coordinator.start()

    with Client() as follower:
        assert "`sentinel job continue` command again" in next(follower.follow(1)).notes[0]
    assert sam.client.tune(quote) == 1
    assert sam.client.coordinator.has_blob(sam.client.history(1).job.id, start.checkpoint)


def test_a_job_whose_data_is_refused_is_closed_and_refunded(sam: Submitter) -> None:
    sam.coordinator.stop()
    sam.coordinator.settings = replace(sam.coordinator.settings, max_blob_bytes=1000)
    sam.coordinator.start()
    with pytest.raises(ConfigError, match="Job 1 is closed and refunded"):
        sam.client.tune(sam.quote())
    assert sam.wallet() == FUNDS


def test_a_follower_uploads_what_the_coordinator_has_lost(sam: Submitter) -> None:
    quote = sam.quote()
    number = sam.client.tune(quote)
    sam.coordinator.stop()
    with Client() as follower:
        progress = follower.follow(number, interval=0.1)
        assert next(progress).notes[0].startswith("No new figures")
        sam.coordinator.lose_storage()
        sam.coordinator.start()
        next(now for now in progress if now.notes == ("Waiting for a worker.",))
        job_id = follower.history(number).job.id
        assert follower.coordinator.get_blob(job_id, quote.spec.data.digest, max_bytes=10**6) == quote.data


def test_the_commands_for_a_job_that_nobody_takes(sam: Submitter, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    tune = ("tune", "some/model", "rows.jsonl", "--offline", "--yes", "--out", "model")
    assert "run `sentinel network faucet sam`" in sentinel(*tune, "--steps", "100000", code=2)
    assert "no jobs yet" in sentinel("job", "list")
    with monkeypatch.context() as patch:
        patch.setattr(Client, "follow", interrupt)
        output = sentinel(*tune, code=130)
    for command in ("watch 1", "pull 1 model", "close 1"):
        assert f"sentinel job {command} --key sam\n" in output
    repeated = sentinel(*(word for word in tune if word != "--yes"), code=2)
    assert "sentinel job watch 1" in repeated and "Start?" not in repeated
    assert "Waiting for a worker." in sentinel("job", "watch", "1", "--once")
    assert "has no checkpoint" in sentinel("job", "continue", "1", code=2)
    assert "no checkpoint yet" in sentinel("job", "pull", "1", "model", code=2)
    assert "there is no job 2" in sentinel("job", "show", "2", code=2)
    assert "1, waiting" in sentinel("job", "show", "1")
    checks = json.loads(CliRunner().invoke(cli, ["doctor", "--job", "1", "--json"]).stdout)["checks"]
    assert [check["fix"] for check in checks if check["name"] == "compute class"] == [""]
    assert "has returned" in sentinel("job", "close", "1")
    assert [job["state"] for job in json.loads(sentinel("job", "list", "--json"))] == ["ended"]
    assert sam.wallet() == FUNDS
    assert sam.client.tune(sam.quote()) == 2
    Keystore(load_settings().keys_dir).create("eve", "secret", light=True)
    assert "only the parties" in sentinel("job", "watch", "2", "--key", "eve", code=2)
    assert "only its submitter" in sentinel("job", "close", "2", "--key", "eve", code=2)


def test_list_show_and_close_do_not_import_torch(sam: Submitter) -> None:
    sam.client.tune(sam.quote())
    sam.client.close()
    program = """
import contextlib, sys
from sentinel_market.cli.main import cli
for arguments in (["list"], ["show", "1"], ["close", "1"]):
    with contextlib.suppress(SystemExit):
        cli.main(["job", *arguments])
print("torch" in sys.modules)
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=120)
    assert "1, waiting" in output and "has returned" in output
    assert output.endswith("False\n")
