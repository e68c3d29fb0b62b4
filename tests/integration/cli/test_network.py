"""`network`, `deploy` and `doctor` against real chains."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from sentinel_market.chain.devnet import running_pid, stop_devnet
from sentinel_market.chain.joining import coordinator_answers
from sentinel_market.chain.local import free_port
from sentinel_market.chain.network import Network, load_network
from tests.support.command_line import CommandLine
from tests.support.localnet import LocalNet

pytestmark = pytest.mark.chain
ARBITRATORS = ["0x" + digit * 40 for digit in "312"]


@pytest.fixture
def sentinel(tmp_path: Path) -> Iterator[CommandLine]:
    yield CommandLine(tmp_path / "home")
    if running_pid(tmp_path / "home"):
        stop_devnet(tmp_path / "home")


def prepare_deployment(sentinel: CommandLine, localnet: LocalNet, token: str) -> list[object]:
    account = sentinel.json("key", "new", "ops", "--light")["account"]
    localnet.chain.rpc("hardhat_setBalance", account, hex(10**20))
    options = ["--network", sentinel.home.parent / "main.json", "--rpc", localnet.url, "--confirmations", 0]
    return ["deploy", "ops", *options, "--token", token, *(f"--arbitrator={account}" for account in ARBITRATORS)]


def count_transactions(sentinel: CommandLine, localnet: LocalNet) -> int:
    return int(localnet.chain.rpc("eth_getTransactionCount", sentinel.json("key", "list")[0]["account"], "latest"), 16)


def test_a_local_network_comes_up_and_goes_down(sentinel: CommandLine, localnet: LocalNet, tmp_path: Path) -> None:
    localnet.deploy().network.save(tmp_path / "earlier.json")
    sentinel("network", "join", tmp_path / "earlier.json")
    command = ("network", "up", "--detach", "--rpc-port", free_port(), "--port", free_port())
    url = sentinel.json(*command)["network"]["coordinator"]
    assert "is running already" in sentinel(*command, code=2).output
    assert "stop it first" in sentinel("network", "use", "earlier", code=2).output
    assert "which answers" in sentinel("network", "status").output
    arbitrator = sentinel.json("key", "list")[0]
    assert sentinel.json("network", "status")["deployment"]["arbitrators"] == [arbitrator["account"]]
    sentinel("doctor", "arbitrator")

    sentinel("key", "new", "alice")
    fixes = [check["fix"] for check in sentinel.json("doctor", "alice", "--job", 1, code=2)["checks"] if check["fix"]]
    assert "there is no job 1" in fixes[0] and "`sentinel faucet alice`" in fixes
    assert "to work or verify, run `sentinel stake deposit alice 1`" in fixes
    sentinel("faucet", "alice")
    sentinel("stake", "deposit", "alice", 1)
    sentinel("doctor", "alice")
    assert "wrong password" in sentinel("doctor", "alice", code=2, SENTINEL_PASSWORD="other").output

    sentinel("network", "down")
    assert not coordinator_answers(url)
    assert sentinel.json("network", "status")["network"]["rpc"] == [localnet.url.removeprefix("http://")]


def test_a_local_network_overwrites_no_other_network_file(sentinel: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "main.json").write_text("{}")
    command = ("network", "up", "--detach", "--arbitrator", ARBITRATORS[0])
    assert "move it away" in sentinel(*command, code=2, SENTINEL_NETWORK=str(tmp_path / "main.json")).output
    assert (tmp_path / "main.json").read_text() == "{}"


def test_an_operator_deploys_and_others_join(sentinel: CommandLine, localnet: LocalNet, tmp_path: Path) -> None:
    token = localnet.deploy(decimals=6).network.contracts["Token"]
    command = [*prepare_deployment(sentinel, localnet, token), "--arbitration-fee", "0.5"]
    assert "choose 2 to 3" in sentinel(*command, "--threshold", 1, code=2).output
    assert "twice the grace period" in sentinel(*command, "--slashable-minutes", 61, code=2).output
    assert "is no ERC-20" in sentinel(*command, "--token", ARBITRATORS[0], code=2).output
    assert "refuse the value of fee" in sentinel(*command, "--arbitration-fee", 0, code=3).output
    (planned,) = sentinel.json(*command, "--dry-run")["transactions"]
    assert planned["gas"] > 10**6 and count_transactions(sentinel, localnet) == 0
    digest = sentinel.json(*command)["digest"]
    assert "exists" in sentinel(*command, code=2).output

    guest = CommandLine(tmp_path / "guest")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(tmp_path))) as server:
        Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/main.json"
        assert "do not use it" in guest("network", "join", url, "--digest", "00" * 32, code=2).output
        assert "status 404" in guest("network", "join", url + "x", code=2).output
        assert guest.json("network", "join", url, "--digest", digest)["used"]
        server.shutdown()
    status = guest("network", "status").output
    assert "2 SNTL" in status and "2 of 3 arbitrators" in status
    guest("key", "new", "bob", "--light")
    assert "no faucet" in guest("faucet", "bob", code=2).output
    assert "6 decimals" in guest("stake", "deposit", "bob", "0.0000001", code=2).output

    localnet.deploy().network.save(tmp_path / "other.json")
    assert "another network" in guest("network", "join", tmp_path / "other.json", "--name", "main", code=2).output
    assert not guest.json("network", "join", tmp_path / "other.json")["used"]
    guest("network", "use", "other")
    assert not load_network(guest.home / "network.json").local


def test_an_interrupted_deployment_goes_on(
    sentinel: CommandLine, localnet: LocalNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    command = prepare_deployment(sentinel, localnet, "test")
    assert len(sentinel.json(*command, "--dry-run")["transactions"]) == 2
    with monkeypatch.context() as patch:
        patch.setattr(Network, "save", interrupt)
        sentinel(*command, code=130)
    sentinel(*command)
    assert count_transactions(sentinel, localnet) == 2
    assert load_network(sentinel.home.parent / "main.json").symbol == "TEST"
