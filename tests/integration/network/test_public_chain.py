"""The prices and the tokens of public chains, which testbed/public_chain imitates."""

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest

from sentinel_market.coordinator.gateway.addresses import ClientAddress
from sentinel_market.coordinator.gateway.rpc_filter import RpcRequest
from sentinel_market.coordinator.gateway.rpc_relay import RpcRelay
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.deployer import read_currency
from sentinel_market.network.chain.gas import MIN_TYPICAL_GAS
from sentinel_market.network.chain.plan import TransactionPlan
from sentinel_market.network.chain.staking import RESERVE_TRANSACTIONS, gas_reserve
from sentinel_market.network.manifest import Network
from sentinel_market.network.testnet.proxy import RpcProxy
from sentinel_market.utils.amounts import TEST_CURRENCY, use_currency
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.local_chain import LocalChain
from testbed.localnet import new_key
from testbed.minter import Minter
from testbed.public_chain.contracts import install_fee_oracle, install_strict_token
from testbed.public_chain.glamsterdam import glamsterdam_prices, run_anvil

pytestmark = pytest.mark.chain
UNIT = 10**6


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalChain]:
    with run_anvil(tmp_path_factory.mktemp("anvil")) as url:
        yield LocalChain([url])
    use_currency(TEST_CURRENCY)


@pytest.fixture(scope="module")
def network(node: LocalChain) -> Network:
    """A network with today's prices, and a token like USDT."""
    return node.deploy(token=install_strict_token(node.provider), decimals=6)


@pytest.fixture(scope="module")
def dear_network(network: Network) -> Iterator[Network]:
    """The same network after the Glamsterdam fork."""
    with glamsterdam_prices(network.rpc[0]) as url:
        yield replace(network, rpc=(url,))


@pytest.fixture
def op_chain(node: LocalChain, network: Network) -> Iterator[LocalChain]:
    """The node, on which a test may install a fee oracle."""
    snapshot = node.rpc("evm_snapshot")
    yield node
    node.rpc("evm_revert", snapshot)


def connect_member(network: Network, plan: TransactionPlan | None = None) -> ChainClient:
    key = new_key()
    minter = Minter(network.rpc)
    minter.fund(network, gas=[key.address], amounts={key.address: 100 * UNIT})
    minter.provider.request("evm_mine")
    return ChainClient.connect(network, key=key, plan=plan)


def test_a_transfer_pays_for_the_new_account(dear_network: Network) -> None:
    plan = TransactionPlan()
    member, recipient = connect_member(dear_network, plan), new_key().address
    for _ in range(2):
        member.transactor.send_coin(recipient, 5)
    assert member.gas_balance(recipient) == 10
    first, second = plan.transactions
    assert first.gas > 204_600 > second.gas


def test_a_transfer_of_more_than_the_balance_names_the_sender(network: Network) -> None:
    member = connect_member(network)
    with pytest.raises(TransactionRejectedError, match=member.address):
        member.transactor.send_coin(new_key().address, member.gas_balance() + 1)


def test_the_reserve_follows_the_price_of_state(network: Network, dear_network: Network) -> None:
    plan = TransactionPlan()
    member = connect_member(dear_network, plan)
    member.vault.add_stake(UNIT)
    member.vault.set_hot_key(new_key().address, UNIT)
    dearest = max(transaction.gas for transaction in plan.transactions) * member.transactor.gas_price()
    assert gas_reserve(member) >= RESERVE_TRANSACTIONS * dearest > gas_reserve(ChainClient.connect(network))


def test_a_gas_limit_above_the_old_cap_keeps_its_margin(dear_network: Network) -> None:
    plan = TransactionPlan()
    member = connect_member(dear_network, plan)
    member.transactor.deploy("PoolFactory", member.market.address, intent="deploy a large contract")
    (planned,) = plan.transactions
    estimate = member.reader.w3.eth.estimate_gas({"data": planned.data})
    assert planned.gas > 1.2 * estimate > 2 * 2**24


@pytest.mark.parametrize("operator_fee", [0, 10**17])
def test_the_fees_of_an_op_chain_are_counted(network: Network, op_chain: LocalChain, operator_fee: int) -> None:
    wei_per_byte = 10**13
    install_fee_oracle(op_chain.provider, wei_per_byte=wei_per_byte, operator_fee=operator_fee)
    plan = TransactionPlan()
    member = connect_member(network, plan)
    member.token.transfer(new_key().address, UNIT)
    (planned,) = plan.transactions
    data_fee = planned.max_cost - planned.gas * planned.price - operator_fee
    assert 68 * wei_per_byte < data_fee < 200 * wei_per_byte  # The calldata has 68 bytes.
    assert "data fee" in planned.describe()
    assert gas_reserve(member) > RESERVE_TRANSACTIONS * (data_fee + operator_fee)


@contextmanager
def serve_relay(network: Network) -> Iterator[str]:
    relay, client = RpcRelay(network, archive=None), ClientAddress(ip="127.0.0.1", is_exempt=True)

    def answer(body: bytes) -> bytes:
        relay.clear_shared_reads()
        return asyncio.run(relay.forward(RpcRequest.model_validate_json(body), client)).encode()

    with closing(relay), closing(RpcProxy(answer)) as proxy:
        yield proxy.url


def test_the_relay_passes_on_the_prices_and_a_large_transaction(dear_network: Network, op_chain: LocalChain) -> None:
    install_fee_oracle(op_chain.provider, wei_per_byte=10**13, operator_fee=10**9)
    # This code stands in for a first record of many workers: it fills 200 new storage slots.
    op_chain.rpc("anvil_setCode", dear_network.contracts["Market"], "0x60c85b808055600190038060025700")
    key, plan = new_key(), TransactionPlan()
    op_chain.rpc("anvil_setBalance", key.address, hex(10**20))
    op_chain.rpc("evm_mine")

    with serve_relay(dear_network) as url:
        member = ChainClient.connect(replace(dear_network, rpc=(url,)), key=key, plan=plan)
        assert gas_reserve(member) == gas_reserve(ChainClient.connect(dear_network))
        member.market.close_job("11" * 32)

    (planned,) = plan.transactions
    assert planned.gas > 2**24


def test_a_relay_that_refuses_the_probe_keeps_nobody_from_withdrawing(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.coordinator.gateway.rpc_filter.STATE_PROBE", b"")
    with serve_relay(network) as url:
        member = ChainClient.connect(replace(network, rpc=(url,)))
        assert gas_reserve(member) == RESERVE_TRANSACTIONS * MIN_TYPICAL_GAS * member.transactor.gas_price()


def test_an_interrupted_payment_in_usdt_blocks_no_larger_one(network: Network) -> None:
    assert read_currency(network.rpc, network.contracts["Token"]).symbol == "USD₮0"
    member = connect_member(replace(network, symbol="USD₮0"))
    member.vault.approve_stake(UNIT)
    with pytest.raises(TransactionRejectedError):
        member.transactor.send(member.token.functions.approve(member.vault.address, 2 * UNIT), intent="replace it")

    member.vault.add_stake(2 * UNIT)

    assert member.vault.get_account(member.address).stake == 2 * UNIT
    assert member.token.allowance(member.address) == 0
