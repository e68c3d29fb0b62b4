"""Fixtures for the tests with a real chain."""

from collections.abc import Iterator

import pytest

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import GAP, Job
from sentinel_market.protocol.rounds import RoundPlan
from testbed.localnet import LocalNet, run_localnet
from verifier.rounds.decision import RoundEnd, RoundSummary, decide_round_end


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
    """Hold a job's first roster until all workers have qualified, for a test that counts on each of them."""

    def decide(spec: JobSpec, plan: RoundPlan, job: Job, *, summary: RoundSummary) -> RoundEnd | None:
        end = decide_round_end(spec, plan, job, summary=summary)
        is_waiting = end is not None and plan.checkpoint is None and GAP in end.roster and not end.last
        return None if is_waiting else end

    monkeypatch.setattr("verifier.rounds.round.decide_round_end", decide)
