"""A shared network on a chain that it does not own: a separate Anvil, of which it may use only the standard methods."""

import json
import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import httpx
import pytest

from sentinel_market.network.chain.abis import encode_creation
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.manifest import load_network
from sentinel_market.network.testnet.process import HOST, ServerProcess, wait_until_ready
from sentinel_market.network.testnet.proxy import RpcProxy
from sentinel_market.network.testnet.tools import find_anvil
from sentinel_market.utils.amounts import parse_amount
from sentinel_market.utils.ports import port_error
from testbed.jobs_on_chain import encode_calldata
from testbed.local_chain import LocalChain
from testbed.ports import find_free_port
from tests.support.command_line import PASSWORD, CommandLine

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.live, pytest.mark.timeout(900)]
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


def forward_standard_method(node: httpx.Client, request: bytes) -> bytes:
    if not json.loads(request)["method"].startswith("eth_") or b'"eth_sendTransaction"' in request:
        return b'{"jsonrpc": "2.0", "id": 1, "error": {"code": -32601, "message": "method not found"}}'
    return node.post("/", content=request, headers={"Content-Type": "application/json"}).content


@pytest.mark.parametrize("has_faucet", [True, False], ids=["test-token", "six-decimals"])
def test_a_stranger_gets_from_the_join_line_to_pay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_faucet: bool
) -> None:
    """With the test token, only the operator is funded by hand. With a real one, each is told what to send."""
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.chdir(tmp_path)
    operator, worker, submitter = (CommandLine(tmp_path / name) for name in ("operator", "worker", "submitter"))
    port = find_free_port()
    with ExitStack() as cleanup:
        command = [str(find_anvil()), "--quiet", "--port", str(port), "--block-time", "1", "--base-fee", str(2 * 10**9)]
        node = ServerProcess(command, log_file=tmp_path / "anvil.log")
        cleanup.enter_context(wait_until_ready(node, lambda: bool(port_error(HOST, port)), "Anvil"))
        wallet = Wallet(f"http://{HOST}:{port}")
        http = cleanup.enter_context(httpx.Client(base_url=f"http://{HOST}:{port}", timeout=60, trust_env=False))
        provider = cleanup.enter_context(closing(RpcProxy(partial(forward_standard_method, http))))

        network_up = ["network", "up", "--share", HOST, "--port", str(find_free_port()), "--detach"]
        network_up += ["--rpc", provider.url, "--token", "test" if has_faucet else wallet.token]
        wallet.pay(operator(*network_up, code=2).output)
        line = operator.json(*network_up)["join_line"]
        cleanup.callback(operator, "network", "down")

        join = ["join", line, "--yes"]
        if not has_faucet:
            wallet.pay(worker(*join, code=2).output)
        log = cleanup.enter_context((tmp_path / "worker.log").open("w"))
        environment = os.environ | {"SENTINEL_HOME": str(worker.home), "SENTINEL_PASSWORD": PASSWORD}
        process = subprocess.Popen(
            [sys.executable, "-m", "sentinel_market", *join], env=environment, stdout=log, stderr=log
        )
        cleanup.enter_context(process)
        cleanup.callback(process.kill)

        tune = ["tune", "tiny", DATA, "--offline", "--network", line, "--steps", "10", "--out", "my-model", "--yes"]
        tune.append("--allow-workers=any")
        chain = ChainClient.connect(load_network(operator.home / "network.json"))
        with connect_coordinator(chain) as coordinator:
            # The worker lists itself only after it has staked and measured its machine.
            while not any(listing.role == "worker" for listing in coordinator.get_listings()):
                assert process.poll() is None, (tmp_path / "worker.log").read_text()
                time.sleep(2)
        if not has_faucet:
            wallet.pay(submitter(*tune, code=2).output)
        submitter(*tune)
        assert json.loads((tmp_path / "my-model" / "receipt.json").read_text())["job_number"] == 1
        assert line in operator("network", "status").output

        assert chain.network.decimals == (18 if has_faucet else 6)
        assert chain.network.faucet == has_faucet
        assert chain.deployment.countersignatures == (1 if has_faucet else 2)
        assert len(chain.registry.list_verifiers()) == (2 if has_faucet else 4)
        account = worker.json("key", "list")[0]["account"]
        funds = chain.vault.get_account(account)
        gift = parse_amount("100", 18) if has_faucet else funds.stake
        assert funds.stake + funds.balance + chain.token.balance_of(account) > gift
