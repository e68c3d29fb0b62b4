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
