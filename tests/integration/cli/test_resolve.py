"""The owner lists, releases and returns the pay that a job's verifier has left."""

from pathlib import Path

import pytest

from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.launch import _require_compatible_jobs
from sentinel_market.network.keys import Keystore
from sentinel_market.protocol.settlement import Outcome, StepTotals
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import Settings
from testbed.jobs_on_chain import close_round, post_job, settle
from testbed.localnet import UNIT, LocalNet
from tests.support.command_line import PASSWORD, CommandLine

pytestmark = pytest.mark.chain


def test_the_owner_decides_held_pay_at_once_and_frozen_pay_only_by_name(
    localnet: LocalNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    net, sentinel = localnet.deploy(), CommandLine(tmp_path)
    net.network.save(tmp_path / "network.json")
    monkeypatch.setenv("SENTINEL_NETWORK", str(tmp_path / "network.json"))
    verifier, worker, market = net.party(), net.party(2 * UNIT), net.reader.market
    job_id = post_job(net, verifier, verifier, replicas=2)
    lease = worker.chain.market.claim_slot(job_id, 0, worker.account)
    close_round(job_id, verifier, lease, 10, last=True)
    settle(job_id, verifier, worker.account, steps=1)
    settle(job_id, verifier, worker.account, Outcome.FAILED, steps=2)
    resolve, named = ("network", "resolve", 1), ("--worker", worker.account)
    held = {"worker": worker.account, "steps": 7, "frozen": False}

    with pytest.raises(ConfigError, match=r"jobs \[1\]"):  # Other numerics could not replay the held steps.
        _require_compatible_jobs(NetworkFolder(tmp_path / "network"), net.network)
    assert sentinel.json(*resolve)["pay"] == [held, held | {"steps": 2, "frozen": True}]
    assert f"{worker.account} 2 0.2 TEST frozen" in " ".join(sentinel(*resolve).output.split())
    assert sentinel.json(*resolve, "--release", "--dry-run", code=3)["error"]["contract_error"] == "TooEarlyToResolve"

    net.advance_time(net.reader.deployment.slashable_period)
    planned = sentinel.json(*resolve, "--release", "--dry-run")["transaction"]
    assert (planned["sender"], planned["to"]) == (net.owner.account, market.address)
    assert "first of 2 transactions" in sentinel(*resolve, *named, "--release", "--dry-run").output
    assert net.owner.account in sentinel(*resolve, "--release", "--yes", code=2).output
    owner = Keystore(Settings.from_home(tmp_path).keys_dir).create("olga", PASSWORD, light=True).account
    net.chain.give_gas(owner)
    net.owner.cold_chain.registry.transfer_ownership(owner)
    sentinel("network", "accept-ownership")

    assert "--return" in sentinel(*resolve, "--release", "--return", "--yes", code=2).output
    assert "--dry-run" in sentinel(*resolve, "--dry-run", code=2).output
    assert verifier.account in sentinel(*resolve, "--worker", verifier.account, "--release", "--yes", code=2).output
    sentinel(*resolve, "--release", answer="n\n")
    assert market.get_job(job_id).payroll.steps == StepTotals(held=7, released=1, frozen=2)

    assert sentinel.json(*resolve, "--release", "--yes") == {"released": [held]}
    assert "no held pay" in sentinel(*resolve, "--release", "--yes", code=2).output
    assert "0.2 TEST" in sentinel(*resolve, *named, "--return", answer="y\n").output
    assert market.get_job(job_id).payroll.steps == StepTotals(released=8, returned=2)
    account = net.reader.vault.get_account(worker.account)
    assert (account.balance, account.reserved_stake) == (8 * UNIT // 10, 0)
    assert sentinel.json(*resolve) == {"pay": []}
