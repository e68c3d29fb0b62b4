"""`sentinel fleet` at home, and `sentinel join` with one of its hot keys on a rented machine."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.network.chain.staking import gas_reserve
from sentinel_market.network.keys import Keystore
from sentinel_market.network.keys.hot_key import HotKey
from sentinel_market.node.participant import Participant
from testbed.coordinator import RunningCoordinator
from testbed.localnet import UNIT, LocalNet, TestNetwork, new_key
from tests.support.command_line import CommandLine

pytestmark = pytest.mark.chain


@dataclass(frozen=True)
class Owner:
    net: TestNetwork
    line: str
    command: CommandLine

    @property
    def keystore(self) -> Keystore:
        return Keystore(self.command.home / "keys")

    def make_fleet(self, *options: object, **keywords: Any) -> str:
        return self.command("fleet", self.line, "--workers", 2, "--stake", 10, *options, **keywords).output

    def read_hot_key(self, name: str) -> str:
        return (self.command.home / "fleet" / f"{name}.env").read_text().strip().removeprefix("SENTINEL_HOT_KEY=")

    def read_money(self, name: str) -> tuple[int, int]:
        """Return an identity's wallet and stake."""
        account = self.keystore.get(name).account
        return self.net.reader.token.balance_of(account), self.net.reader.vault.get_account(account).stake


@pytest.fixture
def owner(localnet: LocalNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Owner]:
    monkeypatch.setattr("sentinel_market.network.keys.keystore.SCRYPT_N", 16)
    net = localnet.deploy()
    network = replace(net.network, faucet=True)
    with RunningCoordinator(network, tmp_path / "coordinator") as coordinator:
        yield Owner(net, network.join_line(coordinator.url), CommandLine(tmp_path / "home"))


def test_a_machine_works_for_a_staked_account_with_nothing_but_its_hot_key(
    owner: Owner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recipient, chain = new_key().address, owner.net.reader
    output = owner.make_fleet("--recipient", recipient, answer="y\n")
    for name in ("fleet-1", "fleet-2"):
        worker = owner.keystore.get(name)
        account = chain.vault.get_account(worker.account)
        assert (account.reservable_stake, account.hot_key, account.recipient) == (10 * UNIT, worker.hot, recipient)
        assert chain.gas_balance(worker.hot) > gas_reserve(chain)
        assert (owner.command.home / "fleet" / f"{name}.env").stat().st_mode & 0o777 == 0o600

    served: list[Participant] = []
    monkeypatch.setattr("sentinel_market.cli.membership.roles.serve_role", lambda node, _: served.append(node))
    monkeypatch.setattr("sentinel_market.cli.join._show_classes", lambda *_: None)
    machine, hot_key = CommandLine(tmp_path / "machine"), owner.read_hot_key("fleet-2")
    output += machine("join", owner.line, SENTINEL_PASSWORD=None, SENTINEL_HOT_KEY=hot_key).output
    assert [(node.account, node.key.address) for node in served] == [(worker.account, worker.hot)]
    assert not list(machine.home.glob("keys/*.json"))
    stored = b"".join(file.read_bytes() for file in machine.home.rglob("*") if file.is_file())
    assert hot_key[-64:].encode() not in stored + output.encode()

    with Keystore(machine.home / "keys").lock_address(worker.hot, owner="another program"):
        assert worker.hot in machine("join", owner.line, code=2, SENTINEL_HOT_KEY=hot_key).output
    unregistered = HotKey(worker.account, new_key()).export()
    assert "sentinel fleet" in machine("join", owner.line, code=2, SENTINEL_HOT_KEY=unregistered).output


def test_an_unbonding_account_gets_the_new_recipient_but_no_stake_and_cannot_join(owner: Owner, tmp_path: Path) -> None:
    recipient = new_key().address
    owner.make_fleet("--workers", 1, "--yes")
    owner.command("stake", "unbond", "fleet-1", 10)
    assert "sentinel stake withdraw fleet-1" in owner.make_fleet("--recipient", recipient, "--yes")
    owner.make_fleet("--workers", 3, "--yes")
    assert "fleet-3" in owner.make_fleet("--workers", 2, "--recipient", new_key().address, "--yes", code=2)
    accounts = [owner.net.reader.vault.get_account(owner.keystore.get(f"fleet-{n}").account) for n in (1, 2, 3)]
    assert [account.recipient for account in accounts] == [recipient] * 3
    assert [account.stake for account in accounts] == [0, 10 * UNIT, 10 * UNIT]

    machine, hot_key = CommandLine(tmp_path / "machine"), owner.read_hot_key("fleet-1")
    assert "has 0 TEST of stake" in machine("join", owner.line, code=2, SENTINEL_HOT_KEY=hot_key).output


@pytest.mark.soak
def test_a_banned_account_gets_the_new_recipient_and_cannot_join(
    owner: Owner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner.make_fleet("--workers", 1, "--yes")
    recipient, vault = new_key().address, owner.net.reader.vault
    get_account = type(vault).get_account
    monkeypatch.setattr(type(vault), "get_account", lambda *arguments: replace(get_account(*arguments), banned=True))
    assert "fleet-1 is banned" in owner.make_fleet("--workers", 1, "--stake", 20, "--recipient", recipient, "--yes")
    account = vault.get_account(owner.keystore.get("fleet-1").account)
    assert (account.recipient, account.stake) == (recipient, 10 * UNIT)

    machine, hot_key = CommandLine(tmp_path / "machine"), owner.read_hot_key("fleet-1")
    assert "another worker's file" in machine("join", owner.line, code=2, SENTINEL_HOT_KEY=hot_key).output


def test_a_second_command_cannot_pay_for_the_workers_that_the_first_has_planned(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_second_command(*_: object, **__: object) -> bool:
        assert "another `sentinel fleet`" in owner.make_fleet("--workers", 1, "--yes", code=2)
        return False

    monkeypatch.setattr("sentinel_market.cli.fleet.confirm", run_second_command)
    owner.make_fleet("--workers", 1)
    assert owner.read_money("fleet-1") == (0, 0)


@pytest.mark.soak
def test_a_rotated_key_gets_a_new_file(owner: Owner) -> None:
    owner.make_fleet("--yes")
    returned = owner.read_hot_key("fleet-1")
    owner.command("key", "rotate", "fleet-1")
    owner.make_fleet("--yes")
    hot_key = HotKey.parse(owner.read_hot_key("fleet-1"))
    assert hot_key.export() != returned
    assert owner.net.reader.vault.get_account(hot_key.account).hot_key == owner.keystore.get("fleet-1").hot


@pytest.mark.soak
def test_a_fleet_that_is_declined_or_too_expensive_moves_no_money(owner: Owner) -> None:
    owner.make_fleet(answer="n\n")
    assert "send 20 TEST" in owner.make_fleet("--stake", 60, "--yes", code=2)
    hot_key = owner.keystore.get("fleet-2").hot
    assert hot_key in owner.make_fleet("--recipient", hot_key, "--yes", code=2)
    owner.make_fleet("--workers", 3, "--yes", code=2, SENTINEL_PASSWORD="mistyped")
    assert [owner.read_money(name) for name in ("fleet", "fleet-1", "fleet-2")] == [(100 * UNIT, 0), (0, 0), (0, 0)]
    assert not owner.keystore.has("fleet-3")
    assert not (owner.command.home / "fleet").exists()


@pytest.mark.soak
def test_a_fleet_that_is_interrupted_after_each_transaction_pays_once(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    owner.make_fleet(answer="n\n")  # The faucet must pay before its transactions are interrupted too.
    with monkeypatch.context() as patch:
        patch.setattr("sentinel_market.network.chain.transactor.Transactor._wait_for_receipt", interrupt)
        for _ in range(7):  # A worker takes three transfers, a recipient, an approval, a hot key and the stake.
            owner.make_fleet("--yes", code=130)
    owner.make_fleet("--yes")
    workers = owner.command.json("fleet", owner.line, "--workers", 2, "--yes")
    assert [Path(worker["file"]).name for worker in workers] == ["fleet-1.env", "fleet-2.env"]
    money = [owner.read_money(name) for name in ("fleet", "fleet-1", "fleet-2")]
    assert money == [(80 * UNIT, 0), (0, 10 * UNIT), (0, 10 * UNIT)]


def test_a_second_fleet_stakes_only_its_new_workers(owner: Owner) -> None:
    owner.make_fleet("--workers", 1, "--yes")
    owner.command("stake", "unbond", "fleet-1", 10)
    owner.net.advance_time(owner.net.reader.deployment.slashable_period + 1)
    owner.command("stake", "withdraw", "fleet-1")
    assert "sentinel stake add fleet-1" in owner.make_fleet("--yes")
    money = [owner.read_money(name) for name in ("fleet", "fleet-1", "fleet-2")]
    assert money == [(90 * UNIT, 0), (0, 0), (0, 10 * UNIT)]
