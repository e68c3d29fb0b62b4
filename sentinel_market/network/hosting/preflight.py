"""Try all that a network will need from its chain's nodes, before the operator sends any money there.

Each check sends requests of the kind that the programs send, and none of them costs gas. All checks run on each node,
because any of them may become the only one that answers. One error names all that is missing.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from sentinel_market.network.chain.abis import ZERO_ADDRESS, load_artifact
from sentinel_market.network.chain.reader import ChainReader
from sentinel_market.network.chain.rpc import FallbackProvider, RevertError, RpcError
from sentinel_market.network.chain.transactor import Transactor
from sentinel_market.network.manifest import CONTRACTS
from sentinel_market.utils.errors import ChainMismatchError, ChainUnavailableError, SentinelError

_CANCUN_PROBE: Final = bytes.fromhex("5f5f5d5f5f5f5e00")
"""This code runs TSTORE and MCOPY. The contracts need them, and older chains lack them."""
_BLOCK_NUMBER_PROBE: Final = bytes.fromhex("435f5260205ff3")
"""This code returns `block.number`."""
_MAX_CODE_BYTES: Final = 24_576
"""The largest contract by EIP-170. Longer creation code, as that of the factory with its pool, makes two contracts."""
_UNSUPPORTED_METHOD_CODES: Final = (-32600, -32601, -32004)
"""Codes of EIP-1474. Our request is valid JSON-RPC, so a node that calls it invalid (-32600) refuses its method."""
_UNKNOWN_HASH: Final = "0x" + "11" * 32


def require_capable_nodes(rpc: Sequence[str], *, confirmations: int) -> None:
    """Raise ChainMismatchError with all that the nodes lack."""
    first_chain_id = None
    reports = []
    for url in rpc:
        provider = FallbackProvider([url])
        try:
            chain_id = provider.w3.eth.chain_id
        except ChainUnavailableError as error:
            reports.append(f"The node {provider.hosts} lacks:\n- an answer to eth_chainId: {error}")
            continue
        first_chain_id = first_chain_id or chain_id
        missing = _list_missing(provider, chain_id, confirmations)
        if chain_id != first_chain_id:
            missing = [f"chain {first_chain_id}, which the first node has: it serves chain {chain_id}"]
        if missing:
            reports.append("\n- ".join([f"The node {provider.hosts} lacks:", *missing]))
    if reports:
        advice = "a network cannot run with this --rpc, so nothing was sent; choose another node or another chain."
        raise ChainMismatchError("\n".join([advice, *reports]))


def estimate_contracts_cost(transactor: Transactor) -> int:
    """Return the most wei that the creation of all contracts costs. Raises as `Transactor.send` does.

    Most constructors need the earlier contracts. So each estimate stores as much code, and skips the constructor.
    """
    cost = 0
    for name in (*CONTRACTS, *load_artifact("Market").libraries):
        size = len(load_artifact(name).bytecode) // 2
        return_code = b"\x61" + min(size, _MAX_CODE_BYTES).to_bytes(2) + b"\x5f\xf3"  # PUSH2 size, PUSH0, RETURN
        cost += transactor.estimate_creation_cost(return_code.ljust(size, b"\xff"), intent=f"deploy {name}")
    return cost


def _list_missing(provider: FallbackProvider, chain_id: int, confirmations: int) -> list[str]:
    transactor = Transactor(ChainReader(provider, {}), chain_id=chain_id, confirmations=0)
    checks: dict[str, Callable[[], object]] = {
        "the EVM version Cancun or later": partial(provider.w3.eth.call, {"data": _CANCUN_PROBE}),
        "its own block.number, which rules out Arbitrum": partial(_check_block_number, provider),
        "the fees of EIP-1559": partial(_check_fees, provider, transactor),
        "the state of confirmed blocks": partial(_read_state, provider, confirmations),
        "eth_getLogs": partial(_read_logs, provider, confirmations),
        "the nonce of pending transactions": partial(
            provider.request, "eth_getTransactionCount", ZERO_ADDRESS, "pending"
        ),
        "eth_getTransactionByHash": partial(provider.request, "eth_getTransactionByHash", _UNKNOWN_HASH),
        "eth_getTransactionReceipt": partial(provider.request, "eth_getTransactionReceipt", _UNKNOWN_HASH),
        "eth_sendRawTransaction": partial(_check_sending, provider),
        "gas estimates for contracts of our size": partial(estimate_contracts_cost, transactor),
    }
    missing = []
    for need, check in checks.items():
        try:
            check()
        except (SentinelError, RevertError) as error:
            reason = str(error).replace(f"{provider.hosts}: ", "")
            missing.append(f"{need}: {reason}")
    return missing


def _check_block_number(provider: FallbackProvider) -> None:
    """Programs find a job's records in the blocks whose numbers the contracts have stored."""
    before = provider.w3.eth.block_number
    in_contract = int.from_bytes(provider.w3.eth.call({"data": _BLOCK_NUMBER_PROBE}))
    after = provider.w3.eth.block_number
    lag = 4 * provider.get_lag_blocks()
    if not before - lag <= in_contract <= after + lag:
        raise ChainMismatchError(f"it is at block {after}, but its contracts see the block.number {in_contract}")


def _check_fees(provider: FallbackProvider, transactor: Transactor) -> None:
    if provider.header(provider.head())["baseFeePerGas"] is None:
        raise ChainMismatchError("its blocks have no base fee")
    transactor.gas_price()


def _read_state(provider: FallbackProvider, confirmations: int) -> None:
    head = provider.head()
    lag = provider.get_lag_blocks()  # A program may still read at a block when newer ones arrive.

    def find_refusal(depth: int) -> RpcError | None:
        block = hex(max(0, head - depth - lag))
        try:
            for method in ("eth_getBalance", "eth_getTransactionCount", "eth_getCode"):
                provider.request(method, ZERO_ADDRESS, block)
            provider.request("eth_call", {"to": ZERO_ADDRESS, "data": "0x"}, block)
        except RpcError as error:
            return error
        return None

    if refusal := find_refusal(confirmations):
        deepest = bisect_left(range(confirmations), True, key=lambda depth: find_refusal(depth) is not None) - 1
        advice = f"; with this node, --confirmations can be at most {deepest}" if deepest >= 0 else ""
        raise ChainMismatchError(
            f"--confirmations {confirmations} needs the state of the last {confirmations + lag} blocks "
            f"({refusal}){advice}"
        )


def _read_logs(provider: FallbackProvider, depth: int) -> None:
    """Ask for the logs of one block, since the programs adapt to any limit of the range."""
    block = hex(max(0, provider.head() - depth))
    provider.request("eth_getLogs", {"address": [ZERO_ADDRESS], "fromBlock": block, "toBlock": block})


def _check_sending(provider: FallbackProvider) -> None:
    """Send a transaction without any field. A node that takes transactions refuses it for that reason."""
    try:
        provider.request("eth_sendRawTransaction", "0x02c0")
    except RpcError as error:
        if error.code in _UNSUPPORTED_METHOD_CODES:
            raise
