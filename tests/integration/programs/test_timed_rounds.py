"""A live swarm whose workers do unequal numbers of local steps, and of which one streams its layers."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.models.layout import ParameterSpec
from sentinel_market.node import rank
from sentinel_market.node.job_process import JobProcess
from sentinel_market.protocol.job import RoundsSection
from testbed.market import Market, make_spec
from testbed.models import load_test_model, write_model
from tests.integration.programs.checks import assert_complete, dropped_accounts
from worker.trainer import StageTrainer

pytestmark = pytest.mark.chain

ROUND_SECONDS = 10


class SlowTrainer(StageTrainer):
    """It never has time for a second step."""

    def step_locally(self, lr: float, config: TrainingConfig) -> float:
        if self.cursor is not None:
            time.sleep(ROUND_SECONDS / 2)
        return super().step_locally(lr, config)


class StreamingTrainer(StageTrainer):
    """It builds its stage again, as if the model did not fit."""

    def __init__(self, process: JobProcess, stage: int, specs: Sequence[ParameterSpec]) -> None:
        _, process.memory_plan = rank.list_rank_plans(process.spec, "cpu", role="worker")
        process.call(rank.build_stage, process.spec, stage, process.memory_plan.group, "worker")
        super().__init__(process, stage, specs)

    def step_locally(self, lr: float, config: TrainingConfig) -> float:
        assert self.process.call(name_stage) == ["OffloadedStage"]
        return super().step_locally(lr, config)


def name_stage() -> str:
    return type(rank._stages[0]).__name__


@pytest.mark.live
@pytest.mark.usefixtures("full_first_round")
def test_a_slow_worker_is_audited_and_paid_for_the_steps_that_fit(market: Market, tmp_path: Path) -> None:
    model = load_test_model(write_model(tmp_path / "model", "llama-3.2"), method="full")  # Its embedding is tied.
    rounds = RoundsSection(steps=3, seconds=ROUND_SECONDS)
    spec = make_spec(model, steps=8, replicas=2, local_steps=3, optimizer="muon", bits=1, audit="all", rounds=rounds)
    verifier = market.start_verifier().party
    market.start_worker(slot=0, trainer=SlowTrainer)
    market.start_worker(slot=1, trainer=StreamingTrainer)

    records = market.wait_for_end(market.post(spec, [verifier]))

    paid = [work for record in records for work in record.work]
    assert {work.steps for work in paid if work.slot == 0} == {1}
    assert max(work.steps for work in paid if work.slot == 1) > 1
    assert not dropped_accounts(market, records)
    assert_complete(market, spec, records)
