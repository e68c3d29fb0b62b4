"""`network` against real chains."""

import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.home import running_pid, stop_network
from sentinel_market.network.join import join_network
from sentinel_market.network.manifest import load_network
from sentinel_market.network.transport.health import find_coordinator_problem
from sentinel_market.utils.settings import Settings
from sentinel_market.utils.version import COMPATIBILITY_TAG, NUMERICS_VERSION, PROTOCOL_VERSION
from testbed.local_chain import LocalChain
from testbed.localnet import new_key
from testbed.ports import find_free_port
from testbed.small_job import make_spec, make_terms
from tests.support.command_line import CommandLine
from tests.support.shared_network import COORDINATOR_ONLY

pytestmark = pytest.mark.chain
STRANGER = "0x" + "3" * 40


@pytest.fixture
def sentinel(tmp_path: Path) -> Iterator[CommandLine]:
    yield CommandLine(tmp_path / "home")
    if running_pid(tmp_path / "home"):
        stop_network(tmp_path / "home")


@pytest.mark.soak
def test_a_network_on_loopback_is_administered_and_can_be_shared_later(sentinel: CommandLine) -> None:
    port = find_free_port()
    command = ("network", "up", "--detach", "--port", port, *COORDINATOR_ONLY, "--verifier", "0x" + "2" * 40)
    line = sentinel.json(*command)["join_line"]
    url, digest = line.split("#")
    assert url == f"http://127.0.0.1:{port}"
    assert join_network(Settings.from_home(sentinel.home / "member"), line).faucet
    assert "is running already" in sentinel(*command, code=2).output
    assert "which answers" in sentinel("network", "status").output
    status = sentinel.json("network", "status")
    assert status["join_line"] == line
    assert len(status["verifiers"]) == 2
    no_audits = {verifier: {"owed": 0, "proven": 0, "overdue": 0} for verifier in status["verifiers"]}
    assert sentinel.json("network", "reports") == {"audits": no_audits, "cases": []}
    text = sentinel("network", "reports").output
    assert [status["verifiers"][0], "0", "0", "0"] in [line.split() for line in text.splitlines()]
    assert "sentinel network remove" in text
    sentinel("key", "new", "damaged", "--light")
    damaged = sentinel.home / "keys" / "damaged.hot.json"
    damaged.write_text("{")
    assert sentinel.json("case", "list", "operator") == []
    assert sentinel.json("network", "reports", "--key", "operator")["cases"] == []
    assert "there is no key 'nobody'" in sentinel("case", "list", "nobody", code=2).output
    damaged.unlink()
    sentinel("network", "admit", STRANGER)
    sentinel("network", "remove", status["verifiers"][0], "--yes")
    assert sentinel.json("network", "admit", status["verifiers"][0], code=3)["error"]["contract_error"] == "WasRemoved"
    assert set(sentinel.json("network", "status")["verifiers"]) == {STRANGER, status["verifiers"][1]}

    sentinel("key", "new", "alice", "--light")
    sentinel("network", "faucet", "alice")
    sentinel("stake", "add", "alice", 1)

    sentinel("network", "transfer-ownership", "alice")
    assert sentinel.json("network", "accept-ownership")["owner"] == sentinel.json("status", "alice")[0]["account"]
    sentinel("network", "transfer-ownership", STRANGER)
    assert STRANGER in sentinel("network", "accept-ownership", code=2).output
    planned = sentinel.json("network", "accept-ownership", "--dry-run")["transaction"]
    registry = status["network"]["contracts"]["VerifierRegistry"]
    assert planned["sender"] == STRANGER
    assert planned["to"] == registry
    assert planned["data"] == "0x79ba5097"

    sentinel("network", "down")
    assert find_coordinator_problem(url)

    output = sentinel(*command, "--share", "127.0.0.1:9").output
    assert f"https://127.0.0.1:9#{digest}" in output
    assert f"forward port 9 to {port}" in output
    assert sentinel.json("status", "alice")[0]["stake"] == str(10**18)


@pytest.mark.soak
def test_a_new_protocol_or_new_numerics_wait_for_the_running_jobs(sentinel: CommandLine) -> None:
    verifier, submitter = new_key(), new_key()
    command = ("network", "up", "--detach", "--port", find_free_port(), "--verifier", verifier.address)
    sentinel(*command)
    folder = NetworkFolder(sentinel.home / "network")
    network = load_network(folder.coordinator_file)
    LocalChain(network.rpc).fund(network, gas=[submitter.address], amounts={submitter.address: 10**24})
    with closing(ChainClient.connect(network, key=submitter, journal_dir=sentinel.home / "journal")) as chain:
        deployment = chain.deployment
        limits = {
            "deadline": chain.head_time() + 3600,
            "stake": deployment.min_stake,
            "deposit": deployment.min_deposit,
        }
        chain.market.post_job(make_terms(make_spec(), verifier=verifier.address, **limits), bytes(32))
    sentinel("network", "down")
    assert folder.compatibility_file.read_text() == COMPATIBILITY_TAG
    folder.compatibility_file.write_text(f"p{PROTOCOL_VERSION}n{NUMERICS_VERSION - 1}")

    assert "running jobs [1]" in sentinel(*command, code=2).output
    assert folder.compatibility_file.read_text() != COMPATIBILITY_TAG
    sentinel(*command, "--interrupt-jobs")
    sentinel("network", "down")
    sentinel(*command)


def test_a_network_overwrites_no_other_network_file(sentinel: CommandLine, tmp_path: Path) -> None:
    (tmp_path / "main.json").write_text("{}")
    command = ("network", "up", "--detach")
    assert "main.json" in sentinel(*command, code=2, SENTINEL_NETWORK=str(tmp_path / "main.json")).output
    assert (tmp_path / "main.json").read_text() == "{}"


@pytest.mark.parametrize("option", ["--share", "--gas-price", "--min-stake", "SENTINEL_PASSWORD_FILE"])
def test_no_service_is_written_that_could_not_start(sentinel: CommandLine, tmp_path: Path, option: str) -> None:
    settings = {"XDG_CONFIG_HOME": str(tmp_path), "SENTINEL_PASSWORD": None}
    words, variables = ((option, "no such"), {}) if option.startswith("--") else ((), {option: "no such"})

    assert "no such" in sentinel("network", "up", "--service", *words, code=2, **settings, **variables).output
    assert not (tmp_path / "systemd").exists()


def test_a_service_keeps_its_secrets_out_of_the_unit(sentinel: CommandLine, tmp_path: Path) -> None:
    command = ("network", "up", "--share", "market.example", "--service", "--rpc", "https://node.example/secret")
    assert "--token" in sentinel(*command, code=2).output
    command += ("--token", "test")
    assert "SENTINEL_PASSWORD_FILE" in sentinel(*command, code=2).output
    settings = {"XDG_CONFIG_HOME": str(tmp_path), "AWS_SECRET_ACCESS_KEY": "secret", "SENTINEL_PASSWORD": None}
    assert "enable sentinel-network" in sentinel(*command, **settings).output
    assert running_pid(sentinel.home) is None

    path = tmp_path / "systemd" / "user" / "sentinel-network.service"
    unit = dict(line.split("=", 1) for line in path.read_text().splitlines() if "=" in line)
    assert unit["ExecStart"].endswith("network up --share=market.example --token=test")
    assert unit["Restart"] == "on-failure"
    variables = dict(word.split("=", 1) for word in shlex.split(Path(unit["EnvironmentFile"]).read_text()))
    assert variables["SENTINEL_RPC"] == "https://node.example/secret"
    assert variables["AWS_SECRET_ACCESS_KEY"] == "secret"
    assert variables["SENTINEL_HOME"] == str(sentinel.home)
    assert shutil.which("node", path=variables["PATH"]) == shutil.which("node")
    if shutil.which("systemd-analyze"):
        check = subprocess.run(["systemd-analyze", "verify", path], capture_output=True, timeout=60, check=True)
        assert path.name.encode() not in check.stderr
