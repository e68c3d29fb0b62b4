"""Test money and gas from the coordinator."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from fastapi import HTTPException

from sentinel_market.coordinator.gateway.addresses import ClientAddress
from sentinel_market.coordinator.gateway.faucet import DAY_SECONDS, LOW_GAS_WEI, Faucet
from sentinel_market.coordinator.settings import GatewaySettings
from sentinel_market.network.chain.abis import ZERO_ADDRESS
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.transport.api import FaucetRequest
from sentinel_market.network.transport.client import CoordinatorClient, RequestRefusedError
from tests.integration.coordinator.support import Parties, Server
from tests.support.coordinator import RunningCoordinator
from tests.support.localnet import UNIT, new_key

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
        assert member.gas_balance() == member.gas_balance(hot_key) > LOW_GAS_WEI

        member.vault.deposit(UNIT)
        with pytest.raises(
            RequestRefusedError, match=r"has had its test money for today; come again in 2[34] h \d+ min"
        ):
            client.use_faucet(account=key.address, hot_key=hot_key)
        net.chain.rpc("hardhat_setBalance", hot_key, "0x1")
        client.use_faucet(account=key.address, hot_key=hot_key)
        assert member.gas_balance(hot_key) > LOW_GAS_WEI
        assert member.token.balance_of(key.address) == 99 * UNIT

        for address in (ZERO_ADDRESS, network.contracts["Market"]):
            with pytest.raises(RequestRefusedError, match="name those of your keys"):
                client.use_faucet(account=address, hot_key=address)


def test_the_limits_for_an_address_and_in_all_end_after_a_day(parties: Parties) -> None:
    faucet = Faucet(parties.net.reader, GatewaySettings(faucet_address_payouts=2, faucet_payouts=3))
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
