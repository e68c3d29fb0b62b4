"""Deploying to a chain that is somebody else's: own keys, own gas, a token that is there already, and joining it."""

from __future__ import annotations

import functools
import json
import threading
from collections.abc import Iterator
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.deployer import read_settings
from sentinel_market.chain.market_access import MarketAccess
from sentinel_market.chain.network import load_network
from sentinel_market.errors import ConfigError
from sentinel_market.keys import Keystore
from tests.support.localnet import TOKEN, LocalNet
from tests.support.operator import PANEL, Operator, operator

__all__ = ["operator"]

pytestmark = pytest.mark.chain


def test_deploying_joining_and_taking_part(
    operator: Operator, net: LocalNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "out" / "foreign.json"
    plan = json.loads(operator.deploy(file, "--dry-run", "--json").stdout)["transactions"]
    assert not file.parent.exists()
    assert operator.sent() == 0
    held = net.client().gas_balance(operator.account)

    operator.deploy(file)
    paid = held - net.client().gas_balance(operator.account)
    assert operator.sent() == len(plan)
    assert 0 < paid < sum(int(step["most"]) for step in plan)
    network = load_network(file)
    assert not network.local
    assert network.manifest.deployer == operator.account
    assert network.contracts["Token"] == net.network.contracts["Token"]
    assert network.contracts["StakeVault"] != net.network.contracts["StakeVault"]
    client = ChainClient.connect(network)
    params = client.params.get()
    assert (params.evidence_tail, params.standstill, params.appeal) == (3 * 86400, 6 * 3600, 48 * 3600)
    assert (params.arbitration, params.unbonding, params.treasury) == (5 * 86400, 14 * 86400, operator.account)
    assert network.manifest.params["arbitrator"] == params.arbitrator == network.contracts["CommitteeArbitrator"]
    assert "exists: that network is deployed" in operator.deploy(file, code=2).output

    # a second machine
    other = Operator(net, tmp_path / "other")
    digest = network.manifest.digest
    assert "do not use it" in other("network", "add", file, "--digest", "00" * 32, code=2).output
    with monkeypatch.context() as patch:
        patch.setattr(MarketAccess, "is_wired", lambda _: False)
        assert "can still change everything" in other("network", "add", file, code=2).output
    assert "it is used from now on" in other("network", "add", file, "--digest", digest).output
    assert "foreign" in other("network", "list").output
    assert network.contracts["ViolationCourt"] in other("network", "show").output
    other("key", "new", "wanda", "--light")
    wanda = Keystore(other.home / "keys").get("wanda")
    assert "has no faucet" in other("faucet", "wanda", code=2).output
    net.chain.give(net.network, gas=[wanda.account, wanda.hot], tokens={wanda.account: 50 * TOKEN})
    other("stake", "deposit", "wanda", 50)
    assert client.vault.stake_of(wanda.account).free == 50 * TOKEN
    assert client.vault.hot_key_of(wanda.account) == wanda.hot


class Killed(BaseException):
    """Stands for a process that dies."""


@pytest.mark.parametrize("dies_after", [0, 1, 6, 11])
def test_a_deployment_that_was_cut_short_goes_on(
    operator: Operator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, dies_after: int
) -> None:
    file = tmp_path / "foreign.json"
    steps = len(json.loads(operator.deploy(file, "--dry-run", "--json").stdout)["transactions"])
    real, count = ChainClient._await, 0

    def dying(self: ChainClient, entry: Any) -> Any:
        nonlocal count
        count += 1
        if count > dies_after:
            raise Killed
        return real(self, entry)

    with monkeypatch.context() as patch:
        patch.setattr(ChainClient, "_await", dying)
        with pytest.raises(Killed):
            operator.deploy(file)
    assert not file.exists()
    assert operator.sent() == dies_after + 1
    assert "with another treasury" in operator.deploy(file, "--treasury", PANEL[0], code=2).output
    operator.deploy(file)
    assert operator.sent() == steps
    ChainClient.connect(load_network(file))
    assert sorted(path.name for path in tmp_path.glob("foreign*")) == ["foreign.json", "foreign.manifest.json"]


def test_what_cannot_work_is_refused_before_anything_is_sent(
    operator: Operator, net: LocalNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, params = tmp_path / "foreign.json", tmp_path / "params.json"
    params.write_text(json.dumps({"params": {"unbonding": 86400}}))
    assert "unbonding" in operator.deploy(file, "--params", params, code=3).output
    params.write_text(json.dumps({"params": {"unbnding": 86400}}))
    assert "no such parameters: unbnding" in operator.deploy(file, "--params", params, code=2).output
    for member in (PANEL[0], "0x" + "00" * 20):
        assert "different members" in operator.deploy(file, "--arbitrator", member, code=2).output
    vault = net.network.contracts["StakeVault"]
    assert "is no ERC-20 token" in operator.deploy(file, "--token", vault, code=2).output
    with monkeypatch.context() as patch:
        patch.setattr("sentinel_market.chain.deployer._CANCUN", "0xfe")
        assert "Cancun" in operator.deploy(file, code=2).output
    with monkeypatch.context() as patch:
        patch.setattr(ChainClient, "gas_balance", lambda *_: 10**15)
        assert "must hold" in operator.deploy(file, code=2).output
    assert operator.sent() == 0


def test_the_settings_that_we_ship_are_those_of_the_design() -> None:
    local, public = read_settings("local"), read_settings("public")
    assert set(local["params"]) == set(public["params"])
    assert set(local) == set(public)
    with pytest.raises(ConfigError, match="standstill must be a whole number"):
        read_settings("public", {"params": {"standstill": 1.5}})
    with pytest.raises(ConfigError, match="minSlotStake must be a whole number"):
        read_settings("public", {"minSlotStake": "50.5"})
    assert read_settings("public", {"feeBps": 100}) == read_settings("public", {"params": {"feeBps": 100}})


@pytest.fixture
def web(tmp_path: Path) -> Iterator[str]:
    """A web server over ``tmp_path``."""

    class Quiet(SimpleHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Quiet, directory=str(tmp_path)))
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    thread.join()
    server.server_close()


def test_networks_are_added_from_the_web_and_chosen(net: LocalNet, tmp_path: Path, web: str) -> None:
    net.network.save(tmp_path / "one.json")
    home = Operator(net, tmp_path / "home")
    assert "it is used from now on" in home("network", "add", f"{web}/one.json").output
    home("network", "add", tmp_path / "one.json", "--name", "two")
    assert "`sentinel network use two`" in home("network", "add", tmp_path / "one.json", "--name", "two").output
    assert not load_network(home.home / "network.json").local, "a file must not make weak keystores good enough"
    listed = json.loads(home("network", "list", "--json").stdout)
    assert [(one["name"], one["used"]) for one in listed] == [("one", True), ("two", False)]
    home("network", "use", "two")
    listed = json.loads(home("network", "list", "--json").stdout)
    assert [one["used"] for one in listed] == [False, True]
    assert "there is no network 'three' here; known: one, two" in home("network", "use", "three", code=2).output
    assert "that counts" in home("network", "use", "one", code=2, SENTINEL_NETWORK=str(tmp_path / "one.json")).output
    assert "cannot get" in home("network", "add", f"{web}/none.json", code=2).output


def test_the_local_network_is_deployed_by_the_same_code(net: LocalNet) -> None:
    assert isinstance(net.network.manifest.params["standstill"], int)
    assert all(one.block and one.abi for one in net.network.manifest.contracts.values())
