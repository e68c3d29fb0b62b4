"""The chain through the coordinator."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import rlp
from eth_account import Account

from sentinel_market.coordinator.gateway import rpc_relay
from sentinel_market.coordinator.gateway.rpc_filter import INVALID_PARAMETERS, MAX_LOG_BLOCKS, UNKNOWN_METHOD
from sentinel_market.coordinator.gateway.rpc_relay import MAX_RESPONSE_BYTES
from sentinel_market.network.chain.abis import load_contract
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.rpc import FallbackProvider, RevertError, RpcError
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.coordinator import RunningCoordinator
from testbed.jobs_on_chain import encode_calldata
from testbed.localnet import UNIT, new_key
from tests.integration.coordinator.support import Parties, Server, wait_until
from tests.support.faulty_node import KEY, FaultyNode, always, error, faulty_node, result
from tests.support.open_runs import open_pool

pytestmark = pytest.mark.chain

RPC_TIMEOUT_SECONDS = 120
"""Some tests hold reads at the node while they do other work. On a loaded machine, that outlasts the usual timeout."""
FORBIDDEN_METHODS = [
    "hardhat_setBalance",
    "hardhat_impersonateAccount",
    "hardhat_reset",
    "hardhat_mine",
    "anvil_setBalance",
    "anvil_setStorageAt",
    "anvil_dumpState",
    "anvil_loadState",
    "anvil_nodeInfo",
    "evm_mine",
    "evm_increaseTime",
    "evm_snapshot",
    "evm_revert",
    "debug_traceCall",
    "trace_block",
    "txpool_content",
    "admin_nodeInfo",
    "personal_sign",
    "eth_sendTransaction",
    "eth_sendUnsignedTransaction",
    "eth_sendRawTransactionSync",
    "eth_accounts",
    "eth_sign",
    "eth_newFilter",
    "eth_subscribe",
    "eth_simulateV1",
    "web3_clientVersion",
    "ETH_CALL",
]


@pytest.fixture
def relayed(parties: Parties, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[FaultyNode, Server]]:
    """A coordinator whose node can misbehave. Its blocks are slow, so it shares reads for as long as it ever does."""
    monkeypatch.setattr(rpc_relay, "FallbackProvider", partial(FallbackProvider, timeout=RPC_TIMEOUT_SECONDS))
    with faulty_node(parties.net.network.rpc[0]) as node:
        network = replace(parties.net.network, rpc=(node.url,), poll_seconds=2)
        server = Server(parties, RunningCoordinator(network, tmp_path))
        yield node, server
        server.close()


def create_provider(server: Server) -> FallbackProvider:
    return FallbackProvider([f"{server.url}/rpc"], pauses=(), timeout=RPC_TIMEOUT_SECONDS)


def post(server: Server, method: str, *params: Any) -> httpx.Response:
    body = {"jsonrpc": "2.0", "id": "mine", "method": method, "params": params}
    return httpx.post(f"{server.url}/rpc", json=body, trust_env=False, timeout=60, verify=False)


def test_the_chain_client_behaves_as_on_a_direct_node(parties: Parties, server: Server) -> None:
    net, party = parties.net, parties.net.party()
    member = net.network.served_at(server.url)
    chain = ChainClient.connect(member, key=party.cold_key)
    for count in (1, 2, 3):
        chain.vault.add_stake(UNIT)
        assert chain.vault.get_account(party.account).free_stake == count * UNIT

    job = parties.post_job(replace(party, cold_chain=chain))
    job.close_round()
    assert chain.market.list_records(job.read()) == net.reader.market.list_records(job.read()) != []

    def rejections(client: ChainClient, poor: ChainClient) -> list[str]:
        attempts = (
            lambda: client.market.get_job("11" * 32),
            lambda: client.vault.unbond(party.account, 1000 * UNIT),
            lambda: poor.vault.set_hot_key(party.account, 1),
        )
        sentences = []
        for attempt in attempts:
            with pytest.raises(TransactionRejectedError) as rejection:
                attempt()
            sentences.append(str(rejection.value))
        return sentences

    poor_key = new_key()
    direct = rejections(party.cold_chain, ChainClient.connect(net.network, key=poor_key))
    assert rejections(chain, ChainClient.connect(member, key=poor_key)) == direct
    assert "cannot pay for gas" in direct[2]


def test_other_methods_and_unbounded_parameters_never_reach_the_node(
    parties: Parties, relayed: tuple[FaultyNode, Server]
) -> None:
    node, server = relayed
    market, provider = parties.net.network.contracts["Market"], create_provider(server)
    call = {"to": market, "data": "0x" + encode_calldata("Market", "jobCount").hex()}
    logs = {"address": [market], "fromBlock": "0x1", "toBlock": "0x1"}
    unbounded = [
        ("eth_call", call, "latest", {market: {"code": "0x5b600056"}}),
        ("eth_call", call | {"gas": "0xffffffffff"}, "latest"),
        ("eth_call", call | {"input": "0x00"}, "latest"),
        ("eth_getBlockByNumber", "latest", True),
        ("eth_getLogs", logs | {"toBlock": hex(MAX_LOG_BLOCKS + 1)}),
        ("eth_getLogs", logs | {"toBlock": "latest"}),
        ("eth_getLogs", logs | {"address": []}),
        ("eth_getLogs", {"address": [market]}),
        ("eth_getLogs", logs | {"topics": [["0x" + "11" * 32] * 5]}),
    ]
    seen: list[Any] = []

    def record(request: Any) -> None:
        """Leave out the indexer's requests. It reads several contracts' events at once, and sets no gas limit."""
        method, params = request["method"], request["params"]
        is_own_filter = method == "eth_getLogs" and len(params[0].get("address", ())) > 1
        is_own_call = method == "eth_call" and params[0].keys() == {"to", "data"} and params[1] != "latest"
        if method != "eth_getBlockByNumber" and not is_own_filter and not is_own_call:
            seen.append(request)

    node.fault = record
    for method in FORBIDDEN_METHODS:
        assert post(server, method).json()["error"]["code"] == UNKNOWN_METHOD
    for request in unbounded:
        assert post(server, *request).json()["error"]["code"] == INVALID_PARAMETERS
    with httpx.Client(trust_env=False) as http:
        for body in ('[{"method": "eth_chainId"}]', "[" * 100_000, '{"method": "eth_chainId", "params": {}}', ""):
            assert http.post(f"{server.url}/rpc", content=body).status_code == 422
    assert seen == []

    provider.request("eth_call", call, "latest")
    assert int(seen[0]["params"][0]["gas"], 16) == 2**24


def test_only_calls_of_the_contracts_and_plain_transfers_are_sent(parties: Parties, server: Server) -> None:
    net, provider, secret = parties.net, create_provider(server), b"\x42" * 32
    sender, recipient, token = Account.from_key(secret).address, new_key().address, net.network.contracts["Token"]
    net.chain.fund(net.network, gas=[sender])
    nonce = int(provider.request("eth_getTransactionCount", sender, "pending"), 16)
    common = {"chainId": net.network.chain_id, "nonce": nonce, "gas": 200_000, "to": recipient}

    def signed(**fields: Any) -> str:
        fees = {} if "gasPrice" in fields else {"maxFeePerGas": 10**10, "maxPriorityFeePerGas": 10**9}
        return Account.sign_transaction(common | fees | fields, secret).raw_transaction.to_0x_hex()

    mint = encode_calldata("Token", "faucet", sender, UNIT)
    delegation = Account.sign_authorization({"chainId": 0, "address": token, "nonce": nonce + 1}, secret)
    refused = [
        signed(to="", data=b"\x00"),
        signed(to=""),
        signed(data=b"\x01"),
        signed(to=token, data=mint),
        signed(to=token, data=mint, gasPrice=10**10),
        signed(gas=2**24 + 1),
        signed(authorizationList=[delegation]),
        "0x03" + signed()[4:],
        "0x02" + rlp.encode([[b""]] * 12).hex(),
        "0x02f8",
        "0x0280",
        "0x",
    ]
    for raw in refused:
        with pytest.raises((RevertError, RpcError), match=r"coordinator|gas limit may be"):
            provider.request("eth_sendRawTransaction", raw)
    with pytest.raises(TransactionRejectedError, match="sentinel network faucet"):
        chain = ChainClient.connect(net.network.served_at(server.url), key=parties.outsider.key)
        chain.transactor.send(chain.token.functions.faucet(sender, UNIT), intent="mint")
    assert net.reader.token.balance_of(sender) == 0

    provider.request("eth_estimateGas", {"from": sender, "to": recipient, "value": "0x7", "data": "0x"})
    provider.request("eth_sendRawTransaction", signed(value=7))
    assert net.reader.gas_balance(recipient) == 7


def test_a_backer_reaches_a_pool_but_no_other_contract(parties: Parties, server: Server) -> None:
    net = parties.net
    number = open_pool(net, parties.submitter, net.verifier())
    chain = ChainClient.connect(net.network.served_at(server.url), key=net.party().cold_key)
    pool = chain.pools.get_pool(number)
    assert chain.pools.pledge(pool, pool.min_pledge) == chain.pools.refund(number) == pool.min_pledge

    implementation = chain.reader.call(chain.pools.functions.implementation())
    with pytest.raises(TransactionRejectedError, match="only calls of the network's contracts"):
        chain.reader.call(load_contract("Pool", implementation).functions.getPool())


def test_errors_pass_without_the_nodes_address(parties: Parties, relayed: tuple[FaultyNode, Server]) -> None:
    node, server = relayed
    request = ("eth_getCode", parties.outsider.account, "latest")
    node.fault = always(error(-32005, f"limit exceeded for {node.url}"))
    refusal = post(server, *request)
    assert refusal.json()["id"] == "mine"
    assert refusal.json()["error"]["code"] == -32005
    assert refusal.json()["error"]["message"].startswith("limit exceeded for ")
    node.fault = always((502, node.url))
    outage = post(server, *request)
    assert outage.status_code == 503
    assert not any(secret in refusal.text + outage.text for secret in (KEY, str(node.port), "127.0.0.1"))
    node.fault = always(result("0x" + "00" * MAX_RESPONSE_BYTES))
    assert post(server, *request).json()["error"]["message"] == "the answer is too large"


def test_equal_reads_are_shared_and_a_transaction_ends_that(
    parties: Parties, relayed: tuple[FaultyNode, Server]
) -> None:
    node, server = relayed
    provider, release = create_provider(server), threading.Event()
    node.fault = lambda request: result("0x1") if request["method"] == "eth_gasPrice" and release.wait(60) else None
    with ThreadPoolExecutor(12) as threads:
        try:
            reads = [threads.submit(provider.request, "eth_gasPrice") for _ in range(10)]
            wait_until(lambda: "sentinel_connections 11.0" in server.metrics())
            wait_until(lambda: "eth_gasPrice" in node.requests)
            assert node.requests.count("eth_gasPrice") == 1
            chain = ChainClient.connect(parties.net.network.served_at(server.url), key=parties.outsider.cold_key)
            chain.vault.add_stake(1)
            reads.append(threads.submit(provider.request, "eth_gasPrice"))
            wait_until(lambda: node.requests.count("eth_gasPrice") == 2)
        finally:
            release.set()
        assert {read.result() for read in reads} == {"0x1"}


def test_a_node_that_hangs_for_strangers_does_not_hold_up_a_job(
    parties: Parties, relayed: tuple[FaultyNode, Server]
) -> None:
    node, server = relayed
    job, provider, release = parties.post_job(), create_provider(server), threading.Event()
    node.fault = lambda request: result("0x1") if request["method"] == "eth_getBalance" and release.wait(60) else None
    with ThreadPoolExecutor(40) as threads:
        try:
            reads = [threads.submit(provider.request, "eth_getBalance", new_key().address, "latest") for _ in range(40)]
            wait_until(lambda: node.requests.count("eth_getBalance") >= 8)
            client = server.client(parties.submitter)
            assert client.get_blob(job.id, client.put_blob(job.id, b"data"), max_bytes=4) == b"data"
            assert not any(read.done() for read in reads)
        finally:
            release.set()
    assert post(server, "eth_chainId").json()["result"] == hex(parties.net.network.chain_id)
