"""Fixtures for the tests with a real chain."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from sentinel_market.protocol.job import JobSpec
from testbed.localnet import LocalNet, run_localnet
from verifier.rounds.decision import Outlook, RoundSummary
from verifier.rounds.swarm import SwarmRound


@pytest.fixture(scope="package")
def localnet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNet]:
    """One Hardhat node for each test process. It stops before the unit tests, because it mines even when idle."""
    with run_localnet(tmp_path_factory.mktemp("localnet")) as running:
        yield running


@pytest.fixture(autouse=True)
def _fast_key_derivation(monkeypatch: pytest.MonkeyPatch) -> None:
    """At its real cost, scrypt takes a second each time that a command writes or opens a key."""
    monkeypatch.setattr("sentinel_market.network.keys.keystore.SCRYPT_N", 16)


@pytest.fixture
def full_first_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hold a swarm's first roster until all workers have qualified, for a test that counts on each of them."""
    is_due = SwarmRound.is_due

    def is_due_when_full(spec: JobSpec, summary: RoundSummary, outlook: Outlook) -> bool:
        is_waiting = outlook.starts_training and outlook.num_staffed < spec.parallelism.replicas
        return not is_waiting and is_due(spec, summary, outlook)

    monkeypatch.setattr(SwarmRound, "is_due", staticmethod(is_due_when_full))
