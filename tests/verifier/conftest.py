"""Seats at a table, and frames to accuse each other's workers of, made once for all modules."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.verifier.first_step import FirstStep
from tests.verifier.table import Material, Table, material
from verifier.agreement.consensus import Consensus


@pytest.fixture(scope="session")
def frames(tmp_path_factory: pytest.TempPathFactory) -> Material:
    return material(tmp_path_factory.mktemp("frames"))


@pytest.fixture
def table(tmp_path: Path) -> Table:
    return Table(tmp_path)


@pytest.fixture(scope="session")
def step(tmp_path_factory: pytest.TempPathFactory) -> FirstStep:
    return FirstStep(tmp_path_factory.mktemp("step"))


@pytest.fixture
def consensus(step: FirstStep, tmp_path: Path) -> Consensus:
    """Of seat 3, which has signed nothing yet."""
    started = step.start(tmp_path)
    started.vote_from(0)
    return started
