"""A verifier with several devices replays updates on all of them at once."""

import threading
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.node.machine.policy import JobPolicy, ModelPolicy
from sentinel_market.node.process.job_process import JobProcess, RemoteStage
from sentinel_market.protocol.settlement import StepTotals
from testbed.corpus import small_llama
from testbed.machines import MACHINES
from testbed.models import make_job_spec
from testbed.scripted_job import FIRST, ScriptedJob, StartJob
from tests.unit.verifier.pay import EACH_ROUND, NUDGE, SECOND, THIRD, finish_one_replay, hold_replays, read_pay
from tests.unit.worker.holder import make_availability
from verifier.jobs.acceptance import Inspection, _inspect
from verifier.jobs.table import JobTable


@pytest.mark.usefixtures("toy_model")
def test_each_device_takes_another_period(start_job: StartJob) -> None:
    job = start_job(**EACH_ROUND | {"replicas": 3, "steps": 60}, num_spare_devices=1)
    hold_replays(job)
    job.train_round(lies={FIRST: NUDGE})
    finish_one_replay(job)

    assert read_pay(job, FIRST) == StepTotals(frozen=2)
    assert read_pay(job, SECOND) == StepTotals(released=2)
    assert read_pay(job, THIRD) == StepTotals(held=2)


@pytest.mark.usefixtures("toy_model")
def test_a_replay_releases_no_period_that_another_device_still_replays(start_job: StartJob) -> None:
    job = start_job(**EACH_ROUND, num_spare_devices=1)
    hold_replays(job)
    job.train_round(lies={SECOND: NUDGE})
    slower_replay = job.verifier.replays.waiting.pop()  # It is the replay of `SECOND`.
    finish_one_replay(job)
    assert (read_pay(job, FIRST), read_pay(job, SECOND)) == (StepTotals(released=2), StepTotals(held=2))

    job.verifier.replays.waiting.append(slower_replay)
    finish_one_replay(job)
    assert read_pay(job, SECOND) == StepTotals(frozen=2)


def test_a_job_takes_as_many_devices_as_the_hosts_memory_holds(lora: ModelSection) -> None:
    def inspect(count: int, **figures: int) -> Inspection:
        spec = make_job_spec(lora, replicas=2, local_steps=2)
        machine = MACHINES["24gb"].model_copy(update={"classes": (), "host_bytes": 10**12} | figures)
        return _inspect(spec, None, Devices("cuda", count), machine, ModelPolicy(public_only=False, max_disk_bytes=0))

    one, three = inspect(1), inspect(3)

    assert (one.spare_devices, three.spare_devices) == ((), ("cuda:1", "cuda:2"))
    assert three.demand == replace(one.demand, host_bytes=3 * one.demand.host_bytes)
    assert inspect(3, host_bytes=2 * one.demand.host_bytes).spare_devices == ("cuda:1",)


@pytest.mark.slow
def test_two_processes_replay_two_periods_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = small_llama(dim=32, num_layers=1, num_heads=4, num_kv_heads=4, ffn_dim=64, seq_len=16)
    job = ScriptedJob(model, tmp_path, replicas=2, local_steps=2, steps=4).start()
    hold_replays(job)
    job.train_round()
    job.party.coordinator.put_blob(job.id, job.corpus.to_bytes())

    # No local step begins until the other replay has reached its own, so replays in turn would never pass.
    both_replay = threading.Barrier(2, timeout=60)
    processes: set[JobProcess] = set()
    step_locally, read_feed = RemoteStage.step_locally, job.party.coordinator.read_feed

    def step_together(stage: RemoteStage, *args: Any) -> float:
        processes.add(stage.process)
        both_replay.wait()
        return step_locally(stage, *args)

    def read_feed_slowly(*args: Any, wait: float = 0.0, **kwargs: Any) -> Any:
        time.sleep(min(wait, 0.1))
        return read_feed(*args, **kwargs)

    monkeypatch.setattr(RemoteStage, "step_locally", step_together)
    monkeypatch.setattr(job.party.coordinator, "read_feed", read_feed_slowly)
    job.party.coordinator.put_job_file = lambda *_: None  # The coordinator in memory has the file from the start.
    verifier = replace(job.party, devices=Devices("cpu", 2))
    at_once = threading.Event()
    at_once.set()
    with closing(JobTable(verifier, JobPolicy(), make_availability(verifier))) as table:
        table.refresh(job.chain.confirmed_block())
        entry = table._entries[job.id]
        for task in ("inspect", "verify"):
            table.advance_for(1, at_once)
            assert entry.task == task, entry.status
            entry.outcome.result(timeout=120)

    assert len(processes) == 2
    assert job.snapshot.job.payroll.steps == StepTotals(released=4)
