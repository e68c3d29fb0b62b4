"""A job raises, crashes, hangs or exhausts memory. No worker or verifier ends, and the next job runs."""

import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.store import add_base_model, store_folder
from sentinel_market.node.process import job_process, rank
from sentinel_market.utils.errors import DeviceError
from testbed.jobs_on_chain import accept_job
from testbed.market import STAKE, Market, make_spec, worker_options
from testbed.models import cpu_class, load_test_model, write_model
from tests.integration.programs.checks import assert_complete, dropped_accounts
from tests.support import hostile_code
from worker import service as worker_service

pytestmark = pytest.mark.chain

CRASH = 103
HANG = 104
# `tests/unit/node/process/test_job_process.py` shows that all faults look alike to a program. So one runs by default.
FAULTS = pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, id=fault.__name__, marks=pytest.mark.live if seed == CRASH else pytest.mark.soak)
        for seed, fault in hostile_code.FAULTS.items()
    ],
)


@pytest.fixture(autouse=True)
def _hostile_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank, "run_microbatches", hostile_code.run_microbatches)
    monkeypatch.setattr(job_process, "max_pass_seconds", lambda spec: 4 if spec.seed == HANG else 600)


def assert_next_job_runs(market: Market, model: ModelSection, verifier: Any) -> None:
    spec = make_spec(model, steps=1)
    assert_complete(market, spec, market.wait_for_end(market.post(spec, verifier)))


@FAULTS
def test_a_worker_leaves_the_job_and_keeps_its_deposit(quick_market: Market, model: ModelSection, seed: int) -> None:
    market = quick_market
    verifier = market.start_verifier().party
    hostile = market.post(replace(make_spec(model), seed=seed), verifier)
    worker = market.start_worker().party
    assert not dropped_accounts(market, market.wait_for_end(hostile))

    assert_next_job_runs(market, model, verifier)
    assert market.job(hostile).slots[0].newest.id.lease == 1
    assert market.chain.vault.get_account(worker.account).stake == 5 * STAKE


def test_a_setting_that_overflows_is_skipped_before_any_claim(
    market: Market, model: ModelSection, tmp_path_factory: pytest.TempPathFactory, caplog: pytest.LogCaptureFixture
) -> None:
    section = load_test_model(write_model(tmp_path_factory.mktemp("model"), "mistral"))
    settings = json.loads(section.architecture) | {"sliding_window": 2**70}
    verifier = market.start_verifier().party
    hostile = market.post(make_spec(replace(section, architecture=json.dumps(settings, sort_keys=True))), verifier)
    market.start_worker()
    market.wait_until(lambda: "Job 1 is skipped" in caplog.text or "Job 1 is refused" in caplog.text)

    next_job = market.post(make_spec(model, stages=2), verifier)
    market.wait_until(lambda: market.job(next_job).claimed)
    assert not market.job(hostile).claimed


def test_a_worker_whose_device_is_broken_exits(market: Market, model: ModelSection) -> None:
    def serve(participant: Any) -> None:
        worker_service.serve(replace(participant, devices=Devices("cuda:7")), worker_options())

    market.post(make_spec(model), market.start_verifier().party)
    market.start(market.party(), serve)
    with pytest.raises(DeviceError, match="cuda:7"):
        market.wait_until(lambda: False)


def test_a_worker_with_a_damaged_base_claims_no_slot_until_it_is_added_again(
    market: Market, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = write_model(tmp_path / "model", "qwen3")
    section = load_test_model(folder)
    for path in (store_folder() / section.digest).glob("*down_proj*.safetensors"):
        with path.open("r+b") as file:
            file.seek(-4, os.SEEK_END)
            file.write(bytes(4))
    job_id = market.post(make_spec(section, stages=2), market.start_verifier().party)

    first = market.start_worker()
    market.wait_until(lambda: "damaged" in caplog.text)
    assert not market.job(job_id).claimed

    add_base_model(folder)
    first.stop()
    market.start_worker(first.party)
    market.wait_until(lambda: market.job(job_id).claimed)


def test_a_worker_that_restarts_in_another_class_leaves_its_slot(
    market: Market, model: ModelSection, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    verifier, worker = market.verifier(), market.party()
    job_id = market.post(make_spec(model), verifier)
    accept_job(job_id, verifier)
    worker.chain.market.claim_slot(job_id, 0, worker.account)
    monkeypatch.setenv("ONEDNN_MAX_CPU_ISA", "AVX2")

    market.start_worker(worker)

    market.wait_until(lambda: not market.job(job_id).holders)
    market.wait_until(lambda: f"it needs the compute class {cpu_class()}" in caplog.text)
