"""A job computes in a child process of its compute class, and nothing that happens there reaches the program."""

import os
import subprocess
import sys
import threading
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import psutil
import pytest
import torch

from sentinel_market.engine.compute.classes import portable_class
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.inputs import step_batch, train_batch
from sentinel_market.engine.steps.round import StepCallback, compute_update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.estimates.memory import RESIDENT, MemoryPlan, choose_memory_plan, streamed_bytes_per_step
from sentinel_market.node.process import job_process, rank
from sentinel_market.node.process.job_process import JobProcess, native_class, require_working_devices
from sentinel_market.protocol.job import JobSpec, PortableSection
from sentinel_market.utils.errors import ConfigError, DeviceError, ProcessFailedError, RecoverableError, StoppedError
from sentinel_market.utils.isolation import ChildProcess, call_all, run_isolated
from sentinel_market.verification.claims import digest_update
from testbed.models import chats, cpu_class, make_job_spec
from testbed.pipeline import padding_mask
from testbed.shapes import llama_spec
from tests.support import hostile_code
from tests.support.streaming import record_loads, stream_as_verifier

pytestmark = pytest.mark.slow


def digest_step(model: Stage, spec: JobSpec, after_local_step: StepCallback = lambda _: None) -> str:
    """Return the digest of a round's update, followed by its secret."""
    weights = model.initial_weights(0) + 0.01 * ~padding_mask(model)
    batch = train_batch(spec, chats(), 0, 0)
    update = compute_update(
        model, weights, batch, config=training_config(spec), after_local_step=after_local_step, with_secret=True
    )
    return digest_update(update) + update.secret.hex()


@pytest.mark.parametrize(("precision", "portable"), [("fp32", False), ("bf16", False), ("fp32", True)])
def test_the_child_gives_the_bits_of_this_process(lora: ModelSection, precision: str, portable: bool) -> None:
    spec = make_job_spec(lora, precision=precision, batch_size=4, microbatch_size=2)
    spec = replace(spec, compute_class=portable_class() if portable else cpu_class())
    with JobProcess(spec, [0], Devices()) as process:
        remote = digest_step(process.stages[0], spec)
    assert remote == digest_step(StageModel(lora, portable=portable), spec)
    assert (remote == digest_step(StageModel(lora), spec)) != portable


@cache
def streamed_loads() -> list[int]:
    """In a child, return the sizes of the layers that its stage has loaded since the first call."""
    return record_loads(rank._stages[0])


def test_a_child_that_streams_gives_the_same_bits(lora: ModelSection, monkeypatch: pytest.MonkeyPatch) -> None:
    stream_as_verifier(monkeypatch)
    spec = make_job_spec(lora, batch_size=4, microbatch_size=2)
    with JobProcess(spec, [0], Devices()) as process:
        process.call(streamed_loads)
        assert digest_step(process.stages[0], spec) == digest_step(StageModel(lora), spec)
        (loads,) = process.call(streamed_loads)
    assert sum(loads) == streamed_bytes_per_step(spec)


def admit_with_kept_layers(*_: object) -> MemoryPlan:
    return MemoryPlan(RESIDENT, 0, 0, kept_layers=3)


def count_kept_layers() -> int:
    return rank._runner.kept_layers


def test_only_a_job_that_is_alone_keeps_layers(lora: ModelSection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank, "admit_job", admit_with_kept_layers)
    monkeypatch.setattr(job_process, "_running", set())
    spec = make_job_spec(lora, batch_size=1)
    with JobProcess(spec, [0], Devices()) as process:

        def count_after_pass() -> list[int]:
            process.stages[0].run_microbatches(step_batch(spec, chats(), 0).microbatches, training_config(spec), 1)
            return process.call(count_kept_layers)

        assert count_after_pass() == [3]
        with JobProcess(spec, [0], Devices()):
            assert count_after_pass() == [0]
        assert count_after_pass() == [3]
        process.stages[0].read_weights()
        assert process.call(count_kept_layers) == [0]


def admit_always_streamed(*_: object) -> MemoryPlan:
    return MemoryPlan(group=1, host_bytes=0, device_bytes=0)


def count_optimizers() -> int:
    return sum(stage._inner_optimizer is not None for stage in rank._stages.values())


@pytest.mark.parametrize("streams", [False, True], ids=["resident", "streamed"])
def test_one_child_computes_both_classes_of_a_mixed_job_in_turns(
    full: ModelSection, monkeypatch: pytest.MonkeyPatch, streams: bool
) -> None:
    if streams:
        monkeypatch.setattr(rank, "admit_job", admit_always_streamed)
    spec = make_job_spec(full, replicas=2, local_steps=3, batch_size=2, precision="bf16")
    spec = replace(spec, portable=PortableSection(compute_class=portable_class(), local_steps=2))
    native, portable = spec.by_class
    digests = []

    with JobProcess(spec, [0], Devices()) as process:
        [model] = process.stages_by_class[portable_class().id]

        def take_turn(_loss: float) -> None:
            model.pause_local_steps()
            digests.append(digest_step(process.stages[0], native))
            model.resume_local_steps()

        assert digest_step(model, portable, take_turn) == digest_step(StageModel(full, portable=True), portable)
        assert process.call(count_optimizers) == [1]
        digests.append(digest_step(process.stages[0], native))
        assert process.call(count_optimizers) == [1]
    assert digests == [digest_step(StageModel(full), native)] * 3


@pytest.mark.parametrize(
    ("role", "name", "quantization", "card_bytes"), [("worker", "70B", "nf4", 24e9), ("verifier", "8B", "none", 8e9)]
)
def test_a_machine_streams_only_if_it_must(role: rank.Role, name: str, quantization: str, card_bytes: float) -> None:
    spec = llama_spec(name, quantization=quantization, seq_len=2048, batch_size=8)
    plan_for = partial(choose_memory_plan, rank.list_rank_plans(spec, "cuda", role=role))
    assert plan_for(host_bytes=10**12, device_bytes=10**12).group == RESIDENT
    streamed = plan_for(host_bytes=10**11, device_bytes=int(card_bytes))
    assert streamed.group == 4
    assert streamed.device_bytes <= card_bytes
    assert plan_for(host_bytes=streamed.host_bytes - 1, device_bytes=int(card_bytes)).group == 2
    assert plan_for(host_bytes=0, device_bytes=0).group == 1


def test_the_child_takes_the_threads_of_the_jobs_class(lora: ModelSection) -> None:
    two_threads = native_class(Devices(), threads=2)
    assert two_threads.threads == 2
    assert native_class(Devices()) == cpu_class()
    assert two_threads.id != cpu_class().id
    with JobProcess(replace(make_job_spec(lora), compute_class=two_threads), [0], Devices()) as process:
        assert process.call(torch.get_num_threads) == [2]
        assert process.call(torch.are_deterministic_algorithms_enabled) == [True]


@pytest.mark.parametrize("change", [{"id": "ab" * 32}, {"kind": "portable"}, {"name": "H100"}, {"threads": 2}])
def test_a_class_that_differs_in_any_field_is_refused(lora: ModelSection, change: dict[str, object]) -> None:
    other = replace(cpu_class(), **change)
    with pytest.raises(ConfigError, match=other.id[:8]):
        JobProcess(replace(make_job_spec(lora), compute_class=other), [0], Devices())


@pytest.mark.parametrize(
    ("seed", "words"),
    [(101, "OverflowError"), (102, "SystemExit"), (103, "crashed"), (104, "not answered"), (105, "allocate memory")],
)
def test_after_any_failure_the_child_is_gone_and_the_next_call_starts_another(
    lora: ModelSection, monkeypatch: pytest.MonkeyPatch, seed: int, words: str
) -> None:
    spec = make_job_spec(lora)
    with JobProcess(spec, [0], Devices()) as process:
        expected = digest_step(process.stages[0], spec)
        child = psutil.Process(process.call(os.getpid)[0])
        with monkeypatch.context() as patch, pytest.raises(ProcessFailedError, match=words):
            if seed == 104:
                patch.setattr(job_process, "max_pass_seconds", lambda _: 1)
            process.call(hostile_code.FAULTS[seed])
        child.wait(30)
        assert digest_step(process.stages[0], spec) == expected


def test_a_stopping_program_does_not_wait_for_its_child(lora: ModelSection) -> None:
    stopping = threading.Event()
    with JobProcess(make_job_spec(lora), [0], Devices(), stopping=stopping) as process, pytest.raises(StoppedError):
        threading.Timer(0.3, stopping.set).start()
        process.call(hostile_code.hang)


def test_after_a_failure_all_children_of_a_call_are_gone() -> None:
    children = [ChildProcess(builds_models=False) for _ in range(2)]
    processes = [psutil.Process(pid) for pid in call_all(children, os.getpid, timeout=60)]
    with pytest.raises(ProcessFailedError, match="ValueError"):
        call_all(children, int, "no number", timeout=60)
    _, alive = psutil.wait_procs(processes, timeout=10)
    assert alive == []


def test_a_child_sees_no_secret_and_survives_its_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_PASSWORD", "secret")
    assert run_isolated(os.getenv, "SENTINEL_PASSWORD", timeout=60) is None
    launcher = psutil.Process(run_isolated(os.getppid, timeout=60))
    launcher.kill()
    psutil.wait_procs([launcher], timeout=30)
    assert run_isolated(os.getppid, timeout=60, builds_models=False) != launcher.pid


def test_a_busy_child_ends_when_its_program_is_killed() -> None:
    script = (
        "import os, time\n"
        "from sentinel_market.utils.isolation import ChildProcess, call_all\n"
        "child = ChildProcess(builds_models=False)\n"
        "print(*call_all([child], os.getpid, timeout=60), flush=True)\n"
        "call_all([child], time.sleep, 600, timeout=600)\n"
    )
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as program:
        child = psutil.Process(int(program.stdout.readline()))
        program.kill()
    _, alive = psutil.wait_procs([child], timeout=10)
    assert all(process.status() == psutil.STATUS_ZOMBIE for process in alive)


def test_a_device_that_fails_or_has_left_its_class_ends_the_program() -> None:
    require_working_devices(Devices(), [cpu_class()])
    with pytest.raises(DeviceError, match="cuda:7"):
        require_working_devices(Devices("cuda:7"))
    with pytest.raises(DeviceError, match=cpu_class().id[:8]):
        require_working_devices(Devices(), [replace(cpu_class(), id="ab" * 32)])


def test_a_full_disk_in_the_child_is_no_failure_of_the_job() -> None:
    with pytest.raises(RecoverableError, match="No space left"):
        run_isolated(Path("/dev/full").write_bytes, b"x", timeout=60, builds_models=False)
