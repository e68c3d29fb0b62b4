"""Fixtures for the tests with a real chain."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.localnet import LocalNet, run_localnet


@pytest.fixture(scope="session")
def localnet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNet]:
    """One Hardhat node for each test process."""
    with run_localnet(tmp_path_factory.mktemp("localnet")) as running:
        yield running
