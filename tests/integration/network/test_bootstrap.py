"""The first start of a network on a chain that it does not run itself."""

from contextlib import closing
from pathlib import Path

import pytest
from web3.eth import Eth

from sentinel_market.cli.membership.status import read_status
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.plan import TransactionPlan
from sentinel_market.network.hosting.bootstrap import _DEPLOYMENT_GAS, Bootstrapper
from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.utils.errors import ChainMismatchError
from sentinel_market.utils.settings import load_settings
from testbed.localnet import LocalNet

pytestmark = pytest.mark.chain


@pytest.fixture
def bootstrapper(localnet: LocalNet, tmp_path: Path) -> Bootstrapper:
    options = ShareOptions(countersignatures=1, confirmations=0)
    return Bootstrapper(NetworkFolder(tmp_path), options, rpc=(localnet.url,), password="pw", max_gas_price=10**12)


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


def test_the_requested_gas_covers_the_deployment(bootstrapper, localnet):
    localnet.chain.give_gas(bootstrapper.identities["operator"].account)
    plan = TransactionPlan()
    bootstrapper.deploy(plan)
    assert sum(transaction.gas for transaction in plan.transactions) <= _DEPLOYMENT_GAS
