"""A market and a tiny model for each test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from sentinel_market.config.job import ModelSection
from tests.support.localnet import LocalNet
from tests.support.market import Market, run_market
from tests.support.models import model_of, write_model


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> ModelSection:
    return model_of(write_model(tmp_path_factory.mktemp("model")))


@pytest.fixture
def market(localnet: LocalNet, tmp_path: Path) -> Iterator[Market]:
    with run_market(localnet, tmp_path) as running:
        yield running
