"""The first start of a network on a chain that it does not run itself."""

import re
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from web3.eth import Eth

from sentinel_market.cli.membership.status import read_status
from sentinel_market.network.chain import transactor
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.plan import TransactionPlan
from sentinel_market.network.hosting.bootstrap import Bootstrapper
from sentinel_market.network.hosting.certificate import make_certificate
from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.launch import run_network
from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.utils.amounts import parse_amount
from sentinel_market.utils.errors import (
    ChainMismatchError,
    ChainUnavailableError,
    ConfigError,
    TransactionRejectedError,
)
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.settings import load_settings
from testbed.local_chain import LocalChain
from testbed.localnet import LocalNet, new_key
from testbed.ports import find_free_port
from testbed.pruned_node import run_pruned_node
from testbed.public_chain.glamsterdam import glamsterdam_prices, run_anvil
from tests.support.faulty_node import KEY, always, error, faulty_node, result

pytestmark = pytest.mark.chain
DELEGATION = "0xef0100" + "ab" * 20


def make_bootstrapper(folder: Path, *rpc: str, confirmations: int = 0) -> Bootstrapper:
    options = ShareOptions(countersignatures=1, confirmations=confirmations, faucet_cap="0")
    return Bootstrapper(NetworkFolder(folder), options, rpc=rpc, password="pw", max_gas_price=10**12)


@pytest.fixture
def bootstrapper(localnet: LocalNet, tmp_path: Path) -> Bootstrapper:
    return make_bootstrapper(tmp_path, localnet.url)


def test_a_chain_with_two_block_numbers_is_refused_before_gas_is_requested(bootstrapper, monkeypatch):
    # As on Arbitrum, the node counts far more blocks than a contract sees.
    monkeypatch.setattr(Eth, "block_number", property(lambda eth: eth.get_block_number() + 10**8))
    with pytest.raises(ChainMismatchError, match=r"block\.number"):
        bootstrapper.deploy(TransactionPlan())


def test_the_verifiers_of_a_new_network_are_not_low_on_gas(bootstrapper, localnet):
    localnet.chain.rpc("hardhat_setBalance", bootstrapper.identities["operator"].account, hex(10**20))
    network = bootstrapper.deploy(TransactionPlan())
    first, second = bootstrapper.fund_verifiers(network).values()
    localnet.chain.rpc("hardhat_setBalance", second, "0x1")
    with closing(ChainClient.connect(network)) as chain:
        statuses = read_status(chain, load_settings(), [first, second])
    assert [status.low_on_gas for status in statuses] == [(), (second,)]


@pytest.mark.parametrize("fork", ["Cancun", "Glamsterdam"])
def test_the_requested_gas_covers_the_first_start(tmp_path, fork):
    with ExitStack() as stack:
        # With this base fee, the price of gas hardly changes from block to block.
        url = stack.enter_context(run_anvil(tmp_path, "--base-fee", "7"))
        chain = LocalChain([url])
        if fork == "Glamsterdam":
            url = stack.enter_context(glamsterdam_prices(url))
        bootstrapper = make_bootstrapper(tmp_path, url)
        operator = bootstrapper.identities["operator"].account
        with pytest.raises(ConfigError, match=operator) as request:
            bootstrapper.deploy(TransactionPlan())
        (amount,) = re.findall(r"send ([\d.]+) ", str(request.value))
        wei = parse_amount(amount, 18)
        chain.rpc("anvil_setBalance", operator, hex(wei))

        plan = TransactionPlan()
        network = bootstrapper.deploy(plan)
        assert len(bootstrapper.fund_verifiers(network)) == 2

        keys = [
            key for name, one in bootstrapper.identities.items() if name != "operator" for key in (one.account, one.hot)
        ]
        given = sum(map(chain.provider.w3.eth.get_balance, keys))
        most = given + sum(transaction.max_cost for transaction in plan.transactions)
        assert most < wei < 2 * most


def test_one_error_names_all_that_each_node_lacks(localnet, tmp_path):
    refused = ("eth_getLogs", "eth_sendRawTransaction", "eth_getTransactionReceipt", "eth_getTransactionByHash")
    for _ in range(50):
        localnet.chain.rpc("evm_mine")
    oldest_state = localnet.chain.provider.head() - 40

    def answer_as_a_free_plan(request):
        method, params = request["method"], request["params"]
        if method in refused:
            return error(-32601, f"your plan {KEY} does not have this method")
        if method == "eth_estimateGas" and len(params[0]["data"]) > 40_000:
            return error(-32000, "gas required exceeds allowance")
        if method == "eth_getBalance" and int(params[1], 16) < oldest_state:
            return error(-32000, "missing trie node")
        return None

    with faulty_node(localnet.url) as free_plan, faulty_node(localnet.url) as other_chain:
        free_plan.fault = answer_as_a_free_plan
        other_chain.fault = always(result("0x2105"), "eth_chainId")
        bootstrapper = make_bootstrapper(tmp_path, localnet.url, free_plan.url, other_chain.url, confirmations=64)
        operator = bootstrapper.identities["operator"].account
        localnet.chain.give_gas(operator)
        with pytest.raises(ChainMismatchError) as refusal:
            bootstrapper.deploy(TransactionPlan())

    message = str(refusal.value)
    for need in (*refused, "deploy Market", "--confirmations 64", "chain 8453"):
        assert need in message
    assert KEY not in message
    assert localnet.url.removeprefix("http://") + " " not in message
    assert localnet.chain.provider.w3.eth.get_transaction_count(operator) == 0


def test_a_read_only_node_that_calls_a_transaction_an_invalid_request_is_refused(localnet, tmp_path):
    with faulty_node(localnet.url) as node:
        node.fault = always(error(-32600, "this endpoint is read-only"), "eth_sendRawTransaction")
        with pytest.raises(ChainMismatchError, match=r"eth_sendRawTransaction: .*read-only"):
            make_bootstrapper(tmp_path, node.url).deploy(TransactionPlan())


def test_a_chain_without_a_base_fee_is_refused(localnet, tmp_path):
    def drop_base_fee(request):
        if request["method"] != "eth_getBlockByNumber":
            return None
        return result(node.forward(request["method"], *request["params"])["result"] | {"baseFeePerGas": None})

    with faulty_node(localnet.url) as node:
        node.fault = drop_base_fee
        with pytest.raises(ChainMismatchError, match="EIP-1559"):
            make_bootstrapper(tmp_path, node.url).deploy(TransactionPlan())


def test_an_owner_with_a_delegation_deploys_nothing_but_stops_no_network(tmp_path, caplog):
    with run_anvil(tmp_path) as url:
        chain, bootstrapper = LocalChain([url]), make_bootstrapper(tmp_path, url)
        operator = bootstrapper.identities["operator"].account
        chain.rpc("anvil_setBalance", operator, hex(10**20))
        chain.rpc("anvil_setCode", operator, DELEGATION)
        with pytest.raises(ConfigError, match=f"{operator}.*7702"):
            bootstrapper.deploy(TransactionPlan())
        assert chain.provider.w3.eth.get_transaction_count(operator) == 0

        chain.rpc("anvil_setCode", operator, "0x")
        network = bootstrapper.deploy(TransactionPlan())
        chain.rpc("anvil_setCode", operator, DELEGATION)
        assert bootstrapper.fund_verifiers(network)
        assert re.search(f"{operator}.*7702", caplog.text)


def test_the_ownership_goes_to_a_contract_but_to_no_account_with_a_delegation(localnet):
    net, delegated, multisig = localnet.deploy(), new_key().address, new_key().address
    registry = net.owner.cold_chain.registry
    registry.transfer_ownership(delegated)
    localnet.chain.rpc("hardhat_setCode", delegated, DELEGATION)
    localnet.chain.rpc("hardhat_setCode", multisig, "0x00")
    with pytest.raises(ConfigError, match=delegated):
        ChainClient.connect(net.network, account=delegated).registry.accept_ownership()
    with pytest.raises(ConfigError, match=delegated):
        registry.transfer_ownership(delegated)
    registry.transfer_ownership(multisig)
    assert registry.pending_owner() == multisig


def test_a_node_that_does_not_answer_is_listed_with_the_others(localnet, tmp_path):
    port = find_free_port()
    with faulty_node(localnet.url) as node:
        node.fault = always(error(-32601, "method not found"), "eth_getLogs")
        with pytest.raises(ChainMismatchError, match=rf"(?s):{port} lacks:.*connection refused.*eth_getLogs"):
            make_bootstrapper(tmp_path, f"http://127.0.0.1:{port}", node.url).deploy(TransactionPlan())


def test_no_gas_is_requested_at_a_price_that_would_not_be_paid(tmp_path):
    with run_anvil(tmp_path, "--base-fee", str(3 * 10**12)) as url:
        bootstrapper = make_bootstrapper(tmp_path, url)
        with pytest.raises(TransactionRejectedError, match=r"over 1000 gwei.*SENTINEL_MAX_GAS_PRICE"):
            bootstrapper.deploy(TransactionPlan())


def test_an_interrupted_start_names_the_gas_and_the_receipt_that_it_lacks(tmp_path, monkeypatch):
    with run_anvil(tmp_path) as url, run_pruned_node(url) as node:
        chain, bootstrapper = LocalChain([url]), make_bootstrapper(tmp_path, node.url)
        operator = bootstrapper.identities["operator"].account

        def interrupt(transaction):
            if transaction.intent == "deploy StakeVault":
                raise KeyboardInterrupt

        chain.rpc("anvil_mine", hex(30))
        chain.rpc("anvil_setBalance", operator, hex(10**20))
        with pytest.raises(KeyboardInterrupt):
            bootstrapper.deploy(TransactionPlan(interrupt))
        chain.rpc("anvil_setBalance", operator, "0x1")
        with pytest.raises(ConfigError, match=rf"send [\d.]+ .* to {operator}.*same command"):
            bootstrapper.deploy(TransactionPlan())

        chain.rpc("anvil_mine", hex(130))
        node.prune(120)
        monkeypatch.setattr(transactor, "RECEIPT_TIMEOUT_SECONDS", 0)
        with pytest.raises(ChainUnavailableError, match=r"was mined in block 31, .* pruned .*SENTINEL_RPC"):
            bootstrapper.deploy(TransactionPlan())


def test_a_restart_checks_a_new_node(localnet, tmp_path, monkeypatch):
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path))
    settings = load_settings()
    folder = NetworkFolder.in_home(settings)
    write_atomically(folder.options_file, ShareOptions(rpc=(localnet.url,)).model_dump_json())
    write_atomically(folder.tls_file, make_certificate())
    localnet.deploy().network.save(folder.coordinator_file)
    monkeypatch.setattr(Bootstrapper, "fund_verifiers", lambda *_: pytest.fail("the start went on"))
    with faulty_node(localnet.url) as node:
        node.fault = always(error(-32601, "method not found"), "eth_getLogs")
        given = {"rpc": (node.url,), "port": find_free_port()}
        with pytest.raises(ChainMismatchError, match="eth_getLogs"), run_network(settings, None, given):
            pass


def test_an_interrupted_start_asks_for_its_first_options(bootstrapper, localnet, tmp_path):
    localnet.chain.give_gas(bootstrapper.identities["operator"].account)
    network = bootstrapper.deploy(TransactionPlan())  # Its plan is never acknowledged.
    options = ShareOptions(countersignatures=2, confirmations=0, faucet_cap="0")
    changed = Bootstrapper(NetworkFolder(tmp_path), options, rpc=(localnet.url,), password="pw", max_gas_price=10**12)
    with pytest.raises(ConfigError, match="repeat that command"):
        changed.deploy(TransactionPlan())
    assert bootstrapper.deploy(TransactionPlan()).contracts == network.contracts
