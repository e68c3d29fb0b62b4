"""A market and a tiny base with a tokenizer."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from testbed.localnet import LocalNet
from testbed.market import Market, run_market
from testbed.models import load_test_model, write_model


@pytest.fixture(scope="session")
def base(tmp_path_factory: pytest.TempPathFactory) -> ModelSection:
    folder = write_model(tmp_path_factory.mktemp("base"))
    byte_tokenizer().save_pretrained(folder)
    return load_test_model(folder)


@pytest.fixture
def market(localnet: LocalNet, tmp_path: Path) -> Iterator[Market]:
    with run_market(localnet, tmp_path / "market") as running:
        yield running
