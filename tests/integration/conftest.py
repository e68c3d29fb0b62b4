"""Fixtures for the tests with a real chain."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from tests.support.localnet import LocalNet, run_localnet


@pytest.fixture(scope="session")
def localnet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNet]:
    """One Hardhat node for each test process."""
    with run_localnet(tmp_path_factory.mktemp("localnet")) as running:
        yield running


@pytest.fixture
def earliest_step_is_audited(monkeypatch: pytest.MonkeyPatch) -> None:
    """The audit before a round record takes the round's earliest unaudited step, so a test can lie in a later one."""
    monkeypatch.setattr("verifier.replica.secrets", SimpleNamespace(randbelow=lambda count: count - 1))
