"""Test tokens and gas from the coordinator."""

from dataclasses import replace
from pathlib import Path

import pytest
from fastapi import HTTPException

from sentinel_market.coordinator.gateway.addresses import ClientAddress
from sentinel_market.coordinator.gateway.faucet import Faucet
from sentinel_market.coordinator.settings import GatewaySettings
from sentinel_market.network.chain.abis import ZERO_ADDRESS
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.plan import TransactionPlan, format_coin
from sentinel_market.network.chain.staking import gas_reserve
from sentinel_market.network.hosting.bootstrap import OPERATOR, Bootstrapper
from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.options import resolve_options
from sentinel_market.network.manifest import Network
from sentinel_market.network.testnet.faucet_key import DAY_SECONDS, FaucetKey
from sentinel_market.network.transport.api import FaucetRequest
from sentinel_market.network.transport.client import CoordinatorClient, RequestRefusedError
from sentinel_market.utils.errors import ConfigError, TransactionRejectedError
from testbed.coordinator import RunningCoordinator, create_faucet_key
from testbed.localnet import UNIT, LocalNet, new_key
from tests.integration.coordinator.support import Parties, Server

pytestmark = pytest.mark.chain


def test_only_a_test_network_has_a_faucet(parties: Parties, server: Server) -> None:
    with pytest.raises(RequestRefusedError, match="has no faucet"):
        server.client(parties.outsider).use_faucet(account=new_key().address, hot_key=new_key().address)


def test_an_account_gets_money_once_a_day_and_gas_when_it_is_low(parties: Parties, tmp_path: Path) -> None:
    net, key, hot_key = parties.net, new_key(), new_key().address
    network = replace(net.network, faucet=True)
    with RunningCoordinator(network, tmp_path) as running, CoordinatorClient(running.url, net.reader.domain) as client:
        member = ChainClient.connect(network.served_at(running.url), key=key)
        client.use_faucet(account=key.address.lower(), hot_key=new_key().address)  # A stranger comes first.
        assert member.token.balance_of(key.address) == 100 * UNIT
        for _ in range(2):
            client.use_faucet(account=key.address, hot_key=hot_key)
        assert member.token.balance_of(key.address) == 100 * UNIT
        assert member.gas_balance() == member.gas_balance(hot_key) > gas_reserve(member)

        member.vault.add_stake(UNIT)
        with pytest.raises(
            RequestRefusedError, match=r"has had its test tokens for today; come again in 2[34] h \d+ min"
        ):
            client.use_faucet(account=key.address, hot_key=hot_key)
        net.chain.rpc("hardhat_setBalance", hot_key, "0x1")
        client.use_faucet(account=key.address, hot_key=hot_key)
        assert member.gas_balance(hot_key) > gas_reserve(member)
        assert member.token.balance_of(key.address) == 99 * UNIT

        for address in (ZERO_ADDRESS, network.contracts["Market"]):
            with pytest.raises(RequestRefusedError, match="name those of your keys"):
                client.use_faucet(account=address, hot_key=address)


def test_the_limits_for_an_address_and_in_all_end_after_a_day(parties: Parties, tmp_path: Path) -> None:
    settings = GatewaySettings(faucet_address_payouts=2, faucet_payouts=3)
    faucet = Faucet(parties.net.reader, settings, create_faucet_key(parties.net.network, tmp_path))
    addresses = [new_key().address for _ in range(4)]
    first, second, third, fourth = (FaucetRequest(account=address, hot_key=address) for address in addresses)
    home, other = ClientAddress("192.0.2.1"), ClientAddress("192.0.2.2")
    faucet.pay(first, home, now=0)
    faucet.pay(second, home, now=600)
    with pytest.raises(HTTPException, match="your address has used the faucet 2 times today; come again in 23 h 0 min"):
        faucet.pay(third, home, now=3600)
    faucet.pay(third, other, now=3600)
    with pytest.raises(HTTPException, match="all that it gives in a day; come again in 22 h 0 min"):
        faucet.pay(fourth, other, now=7200)
    faucet.pay(first, home, now=DAY_SECONDS)
    balances = [parties.net.reader.token.balance_of(keys.account) // UNIT for keys in (first, second, third, fourth)]
    assert balances == [200, 100, 100, 0]


@pytest.mark.parametrize("content", ["{", FaucetKey(secret="0" * 64).model_dump_json(), None])
def test_a_damaged_key_file_stops_no_running_faucet(parties: Parties, tmp_path: Path, content: str | None) -> None:
    file, address = create_faucet_key(parties.net.network, tmp_path), new_key().address
    faucet = Faucet(parties.net.reader, GatewaySettings(), file)
    file.unlink()
    if content is not None:
        file.write_text(content)
        with pytest.raises(ConfigError, match="is damaged"):
            FaucetKey.load(file)

    faucet.pay(FaucetRequest(account=address, hot_key=address), ClientAddress("192.0.2.1"), now=0)
    assert faucet.count_payouts_left() > 0


class Operator:
    """The keys and the contracts of `sentinel network up --rpc URL --token test`, without its programs."""

    def __init__(self, localnet: LocalNet, path: Path, **given: str) -> None:
        self.folder = NetworkFolder(path)
        self.options = resolve_options({"rpc": (localnet.url,), "token": "test", "confirmations": 0} | given, None)
        bootstrapper = self.restart()
        self.account = bootstrapper.identities[OPERATOR].account
        self.verifier = bootstrapper.identities["verifier-1"]
        localnet.chain.give_gas(self.account)
        plan = TransactionPlan(None)
        self.network: Network = bootstrapper.deploy(plan)
        plan.acknowledge()
        bootstrapper.fund_verifiers(self.network)

    def restart(self, max_gas_price: int = 10**11) -> Bootstrapper:
        rpc = self.options.rpc
        return Bootstrapper(self.folder, self.options, rpc=rpc, password="password", max_gas_price=max_gas_price)


def test_strangers_cost_the_operator_at_most_the_cap_in_a_day_and_leave_gas_for_verifiers(
    localnet: LocalNet, tmp_path: Path
) -> None:
    cap = 20 * gas_reserve(localnet.deploy().reader) // 10**9 * 10**9
    operator = Operator(localnet, tmp_path, faucet_cap=format_coin(cap))
    network = replace(operator.network, faucet=True)
    chain = ChainClient.connect(network)
    funds = chain.gas_balance(operator.account)

    def restart_and_drain() -> tuple[Faucet, int]:
        operator.restart().refill_gas(network)
        faucet = Faucet(chain, GatewaySettings(), operator.folder.faucet_file)
        for payouts in range(20):
            request = FaucetRequest(account=new_key().address, hot_key=new_key().address)
            try:
                faucet.pay(request, ClientAddress(f"192.0.2.{payouts}"), now=0)
            except HTTPException as refusal:
                assert refusal.status_code == 429
                assert faucet.count_payouts_left() == 0
                return faucet, payouts
        raise AssertionError("the faucet has no cap")

    assert restart_and_drain()[1] > 0
    faucet, payouts = restart_and_drain()
    assert payouts == 0
    assert cap <= funds - chain.gas_balance(operator.account) < cap * 1.01

    verifier = operator.verifier
    localnet.chain.rpc("hardhat_setBalance", verifier.hot, "0x1")
    with pytest.raises(HTTPException, match="gas for today"):
        faucet.pay(FaucetRequest(account=verifier.account, hot_key=new_key().address), ClientAddress("::"), now=0)
    faucet.pay(FaucetRequest(account=verifier.account, hot_key=verifier.hot), ClientAddress("::"), now=0)
    assert chain.gas_balance(verifier.hot) > gas_reserve(chain)

    localnet.chain.advance_time(DAY_SECONDS)
    assert restart_and_drain()[1] > 0


def test_without_a_faucet_the_operator_refills_its_own_verifiers(localnet: LocalNet, tmp_path: Path) -> None:
    operator = Operator(localnet, tmp_path)
    chain = ChainClient.connect(operator.network)
    localnet.chain.rpc("hardhat_setBalance", operator.verifier.hot, "0x1")
    operator.restart().refill_gas(operator.network)
    assert chain.gas_balance(operator.verifier.hot) > gas_reserve(chain)

    for address in (operator.verifier.hot, operator.account):
        localnet.chain.rpc("hardhat_setBalance", address, "0x1")
    with pytest.raises(ConfigError, match=operator.account):
        operator.restart().refill_gas(operator.network)


def test_the_operator_neither_deploys_nor_refills_above_its_highest_gas_price(
    localnet: LocalNet, tmp_path: Path
) -> None:
    operator = Operator(localnet, tmp_path)
    chain = ChainClient.connect(operator.network)
    funds, thrifty = chain.gas_balance(operator.account), operator.restart(max_gas_price=1)
    localnet.chain.rpc("hardhat_setBalance", operator.verifier.hot, "0x1")

    with pytest.raises(TransactionRejectedError, match="SENTINEL_MAX_GAS_PRICE"):
        thrifty.refill_gas(operator.network)
    with pytest.raises(TransactionRejectedError, match=r"cannot deploy.*SENTINEL_MAX_GAS_PRICE"):
        thrifty.deploy(TransactionPlan(None))
    assert chain.gas_balance(operator.account) == funds
