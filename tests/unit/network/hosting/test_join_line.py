"""The join line of a network fits the machines that show it and use it."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from sentinel_market.network.hosting.certificate import leaf_certificate, make_certificate
from sentinel_market.network.hosting.folder import find_join_line
from sentinel_market.network.hosting.home import lock_home
from sentinel_market.network.join import fetch_manifest, join_network, parse_join_line
from sentinel_market.network.manifest import Network, network_in_use
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError
from sentinel_market.utils.settings import load_settings
from tests.unit.network.chain.test_files_and_errors import NETWORK

URL = "https://market.invalid"
SHARED = replace(NETWORK, certificate=None)


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path))


def test_a_members_own_settings_do_not_change_the_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_CONFIRMATIONS", "17")
    settings = load_settings()
    SHARED.served_at(URL).save(settings.network_file)
    assert find_join_line(settings, network_in_use(settings)) == SHARED.join_line(URL)
    assert network_in_use(settings).max_gas_price == 100 * 10**9


def test_another_coordinator_also_relays_the_chain_with_the_pinned_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_COORDINATOR", "https://second.invalid")
    settings, certificate = load_settings(), leaf_certificate(make_certificate())
    replace(SHARED, certificate=certificate).served_at(URL).save(settings.network_file)
    assert network_in_use(settings).pinned_endpoints == {"https://second.invalid/rpc": certificate}


def test_a_busy_coordinator_is_not_taken_for_a_wrong_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    def download(*_: object, is_verified: bool) -> bytes:
        if is_verified:
            raise CoordinatorUnavailableError("it cannot answer now (status 429)")
        return SHARED.manifest_bytes()

    monkeypatch.setattr("sentinel_market.network.join._download_manifest", download)
    with pytest.raises(CoordinatorUnavailableError, match="429"):
        fetch_manifest(parse_join_line(SHARED.join_line(URL)))


def join(network: Network) -> Network:
    with (
        patch("sentinel_market.network.join.fetch_manifest", return_value=network),
        patch("sentinel_market.network.join.ChainClient"),
    ):
        return join_network(load_settings(), network.join_line(URL))


def test_a_home_cannot_leave_a_temporary_network_while_it_runs_it() -> None:
    settings = load_settings()
    replace(SHARED, temporary=True).save(settings.network_file)
    other = replace(SHARED, chain_id=SHARED.chain_id + 1)
    with lock_home(settings.home), pytest.raises(ConfigError, match="network down"):
        join(other)
    assert network_in_use(settings).chain_id == SHARED.chain_id
    assert join(other).uses_rpc_relay


def test_joining_a_temporary_network_again_keeps_the_homes_own_node() -> None:
    network = replace(SHARED, temporary=True)
    network.save(load_settings().network_file)
    assert join(network).rpc == network.rpc
