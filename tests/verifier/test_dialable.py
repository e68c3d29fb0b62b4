"""A seat is taken only with an address that others can dial."""

from __future__ import annotations

import pytest

from sentinel_market.chain.manifest import Manifest
from sentinel_market.chain.network import Network
from sentinel_market.errors import ConfigError
from verifier.agent import VerifierOptions, check_dialable


@pytest.mark.parametrize(
    ("listen", "public", "fine"),
    [
        ("127.0.0.1:0", None, False),
        ("0.0.0.0:7001", None, False),
        ("0.0.0.0:7001", "localhost:7001", False),
        ("0.0.0.0:7001", "seat.example:0", False),
        ("0.0.0.0:7001", "seat.example:7001", True),
        ("192.0.2.7:7001", None, True),
    ],
)
def test_a_seat_that_nobody_could_dial_is_not_taken(listen: str, public: str | None, fine: bool) -> None:
    manifest = Manifest(chain_id=1, contracts={})
    options = VerifierOptions(name="v", listen=listen, public=public)
    here = Network(rpc=("http://node.example",), manifest=manifest, coordinator="http://127.0.0.1:8700")
    check_dialable(options, here)
    far = Network(rpc=("http://node.example",), manifest=manifest, coordinator="https://market.example")
    if fine:
        check_dialable(options, far)
    else:
        with pytest.raises(ConfigError, match="--public HOST:7001"):
            check_dialable(options, far)


@pytest.mark.parametrize("public", ["http://seat.example:7001", "unix:/run/seat:7001", "::1:7001"])
def test_an_address_that_readers_would_pass_over_is_refused(public: str) -> None:
    network = Network(rpc=("http://node.example",), manifest=Manifest(chain_id=1, contracts={}))
    with pytest.raises(ConfigError, match="no plain host name"):
        check_dialable(VerifierOptions(name="v", public=public), network)
