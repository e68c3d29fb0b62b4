"""`stake`, `status`, `key rotate` and `case` against a real chain."""

from __future__ import annotations

import secrets
from pathlib import Path

import pytest

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.keys import Keystore
from sentinel_market.cli.common import CommandContext
from tests.support.command_line import PASSWORD, CommandLine
from tests.support.jobs_on_chain import close_round, make_terms, post_job, report_violation, submit_ruling
from tests.support.localnet import UNIT, LocalNet, Party, TestNetwork, new_key

pytestmark = pytest.mark.chain


@pytest.fixture
def net(localnet: LocalNet) -> TestNetwork:
    return localnet.deploy()


@pytest.fixture
def sentinel(net: TestNetwork, tmp_path: Path) -> CommandLine:
    net.network.save(tmp_path / "network.json")
    command_line = CommandLine(tmp_path)
    command_line("key", "new", "alice")
    command_line("network", "faucet", "alice", "--amount", 100)
    return command_line


def open_alice(sentinel: CommandLine, net: TestNetwork) -> Party:
    keystore = Keystore(sentinel.home / "keys")
    key, cold_key = keystore.open_hot("alice", PASSWORD), keystore.open_cold("alice", PASSWORD)
    return Party(key, cold_key, *(ChainClient.connect(net.network, key=signer) for signer in (key, cold_key)))


def test_a_recipient_that_would_lose_the_money_is_refused(sentinel: CommandLine, net: TestNetwork) -> None:
    token = net.network.contracts["Token"]
    assert "is lost" in sentinel("stake", "deposit", "alice", 10, "--recipient", token, code=2).output
    (alice,) = sentinel.json("key", "list")
    assert net.reader.vault.get_account(alice["account"]).free_stake == 0
    sentinel("stake", "deposit", "alice", 10, "--recipient", alice["account"])
    sentinel("key", "rotate", "alice")
    assert "is a hot key" in sentinel("stake", "deposit", "alice", 0, "--recipient", alice["hot"], code=2).output


def test_the_limit_follows_deposits_until_it_is_set_lower(sentinel: CommandLine) -> None:
    account = sentinel.json("stake", "deposit", "alice", 10)
    assert (account["registered_hot_key"], account["hot_key_limit"]) == (
        sentinel.json("key", "list")[0]["hot"],
        str(10 * UNIT),
    )
    assert sentinel.json("stake", "deposit", "alice", 10)["hot_key_limit"] == str(20 * UNIT)
    sentinel("stake", "deposit", "alice", 0, "--limit", 5)
    account = sentinel.json("stake", "deposit", "alice", 10)
    assert (account["free_stake"], account["hot_key_limit"]) == (str(30 * UNIT), str(5 * UNIT))
    assert "this needs 71 TEST, and 0x" in sentinel("stake", "deposit", "alice", 71, code=3).output
    assert "the account has 30 TEST" in sentinel("stake", "unbond", "alice", 31, code=3).output


def test_status_shows_any_address_and_tiny_amounts(sentinel: CommandLine) -> None:
    own = sentinel.json("stake", "deposit", "alice", "0.0003")
    assert "99.9997 TEST" in sentinel("status").output
    assert sentinel.json("status", own["account"]) == [own | {"name": None, "hot": None}]


def test_a_dry_run_needs_no_password_and_sends_nothing(sentinel: CommandLine) -> None:
    output = sentinel("stake", "deposit", "alice", 10, "--dry-run", SENTINEL_PASSWORD=None).output
    assert "1. let the vault take 10 TEST: at most" in output and "3. deposit 10 TEST: can be tried only" in output
    assert "nothing to send" in sentinel("stake", "withdraw", "alice", "--dry-run").output
    assert len(sentinel.json("key", "rotate", "alice", "--dry-run")["transactions"]) == 1
    account = sentinel.json("status", "alice")[0]
    assert (account["wallet"], account["registered_hot_key"]) == (str(100 * UNIT), None)


def test_an_interrupted_deposit_is_not_sent_twice(sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(CommandContext, "print_result", interrupt)
        sentinel("stake", "deposit", "alice", 60, code=130)
    account = sentinel.json("stake", "deposit", "alice", 60)
    assert account["free_stake"] == account["hot_key_limit"] == str(60 * UNIT)
    sentinel("network", "faucet", "alice")
    assert sentinel.json("stake", "deposit", "alice", 60)["free_stake"] == str(120 * UNIT)


def test_a_deposit_does_not_bring_back_a_retired_hot_key(sentinel: CommandLine, tmp_path: Path) -> None:
    sentinel("stake", "deposit", "alice", 10)
    sentinel("key", "export", "alice", tmp_path / "alice.json")
    sentinel("key", "import", tmp_path / "alice.json", "--name", "copy")
    hot_key = sentinel.json("key", "rotate", "alice")["hot"]
    assert hot_key in sentinel("stake", "deposit", "copy", 1, code=2).output
    account = sentinel.json("status", "alice")[0]
    assert (account["registered_hot_key"], account["hot_key_limit"]) == (hot_key, str(10 * UNIT))


def test_withdraw_releases_refunds_and_pays_all_that_is_due(sentinel: CommandLine, net: TestNetwork) -> None:
    savings = new_key().address
    sentinel("stake", "deposit", "alice", 3, "--recipient", savings)
    alice, verifier = open_alice(sentinel, net), net.party()
    job_id = alice.cold_chain.market.post_job(make_terms(net, [verifier], verifier_price=0), secrets.token_bytes(32))
    claim = alice.chain.market.claim_slot(job_id, 0, alice.account)
    close_round(job_id, [verifier], claim, 5, last=True)
    report_violation(job_id, alice, claim)
    ended, deployment = net.reader.market.get_job(job_id).ends_at, net.reader.deployment
    bond, slot = sentinel.json("status", "alice")[0]["locks"]
    assert (bond["kind"], bond["amount"]) == ("bond", str(deployment.bond))
    assert (slot["amount"], slot["free_at"]) == (str(2 * UNIT), ended + deployment.slashable_period)
    assert "slot 0 of job 1, with an open case" in sentinel("status", "alice").output

    assert len(sentinel.json("stake", "withdraw", "alice", "--dry-run")["transactions"]) == 2
    account = sentinel.json("stake", "withdraw", "alice")
    assert (account["withdrawn"], len(account["locks"])) == (str(101 * UNIT // 100), 2)
    net.advance_time(deployment.slashable_period)
    account = sentinel.json("stake", "withdraw", "alice")
    assert (account["withdrawn"], account["free_stake"], account["locks"]) == ("0", str(3 * UNIT), [])
    sentinel("stake", "unbond", "alice", "all")
    assert "nothing to unbond" in sentinel("stake", "unbond", "alice", "all", code=2).output
    sentinel("stake", "withdraw", "alice")
    assert net.reader.token.balance_of(savings) == 401 * UNIT // 100


def test_cases_are_listed_and_shown(sentinel: CommandLine, net: TestNetwork) -> None:
    worker, verifier = net.party(stake=4 * UNIT), net.party(stake=UNIT)
    job_id = post_job(net, verifier, [verifier])
    claim = worker.chain.market.claim_slot(job_id, 0, worker.account)
    worker.chain.market.leave_slot(job_id, claim)
    worker.chain.market.claim_slot(job_id, 0, worker.account)
    case_id = report_violation(job_id, verifier, claim)
    assert case_id in sentinel("case", "list").output
    assert sentinel.json("case", "show", case_id[:6])["worker"] == worker.account
    submit_ruling(net, case_id, upheld=True)
    assert sentinel.json("case", "list") == []
    assert [case["status"] for case in sentinel.json("case", "list", "--job", 1)] == ["upheld"]
    assert "was slashed" in sentinel("case", "show", case_id).output
    assert "0 cases match" in sentinel("case", "show", "00" * 32, code=2).output
    assert "is not the id" in sentinel("case", "show", "xyz", code=2).output
