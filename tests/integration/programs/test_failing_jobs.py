"""A job raises, crashes, hangs or exhausts memory. No worker or verifier ends, and the next job runs."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
import torch

from sentinel_market.node import job_process, rank
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.messages import VoteMessage
from sentinel_market.train.compute.device import Devices
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.utils.errors import DeviceError
from tests.integration.programs.checks import assert_complete, assert_exact, dropped_accounts
from tests.integration.programs.misbehavior import lying_trainer, run_with_faulty_worker
from tests.support import hostile_code
from tests.support.market import STAKE, Market, make_spec, worker_options
from tests.support.models import load_test_model, write_model
from worker import service as worker_service
from worker.trainer import StageTrainer

pytestmark = pytest.mark.chain

CRASH = 103
HANG = 104
# `tests/unit/node/test_job_process.py` shows that all faults look alike to a program. So one runs by default.
FAULTS = pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, id=fault.__name__, marks=() if seed == CRASH else pytest.mark.soak)
        for seed, fault in hostile_code.FAULTS.items()
    ],
)


@pytest.fixture(autouse=True)
def _hostile_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank, "run_microbatches", hostile_code.run_microbatches)
    monkeypatch.setattr(job_process, "max_pass_seconds", lambda spec: 4 if spec.seed == HANG else 600)


class UnharmedTrainer(StageTrainer):
    """The job harms only the verifier, as when that has less memory."""

    def run_microbatches(self, *args: Any) -> Any:
        return self.process.call(hostile_code.run_normally, self.stage, *args)[0]


def assert_next_job_runs(market: Market, model: ModelSection, verifier: Any) -> None:
    spec = make_spec(model, steps=2)
    assert_complete(market, spec, market.wait_for_end(market.post(spec, [verifier])))


@FAULTS
def test_a_worker_leaves_the_job_and_keeps_its_deposit(quick_market: Market, model: ModelSection, seed: int) -> None:
    market = quick_market
    verifier = market.start_verifier().party
    hostile = market.post(replace(make_spec(model), seed=seed), [verifier])
    worker = market.start_worker().party
    assert not dropped_accounts(market, market.wait_for_end(hostile))

    assert_next_job_runs(market, model, verifier)
    assert market.job(hostile).slots[0].newest.id.lease == 1
    assert market.chain.vault.get_account(worker.account).stake == 5 * STAKE


@FAULTS
def test_a_verifier_tries_again_then_records_the_checked_steps_and_ends_the_job(
    market: Market, model: ModelSection, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    verifier = market.start_verifier().party
    spec = replace(make_spec(model, audit="all", rounds=RoundsSection(steps=2)), seed=seed)
    job_id = market.post(spec, [verifier])
    market.start_worker(trainer=UnharmedTrainer)
    records = market.wait_for_end(job_id)

    assert (records[-1].cursors, dropped_accounts(market, records)) == ((1,), set())
    assert_exact(market, spec, records)
    assert caplog.text.count("It is started again") >= 2
    assert "cannot replay" in market.messages(job_id, VoteMessage)[-1].message.reasons[-1]
    assert_next_job_runs(market, model, verifier)


@FAULTS
def test_a_verifier_that_cannot_replay_a_case_rules_on_the_next(
    market: Market, model: ModelSection, seed: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    spec, trainer = make_spec(model, steps=2, audit="all"), lying_trainer("gradient", torch.neg, steps=range(1, 2))
    with monkeypatch.context() as patch:
        patch.setattr(rank, "run_microbatches", hostile_code.run_normally)
        patch.setattr(job_process, "max_pass_seconds", lambda _: 600)
        first_cheat, records = run_with_faulty_worker(market, replace(spec, seed=seed), trainer=trainer)
        market.wait_until(lambda: market.cases(records[0].job))
        for program in market.programs:
            program.stop()
    market.start_verifier()
    market.wait_until(lambda: "cannot be judged here now: its process" in caplog.text)

    market.post(spec, [market.start_verifier(market.programs[0].party).party])
    second_cheat = market.start_worker(trainer=trainer).party
    market.wait_until(lambda: market.chain.vault.get_account(second_cheat.account).banned)
    assert not market.chain.vault.get_account(first_cheat.account).banned


def test_a_setting_that_overflows_is_skipped_before_any_claim(
    market: Market, model: ModelSection, tmp_path_factory: pytest.TempPathFactory, caplog: pytest.LogCaptureFixture
) -> None:
    section = load_test_model(write_model(tmp_path_factory.mktemp("model"), "mistral"))
    settings = json.loads(section.architecture) | {"sliding_window": 2**70}
    verifier = market.start_verifier().party
    hostile = market.post(make_spec(replace(section, architecture=json.dumps(settings, sort_keys=True))), [verifier])
    market.start_worker()
    market.wait_until(lambda: "Job 1 is skipped" in caplog.text or "Job 1 is refused" in caplog.text)

    assert_next_job_runs(market, model, verifier)
    assert not market.job(hostile).claimed


def test_a_worker_whose_device_is_broken_exits(market: Market, model: ModelSection) -> None:
    def serve(participant: Any) -> None:
        worker_service.serve(replace(participant, devices=Devices("cuda:7")), worker_options())

    market.post(make_spec(model), [market.start_verifier().party])
    market.start(market.party(), serve)
    with pytest.raises(DeviceError, match="cuda:7"):
        market.wait_until(lambda: False)
