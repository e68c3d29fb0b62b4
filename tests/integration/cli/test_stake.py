"""`stake`, `status` and `key rotate` against a real chain."""

import shutil
from pathlib import Path

import pytest

from sentinel_market.cli.common import CommandContext
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.keys import Keystore
from sentinel_market.protocol.market import GAP
from sentinel_market.protocol.settlement import Outcome
from testbed.jobs_on_chain import close_round, post_job, settle
from testbed.localnet import UNIT, LocalNet, Party, TestNetwork, new_key
from tests.support.command_line import PASSWORD, CommandLine

pytestmark = pytest.mark.chain


@pytest.fixture
def net(localnet: LocalNet) -> TestNetwork:
    return localnet.deploy()


@pytest.fixture
def sentinel(net: TestNetwork, tmp_path: Path) -> CommandLine:
    net.network.save(tmp_path / "network.json")
    command_line = CommandLine(tmp_path)
    command_line("key", "new", "alice", "--light")
    fund_alice(command_line, net)
    return command_line


def fund_alice(sentinel: CommandLine, net: TestNetwork) -> None:
    alice = Keystore(sentinel.home / "keys").get("alice")
    net.chain.fund(net.network, gas=[alice.account, alice.hot], amounts={alice.account: 100 * UNIT})


def open_alice(sentinel: CommandLine, net: TestNetwork) -> Party:
    keystore = Keystore(sentinel.home / "keys")
    key, cold_key = keystore.open_hot("alice", PASSWORD), keystore.open_cold("alice", PASSWORD)
    return Party(key, cold_key, *(ChainClient.connect(net.network, key=signer) for signer in (key, cold_key)))


def test_a_recipient_that_would_lose_the_money_is_refused(sentinel: CommandLine, net: TestNetwork) -> None:
    token = net.network.contracts["Token"]
    assert "is lost" in sentinel("stake", "add", "alice", 10, "--recipient", token, code=2).output
    (alice,) = sentinel.json("key", "list")
    assert net.reader.vault.get_account(alice["account"]).free_stake == 0
    sentinel("stake", "add", "alice", 10, "--recipient", alice["account"])
    sentinel("key", "rotate", "alice")
    assert "is a hot key" in sentinel("stake", "add", "alice", 0, "--recipient", alice["hot"], code=2).output


def test_the_limit_follows_the_stake_until_it_is_set_lower(sentinel: CommandLine) -> None:
    account = sentinel.json("stake", "add", "alice", 10)
    assert account["registered_hot_key"] == sentinel.json("key", "list")[0]["hot"]
    assert account["hot_key_limit"] == str(10 * UNIT)
    assert sentinel.json("stake", "add", "alice", 10)["hot_key_limit"] == str(20 * UNIT)
    sentinel("stake", "add", "alice", 0, "--limit", 5)
    account = sentinel.json("stake", "add", "alice", 10)
    assert account["free_stake"] == str(30 * UNIT)
    assert account["hot_key_limit"] == str(5 * UNIT)
    assert "this needs 71 TEST, and 0x" in sentinel("stake", "add", "alice", 71, code=3).output
    assert "the account has 30 TEST" in sentinel("stake", "unbond", "alice", 31, code=3).output


def test_status_shows_any_address_and_tiny_amounts(sentinel: CommandLine) -> None:
    own = sentinel.json("stake", "add", "alice", "0.0003")
    assert "99.9997 TEST" in sentinel("status").output
    assert sentinel.json("status", own["account"]) == [own | {"name": None, "hot": None, "state": None}]


def test_an_interrupted_command_adds_its_stake_once(
    sentinel: CommandLine, net: TestNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(CommandContext, "print_result", interrupt)
        sentinel("stake", "add", "alice", 60, code=130)
    account = sentinel.json("stake", "add", "alice", 60)
    assert account["free_stake"] == account["hot_key_limit"] == str(60 * UNIT)
    fund_alice(sentinel, net)
    assert sentinel.json("stake", "add", "alice", 60)["free_stake"] == str(120 * UNIT)


def test_adding_stake_does_not_bring_back_a_retired_hot_key(sentinel: CommandLine) -> None:
    sentinel("stake", "add", "alice", 10)
    keystore = Keystore(sentinel.home / "keys")
    for kind in ("cold", "hot"):
        shutil.copy(keystore.path("alice", kind), keystore.path("copy", kind))
    hot_key = sentinel.json("key", "rotate", "alice")["hot"]
    assert hot_key in sentinel("stake", "add", "copy", 1, code=2).output
    account = sentinel.json("status", "alice")[0]
    assert account["registered_hot_key"] == hot_key
    assert account["hot_key_limit"] == str(10 * UNIT)


def test_pay_is_withdrawn_at_once_and_stake_after_unbonding(sentinel: CommandLine, net: TestNetwork) -> None:
    savings = new_key().address
    sentinel("stake", "add", "alice", 3, "--recipient", savings)
    alice, verifier = open_alice(sentinel, net), net.verifier()
    job_id = post_job(net, alice, verifier, verifier_price=0)
    claim = alice.chain.market.claim_slot(job_id, 0, alice.account)
    (reservation,) = sentinel.json("status", "alice")[0]["reservations"]
    assert reservation == {"job": 1, "slots": [0], "amount": str(2 * UNIT), "deposit": str(UNIT // 100)}
    assert sentinel.json("stake", "unbond", "alice", "all")["unbonding"] == str(UNIT)
    assert "nothing to unbond" in sentinel("stake", "unbond", "alice", "all", code=2).output

    close_round(job_id, verifier, claim, 5, last=True)
    account = sentinel.json("stake", "withdraw", "alice")
    assert account["withdrawn"] == str(101 * UNIT // 100)
    assert account["reservations"] == []
    sentinel("stake", "unbond", "alice", "all")
    assert sentinel.json("stake", "withdraw", "alice")["withdrawn"] == "0"
    net.advance_time(net.reader.deployment.slashable_period)
    sentinel("stake", "withdraw", "alice")
    assert net.reader.token.balance_of(savings) == 401 * UNIT // 100


def test_held_pay_keeps_the_stake_reserved_after_leaving(sentinel: CommandLine, net: TestNetwork) -> None:
    sentinel("stake", "add", "alice", 2)
    alice, verifier = open_alice(sentinel, net), net.verifier()
    job_id = post_job(net, net.party(), verifier, replicas=2, steps=100)
    lease = alice.chain.market.claim_slot(job_id, 0, alice.account)
    close_round(job_id, verifier, lease, 10, roster=(lease, GAP), cursors=(10, 0))
    settle(job_id, verifier, alice.account)
    close_round(job_id, verifier, lease, 5, roster=(lease, GAP), cursors=(15, 0))
    net.advance_time(net.reader.deployment.min_hold_period)
    alice.chain.market.leave_slot(job_id, lease)

    (pay,) = sentinel.json("status", "alice")[0]["pay"]
    assert (pay["released"], pay["held"], pay["is_late"]) == (str(UNIT), str(UNIT // 2), False)
    text = " ".join(sentinel("status", "alice").output.split())
    assert "awaits its audit" in text
    assert "until its held pay is settled" in text
    assert "nothing to unbond" in sentinel("stake", "unbond", "alice", "all", code=2).output
    assert "reserved by jobs" in sentinel("send", "all", new_key().address, "--yes").output

    net.advance_time(3 * 86_400)
    assert sentinel.json("status", "alice")[0]["pay"][0]["is_late"]
    settle(job_id, verifier, alice.account, Outcome.FAILED)
    assert "at the latest" in " ".join(sentinel("status", "alice").output.split())
    net.advance_time(net.reader.deployment.slashable_period)
    account = sentinel.json("stake", "unbond", "alice", "all")
    assert (account["unbonding"], account["pay"][0]["frozen"]) == (str(2 * UNIT), str(UNIT // 2))
