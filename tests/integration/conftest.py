"""Fixtures for the tests with a real chain."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.localnet import LocalNet, run_localnet


@pytest.fixture(scope="package")
def localnet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNet]:
    """One Hardhat node for each test process. It stops before the unit tests, because it mines even when idle."""
    with run_localnet(tmp_path_factory.mktemp("localnet")) as running:
        yield running


@pytest.fixture(autouse=True)
def _fast_key_derivation(monkeypatch: pytest.MonkeyPatch) -> None:
    """At its real cost, scrypt takes a second each time that a command writes or opens a key."""
    monkeypatch.setattr("sentinel_market.network.keys.keystore.SCRYPT_N", 16)
