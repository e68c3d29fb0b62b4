"""Somebody who deploys and runs a network with the command line, from a home of his own."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from sentinel_market.cli.main import cli
from sentinel_market.keys import Keystore
from tests.support.localnet import LocalNet

PANEL = ["0x" + f"{number:02x}" * 20 for number in (0xA1, 0xB2, 0xC3)]


@dataclass
class Operator:
    """A person with a home, gas, and the address of a token."""

    net: LocalNet
    home: Path

    def __call__(self, *words: object, code: int = 0, **env: str) -> Result:
        values = {"SENTINEL_HOME": str(self.home), "SENTINEL_PASSWORD": "pw", **env}
        done = CliRunner().invoke(cli, [str(word) for word in words], env=values)
        assert done.exit_code == code, done.output
        return done

    @property
    def account(self) -> str:
        return Keystore(self.home / "keys").get("ops").account

    def deploy(self, file: Path, *more: object, code: int = 0) -> Result:
        panel = [word for one in PANEL for word in ("--arbitrator", one)]
        token = self.net.network.contracts["Token"]
        words = ("deploy", "ops", "--network", file, "--rpc", self.net.network.rpc[0], "--token", token, *panel)
        return self(*words, "--confirmations", 1, *more, code=code)

    def sent(self) -> int:
        return int(self.net.client().provider.ask("eth_getTransactionCount", self.account, "latest"), 16)


@pytest.fixture
def operator(net: LocalNet, tmp_path: Path) -> Operator:
    one = Operator(net, tmp_path / "operator")
    one("key", "new", "ops", "--light")
    net.chain.give(net.network, gas=[one.account])
    return one
