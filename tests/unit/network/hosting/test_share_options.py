"""The options of a shared network, at the first start and at later ones."""

from typing import Any

import pytest

from sentinel_market.network.hosting.bootstrap import list_own_verifiers
from sentinel_market.network.hosting.options import ShareOptions, contract_parameters, public_url, resolve_options
from sentinel_market.utils.amounts import TEST_CURRENCY
from sentinel_market.utils.errors import ConfigError

ACCOUNT = "0x" + "12" * 20
REAL: dict[str, Any] = {"rpc": ("https://node.example/secret",), "token": ACCOUNT}


@pytest.mark.parametrize(
    ("host", "url"),
    [
        ("market.example", "https://market.example:8700"),
        ("192.0.2.1:9000", "https://192.0.2.1:9000"),
        ("2001:db8::1", "https://[2001:db8::1]:8700"),
        ("[2001:db8::1]:443", "https://[2001:db8::1]"),
    ],
)
def test_a_host_becomes_a_url(host: str, url: str) -> None:
    assert public_url(host, ShareOptions()) == url


@pytest.mark.parametrize(
    "host", ["", "0", "127.1", "0x7f000001", "0.0.0.0", "::", "https://market.example", "a b", "market.example:99999"]
)
def test_what_nobody_can_reach_is_no_host(host: str) -> None:
    with pytest.raises(ConfigError, match="is no host"):
        public_url(host, ShareOptions())


@pytest.mark.parametrize("host", ["::1", "127.0.0.2", "::ffff:127.0.0.1"])
def test_no_loopback_address_opens_all_interfaces(host: str) -> None:
    with pytest.raises(ConfigError, match=r"give 127\.0\.0\.1"):
        public_url(host, ShareOptions())


def test_a_later_start_remembers_the_options_and_may_change_the_ways() -> None:
    stored = resolve_options(REAL | {"behind_proxy": True, "database": "postgresql://db.example/a", "fee_bps": 0}, None)
    assert resolve_options({}, stored) == stored
    moved = resolve_options({"rpc": ("https://other.example",)}, stored)
    assert moved.fee_bps == 0
    assert moved.database == stored.database
    assert public_url("market.example", moved) == "https://market.example"


def test_a_later_start_may_turn_slashing_on_and_off() -> None:
    first, second = "a" * 64, "b" * 64
    stored = resolve_options({"slashing_class": (second, first)}, resolve_options({}, None))
    assert resolve_options({}, stored).slashing_class == (first, second)
    assert resolve_options({"slashing_class": ("none",)}, stored).slashing_class == ()


@pytest.mark.parametrize(
    ("given", "stored", "sentence"),
    [
        ({"rpc": REAL["rpc"]}, None, "add --token"),
        ({"token": ACCOUNT}, None, "add --rpc"),
        ({"slashing_class": ("abcd1234",)}, {}, "--slashing-class 'abcd1234' is no id"),
        (REAL, {}, "has its own test chain"),
        ({"behind_proxy": True}, {}, "pin its certificate"),
        ({"token": "test"}, REAL, f"--token cannot change, and this network was made with {ACCOUNT}"),
        ({"grace_minutes": 30}, {}, "--grace-minutes cannot change, and this network was made with 20"),
    ],
)
def test_a_contradiction_gets_a_sentence(given: dict[str, Any], stored: dict[str, Any] | None, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        resolve_options(given, None if stored is None else resolve_options(stored, None))


@pytest.mark.parametrize(
    ("given", "sentence"),
    [
        ({"slashable_minutes": 39}, "twice the grace period"),
        ({"min_deposit": "0.2"}, "--min-deposit is 0.2"),
        ({"gas_price": "x"}, "--gas-price"),
    ],
)
def test_unsafe_terms_are_not_deployed(given: dict[str, Any], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        contract_parameters(resolve_options(given, None), TEST_CURRENCY, operator=ACCOUNT)


def test_the_stores_url_stays_until_it_is_turned_off() -> None:
    stored = resolve_options({"blobs": "s3://bucket", "store_url": "https://s3.example:8333"}, None)
    assert resolve_options({}, stored).store_url == "https://s3.example:8333"
    assert resolve_options({"store_url": "none"}, stored).store_url is None


def test_a_stores_url_needs_s3() -> None:
    with pytest.raises(ConfigError, match="--blobs"):
        resolve_options({"store_url": "https://s3.example"}, None)


@pytest.mark.parametrize("url", ["s3.example", "https://s3.example/bucket", "https://user@s3.example"])
def test_a_stores_url_is_a_bare_endpoint(url: str) -> None:
    with pytest.raises(ConfigError, match=url):
        resolve_options({"blobs": "s3://bucket", "store_url": url}, None)


@pytest.mark.parametrize(
    ("given", "countersignatures", "num_verifiers"), [({}, 1, 2), ({"countersignatures": 2}, 2, 3), (REAL, 2, 4)]
)
def test_a_real_token_has_two_countersignatures_and_a_spare_verifier(
    given: dict[str, Any], countersignatures: int, num_verifiers: int
) -> None:
    options = resolve_options(given, None)
    assert contract_parameters(options, TEST_CURRENCY, operator=ACCOUNT).countersignatures == countersignatures
    assert len(list_own_verifiers(options)) == num_verifiers


def test_a_real_token_does_not_start_with_three_external_verifiers() -> None:
    accounts = tuple("0x" + digit * 40 for digit in "1234")
    assert list_own_verifiers(resolve_options(REAL | {"verifier": accounts}, None)) == ()
    with pytest.raises(ConfigError, match="needs 4"):
        resolve_options(REAL | {"verifier": accounts[:3]}, None)


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        (REAL, None),
        ({"database": "postgresql://host/name"}, None),
        ({"blobs": "s3://bucket/prefix"}, None),
        ({}, ShareOptions()),
        ({}, ShareOptions(**REAL)),
    ],
)
def test_hardhat_is_refused_for_a_network_that_lasts(given: dict[str, Any], stored: ShareOptions | None) -> None:
    with pytest.raises(ConfigError, match="--chain"):
        resolve_options(given | {"chain": "hardhat"}, stored)
