"""A network on Hardhat is temporary."""

import shutil
from pathlib import Path
from typing import Any

import httpx
import pytest

from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.launch import run_network
from sentinel_market.network.join import join_network
from sentinel_market.network.testnet.process import BLOCKED_PORTS
from sentinel_market.utils.errors import ConfigError, FatalError
from sentinel_market.utils.settings import Settings
from testbed.local_chain import LocalChain
from testbed.ports import find_free_port


@pytest.fixture
def operator(tmp_path: Path) -> Settings:
    return Settings.from_home(tmp_path / "operator")


@pytest.fixture
def options() -> dict[str, Any]:
    return {"chain": "hardhat", "port": find_free_port(), "verifier": ("0x" + "11" * 20,)}


@pytest.mark.chain
def test_each_start_makes_a_new_network_that_the_old_members_can_join(
    operator: Settings, options: dict[str, Any], tmp_path: Path
) -> None:
    member = Settings.from_home(tmp_path / "member")
    folder = NetworkFolder.in_home(operator)
    with run_network(operator, None, options) as running:
        assert LocalChain([running.node.url]).accounts == []
        # A wallet can reach the node, and a web page cannot.
        assert httpx.URL(running.node.url).port not in BLOCKED_PORTS
        request = {"jsonrpc": "2.0", "id": 1, "method": "eth_chainId"}
        for origin, status in {"chrome-extension://a": 200, "http://chrome-extension": 403, "null": 403}.items():
            response = httpx.post(
                running.node.url, json=request, headers={"Origin": origin}, trust_env=False, timeout=60
            )
            assert response.status_code == status
        first = join_network(member, folder.read_join_line())
        shutil.copytree(operator.home, tmp_path / "killed", symlinks=True)
    assert not operator.network_file.is_symlink()

    shutil.rmtree(operator.home)
    (tmp_path / "killed").rename(operator.home)  # These are the files that kill -9 would have left.
    with run_network(operator, None, options) as running:
        for home in (member, operator):
            assert join_network(home, folder.read_join_line()).chain_id != first.chain_id
        running.node.stop()
        with pytest.raises(FatalError, match=r"chain\.log"):
            running.run_forever()
    assert not operator.network_file.exists()
    assert not list(folder.path.iterdir())


def test_the_keys_of_another_network_are_never_deleted(operator: Settings, options: dict[str, Any]) -> None:
    keystore = NetworkFolder.in_home(operator).keystore
    keystore.create("operator", "a long password", light=True)  # A first start on a real chain waits for gas like this.
    with pytest.raises(ConfigError, match="SENTINEL_HOME"), run_network(operator, None, options):
        pass
    assert keystore.has("operator")
