"""The operator's guide is run as it stands, block by block."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from sentinel_market.chain.local import free_port
from sentinel_market.chain.network import load_network
from sentinel_market.errors import SentinelError
from sentinel_market.keys import Keystore
from sentinel_market.wire.http_client import CoordinatorClient
from tests.support.localnet import TOKEN, LocalNet, local_net

# It starts the command twenty times.
pytestmark = [pytest.mark.chain, pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(1200)]
PAGE = (Path(__file__).parents[2] / "docs" / "operators.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"^```sh\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


def answers(url: str, seconds: float = 60.0) -> bool:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        try:
            return CoordinatorClient(url).health().ok
        except SentinelError:
            time.sleep(0.2)
    return False


@pytest.fixture
def net(tmp_path: Path) -> Iterator[LocalNet]:
    """A chain of its own: other tests move the clock of theirs, and `doctor` looks at it."""
    with local_net(tmp_path / "chain") as running:
        yield running


def test_the_guide_does_what_it_says(net: LocalNet, tmp_path: Path) -> None:
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    values = {"RPC": net.network.rpc[0], "TOKEN": net.network.contracts["Token"], "COORDINATOR": url, "PORT": str(port)}
    values |= {name: "0x" + f"{number:02x}" * 20 for number, name in enumerate(("ALICE", "BOB", "CAROL"), 0xA1)}
    assert set(re.findall(r"export (\w+)=", BLOCKS[0])) == set(values)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SENTINEL_")}
    environment |= values | {"SENTINEL_PASSWORD": "pw"}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    homes = {"ours": tmp_path / "ours", "theirs": tmp_path / "theirs"}

    def run(block: str) -> str:
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", block],
            cwd=tmp_path,
            env=environment,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        assert done.returncode == 0, f"{block}\n{done.stdout}"
        return done.stdout

    server: subprocess.Popen[bytes] | None = None
    try:
        for block in BLOCKS[1:]:
            environment["SENTINEL_HOME"] = str(homes["theirs" if server else "ours"])
            if "coordinator start" in block:
                server = subprocess.Popen(["bash", "-c", f"exec {block}"], cwd=tmp_path, env=environment)
                assert answers(url)
                environment["DIGEST"] = load_network(tmp_path / "market.json").manifest.digest
                continue
            lines = block.splitlines(keepends=True)
            if lines[0].startswith("sentinel key new"):
                run(lines.pop(0))
                name = "wanda" if server else "ops"
                identity = Keystore(Path(environment["SENTINEL_HOME"]) / "keys").get(name)
                tokens = {identity.account: 100 * TOKEN} if server else {}
                net.chain.give(net.network, gas=[identity.account, identity.hot], tokens=tokens)
            output = run("".join(lines))
        assert server is not None
        assert "100" in output
    finally:
        if server is not None:
            server.terminate()
            server.wait(30)
    params = load_network(tmp_path / "market.json").manifest.params
    assert (params["feeBps"], params["minSlotStake"]) == (100, str(50 * TOKEN))
