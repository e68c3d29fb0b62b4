"""How much CPU time and how many RPC requests do the chain client's typical operations take?

The node is a local Hardhat node, whose own CPU time is not counted.
"""

from __future__ import annotations

import argparse
import secrets
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from unittest import mock

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.rpc import FallbackProvider
from sentinel_market.network.testnet.hardhat import start_hardhat_node
from sentinel_market.network.testnet.local_chain import LocalChain
from sentinel_market.network.testnet.process import HOST, find_free_port
from sentinel_market.protocol.market import Terms
from sentinel_market.protocol.signing import SigningKey

UNIT = 10**18


def post_job(chain: ChainClient, verifier: str, *, stages: int, replicas: int) -> str:
    """Post a job that nobody accepts, and return its id."""
    terms = Terms(
        job_file="11" * 32,
        stages=stages,
        replicas=replicas,
        steps=replicas,
        threshold=1,
        deadline=chain.head_time() + 86_400,
        auction_period=0,
        verifier_price=UNIT // 100,
        opening_price=UNIT // 10,
        highest_price=UNIT // 10,
        start_fee=0,
        storage_fee=0,
        stake=chain.deployment.min_stake,
        deposit=chain.deployment.min_deposit,
        verifiers=(verifier,),
    )
    return chain.market.post_job(terms, secrets.token_bytes(32))


def measure(name: str, operation: Callable[[], object], *, repeats: int, prepare: Callable[[], object]) -> None:
    """Print the median CPU time of an operation, and the requests of one more run. `prepare` runs before each."""
    operation()
    seconds = []
    for _ in range(repeats):
        prepare()
        started = time.process_time()
        operation()
        seconds.append(time.process_time() - started)
    prepare()
    with mock.patch.object(FallbackProvider, "request", autospec=True, side_effect=FallbackProvider.request) as request:
        operation()
    print(f"| {name} | {1000 * statistics.median(seconds):.2f} | {request.call_count} |", flush=True)


def measure_all(node: LocalChain, repeats: int) -> None:
    """Deploy the contracts, post two jobs, and print one row for each operation."""
    network, key = node.deploy(), SigningKey(secrets.token_bytes(32))
    node.fund(network, gas=[key.address], amounts={key.address: 1000 * UNIT})
    verifier = node.accounts[0]
    node.admit(network, verifier)
    node.rpc("evm_setIntervalMining", 0)
    chain = ChainClient.connect(network, key=key)
    small = post_job(chain, verifier, stages=1, replicas=1)
    large = post_job(chain, verifier, stages=11, replicas=16)
    provider, functions = chain.reader.provider, chain.market.functions

    without_new_block: dict[str, Callable[[], object]] = {
        "a request of the relay": lambda: provider.request("eth_getBlockByNumber", "latest", False),
        "poll a job, no new block": lambda: chain.market.get_job(small),
        "connect, and read a job": lambda: ChainClient.connect(network).market.get_job(small),
        "a transaction": lambda: chain.token.transfer(verifier, 1),
    }
    after_new_block: dict[str, Callable[[], object]] = {
        "read an account": lambda: chain.vault.get_account(verifier),
        "read a job of 1 slot": lambda: chain.market.get_job(small),
        "read a job of 176 slots": lambda: chain.market.get_job(large),
        "`getJob().call()`, 1 slot": lambda: functions.getJob(bytes.fromhex(small)).call(),
        "`getJob().call()`, 176 slots": lambda: functions.getJob(bytes.fromhex(large)).call(),
    }
    print("| operation | CPU ms | requests |\n|---|---|---|")
    for name, operation in without_new_block.items():
        measure(name, operation, repeats=repeats, prepare=lambda: None)
    for name, operation in after_new_block.items():
        measure(name, operation, repeats=repeats, prepare=lambda: node.rpc("evm_mine"))


def main() -> None:
    """Start a node, and measure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=30)
    repeats = parser.parse_args().repeats
    port = find_free_port()
    with tempfile.TemporaryDirectory() as directory, start_hardhat_node(port, Path(directory) / "node.log"):
        measure_all(LocalChain([f"http://{HOST}:{port}"]), repeats)


if __name__ == "__main__":
    main()
