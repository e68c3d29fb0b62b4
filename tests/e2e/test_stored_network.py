"""The networks that earlier releases have stored, with the homes of their members."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from sentinel_market.submitter.results.receipt import read_receipt
from sentinel_market.train.output.record import read_record
from sentinel_market.utils.amounts import show_amount
from testbed.localnet import UNIT
from tests.e2e.test_shared_network import wait_until
from tests.support.command_line import PASSWORD, BackgroundCommand, CommandLine
from tests.support.shared_network import SharedNetwork, assert_no_verifier_has_crashed
from tests.support.stored import list_archives, soak_later_releases, unpack_archive

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

DAY = 24 * 3600
# The test chain takes its time from this process, and the coordinator deletes a result after 30 days of that time.
AT_TIME = """
import runpy, time
offset, read_clock = {time} - time.time(), time.time
time.time = lambda: read_clock() + offset
runpy.run_module("sentinel_market", run_name="__main__")
"""


@contextmanager
def run_stored_network(folder: Path, chain_time: int) -> Iterator[SharedNetwork]:
    """Start the network on a free port, because its own may be taken."""
    shared = SharedNetwork(folder, ())
    shared.program = ("-c", AT_TIME.format(time=chain_time))
    shared.variables = {"SENTINEL_PASSWORD": PASSWORD}
    try:
        shared.start()
        yield shared
    finally:
        shared.stop()


@contextmanager
def run_worker(folder: Path, line: str, submitter: str) -> Iterator[None]:
    arguments = ["join", line, "--private-for", submitter]
    worker = BackgroundCommand(
        folder / "worker.log", arguments, SENTINEL_HOME=str(folder / "worker"), SENTINEL_PASSWORD=PASSWORD
    )
    try:
        worker.wait_for("Waiting for a job as")
        assert "[y/N]" not in worker.log.read_text(), "its owner has agreed already"
        yield
    finally:
        worker.terminate()
        worker.wait(120)


def assert_same_job(shown: dict[str, Any], stored: dict[str, Any]) -> None:
    for name in ("id", "terms", "state", "books", "verdict", "newest_record", "compute_class"):
        assert shown[name] == stored[name], name


@pytest.mark.parametrize("archive", soak_later_releases(list_archives("network")))
def test_a_stored_network_has_all_that_it_had_and_finishes_new_jobs(
    archive: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(unpack_archive(archive, tmp_path))
    facts = json.loads(Path("facts.json").read_text())
    # A user's model and data are where the home remembers them.
    for source in Path("submitter/jobs").glob("*.source.json"):
        source.write_text(source.read_text().replace("/runs", str(tmp_path)))
    worker, submitter, backer = (CommandLine(tmp_path / name) for name in ("worker", "submitter", "backer"))

    with run_stored_network(tmp_path, facts["time"] + 5 * DAY) as shared:
        line = shared.join_line
        assert line.partition("#")[2] == facts["join_line"].partition("#")[2]
        assert_page_is_whole(shared.url, facts["worker"][0])

        for member, number, name in ((submitter, 1, "job"), (backer, 2, "pool")):
            member("job", "pull", number, f"{name}-again", "--network", line)
            assert Path(f"{name}-again/model.safetensors").read_bytes() == Path(name, "model.safetensors").read_bytes()
            member("model", "verify", name, "--chain")
            member("model", "verify", f"{name}-again", "--chain")
        for number, stored in enumerate(facts["jobs"], start=1):
            assert_same_job(submitter.json("job", "show", number), stored)
        (pool,) = backer.json("job", "list", "--pools")
        assert pool["state"] == "ended"
        backer("job", "refund", 1)

        (before,) = json.loads(worker("status", "--json", SENTINEL_COORDINATOR=shared.url).stdout)
        assert int(before["stake"]) > 0
        for name in ("account", "registered_hot_key", "stake", "wallet", "balance"):
            assert before[name] == facts["worker"][0][name]

        with run_worker(tmp_path, line, facts["jobs"][0]["submitter"]):
            submitter("job", "continue", "job", "--steps", 2, "--out", "continued", "--yes")
            assert read_record(Path("continued")).spec.start.checkpoint == read_record(Path("job")).checkpoint

            shared.chain.advance_time(400 * DAY)
            submitter(
                "tune",
                "small",
                "rows.jsonl",
                "--steps",
                2,
                "--max-tokens",
                3,
                "--out",
                "new",
                "--allow-workers=any",
                "--yes",
            )
        for name in ("continued", "new"):
            assert read_receipt(Path(name)).verdict.state == "success"
        for name in ("job", "continued", "new"):
            submitter("model", "verify", name, "--chain")
        (after,) = worker.json("status")
        assert after["stake"] == before["stake"]
        assert count_money(after) > count_money(before)
        assert_no_verifier_has_crashed(shared.home)


def assert_page_is_whole(url: str, worker: dict[str, Any]) -> None:
    """The index of 0.30 lacks the withdrawals, and its open run has an earlier protocol."""

    def get_view(path: str) -> Any:
        return httpx.get(f"{url}/api/{path}", verify=False, trust_env=False, timeout=60).json()

    withdrawn = int(worker["wallet"]) + int(worker["stake"]) - 100 * UNIT  # The faucet gave it the rest.
    assert withdrawn > 0
    wait_until(lambda: get_view(f"accounts/{worker['account']}").get("withdrawn") == show_amount(withdrawn))
    assert [(run["number"], run["state"], run["problem"]) for run in get_view("runs")] == [(1, "ended", "")]


def count_money(status: dict[str, Any]) -> int:
    return int(status["wallet"]) + int(status["balance"])
