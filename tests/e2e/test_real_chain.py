"""A shared network on a chain that it does not own: a separate Anvil, with an ERC-20 of 6 decimals and no faucet."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.harness.local_chain import LocalChain
from sentinel_market.network.chain.abis import encode_creation
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.manifest import load_network
from sentinel_market.network.testnet.anvil import find_anvil
from sentinel_market.network.testnet.process import HOST, ServerProcess, find_free_port, wait_until_ready
from sentinel_market.utils.amounts import parse_amount
from sentinel_market.utils.ports import port_error
from tests.support.command_line import PASSWORD, CommandLine
from tests.support.jobs_on_chain import encode_calldata

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(900)]
DATA = Path(__file__).parents[2] / "examples" / "commands" / "train.jsonl"


class Wallet:
    """Somebody who has the chain's coin and the token, and sends exactly what a sentence asks for."""

    def __init__(self, url: str) -> None:
        self._chain = LocalChain([url])
        self.token = self._send(data="0x" + encode_creation("Token", (6,)).hex())

    def pay(self, sentence: str) -> None:
        payments = re.findall(r"(?:send|, and) (.*?) to (0x[0-9a-fA-F]{40})", sentence)
        assert payments, sentence
        for amounts, address in payments:
            for coin in re.findall(r"([\d.]+) of the chain's coin", amounts):
                self._send(to=address, value=hex(parse_amount(coin, 18)))
            for money in re.findall(r"([\d.]+) SNTL", amounts):
                data = encode_calldata("Token", "faucet", address, parse_amount(money, 6))
                self._send(to=self.token, data="0x" + data.hex())

    def _send(self, **fields: str) -> str:
        tx_hash = self._chain.rpc("eth_sendTransaction", {"from": self._chain.accounts[0], **fields})
        while (receipt := self._chain.rpc("eth_getTransactionReceipt", tx_hash)) is None:
            time.sleep(0.1)
        return str(receipt["contractAddress"])


def test_a_job_is_paid_in_a_token_of_six_decimals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.chdir(tmp_path)
    operator, worker, submitter = (CommandLine(tmp_path / name) for name in ("operator", "worker", "submitter"))
    port = find_free_port()
    with ExitStack() as cleanup:
        command = [str(find_anvil()), "--quiet", "--port", str(port), "--block-time", "1"]
        node = ServerProcess(command, log_file=tmp_path / "anvil.log")
        cleanup.enter_context(wait_until_ready(node, lambda: bool(port_error(HOST, port)), "Anvil"))
        wallet = Wallet(f"http://{HOST}:{port}")

        network_up = ["network", "up", "--share", HOST, "--port", str(find_free_port()), "--detach"]
        network_up += ["--rpc", f"http://{HOST}:{port}", "--token", wallet.token]
        wallet.pay(operator(*network_up, code=2).output)
        line = operator.json(*network_up)["join_line"]
        cleanup.callback(operator, "network", "down")

        join = ["join", line, "--yes"]
        wallet.pay(worker(*join, code=2).output)
        log = cleanup.enter_context((tmp_path / "worker.log").open("w"))
        environment = os.environ | {"SENTINEL_HOME": str(worker.home), "SENTINEL_PASSWORD": PASSWORD}
        process = subprocess.Popen(
            [sys.executable, "-m", "sentinel_market", *join], env=environment, stdout=log, stderr=log
        )
        cleanup.enter_context(process)
        cleanup.callback(process.kill)

        tune = ["tune", "tiny", DATA, "--offline", "--network", line, "--steps", "10", "--out", "my-model", "--yes"]
        # The worker lists itself only after it has staked and measured its machine.
        while "no worker is online" in (refusal := submitter(*tune, code=2).output):
            assert process.poll() is None, (tmp_path / "worker.log").read_text()
            time.sleep(2)
        wallet.pay(refusal)
        submitter(*tune)
        assert json.loads((tmp_path / "my-model" / "receipt.json").read_text())["job_number"] == 1
        assert line in operator("network", "status").output

        chain = ChainClient.connect(load_network(worker.home / "network.json"))
        assert (chain.network.decimals, chain.network.faucet) == (6, False)
        account = worker.json("key", "list")[0]["account"]
        assert chain.vault.get_account(account).balance + chain.token.balance_of(account) > 0
