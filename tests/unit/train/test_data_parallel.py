"""A local run on several devices, which are processes on the CPU here."""

import shutil
import signal
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest
import torch

import sentinel_market
from sentinel_market.engine.compute import device
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.protocol.job import JobSpec
from sentinel_market.train import data_parallel, loop, tune
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.record import RunRecord, read_record
from sentinel_market.train.planning import local
from sentinel_market.train.planning.local import LocalPlan
from sentinel_market.train.terminal import Terminal
from sentinel_market.utils.errors import ConfigError, DivergedError, ProcessFailedError, SpecError
from sentinel_market.utils.isolation import ChildProcess
from sentinel_market.utils.settings import load_settings
from testbed.models import ALL_CONFIGS, make_job_spec, write_model
from tests.support.command_line import CommandLine
from tests.support.variants import soak
from tests.unit.submitter.support import chat_rows, write_rows

pytestmark = pytest.mark.slow

TWO: Final = "cpu,cpu"
TUNE: Final = ("tune", "base", "rows.jsonl", "--steps", "5", "--batch-size", "4", "--device", TWO, "--yes")


CASES: Final[dict[str, tuple[Any, dict[str, Any]]]] = {
    "sft": (chat_rows(60), {"method": "full", "schedule": "wsd", "steps": 15}),
    "lora": (chat_rows(60), {"warmup_steps": 1, "decay_steps": 1}),
    "local steps": (chat_rows(60), {"method": "full", "local_steps": 2, "optimizer": "muon"}),
    "pipeline": (chat_rows(60), {"stages": 2, "local_steps": 2, "bits": 32}),
    "portable": (chat_rows(60), {"compute_class": "portable"}),
}


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    with mock.patch.dict(ALL_CONFIGS["llama-3.2"], num_hidden_layers=2):
        folder = write_model(tmp_path_factory.mktemp("base"))
    byte_tokenizer().save_pretrained(folder)
    return folder


@pytest.fixture(autouse=True)
def sentinel(base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[CommandLine]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    shutil.copytree(base, tmp_path / "base")
    write_rows(tmp_path / "rows.jsonl", chat_rows(60))
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield CommandLine(tmp_path / "home")
    torch.set_num_threads(threads)


def plan(rows: Any = "rows.jsonl", **values: Any) -> LocalPlan:
    options = TrainOptions.from_values({"steps": 3, "batch_size": 8, "device": TWO} | values)
    return tune.plan_run("base", rows, options, load_settings())


def train(planned: LocalPlan, folder: str) -> RunRecord:
    return tune.train(planned, Path(folder), load_settings(), terminal=Terminal())


def plan_in_turn(rows: Any, values: dict[str, Any], num_devices: int) -> LocalPlan:
    """Plan the same run with replicas in turn. Unlike those of a user, they have rounds only if the devices do."""
    values = {"steps": 3} | values
    steps = {name: num_devices * values[name] for name in values.keys() & {"steps", "warmup_steps", "decay_steps"}}
    batch_size = values["batch_size"] // (1 if "local_steps" in values else num_devices)
    with mock.patch.object(local, "choose_local_steps", return_value=0):
        return plan(rows, **values | steps | {"device": "cpu", "replicas": num_devices, "batch_size": batch_size})


def before_step(monkeypatch: pytest.MonkeyPatch, step: int, action: Any) -> None:
    """Call an action with the run, once, before a step."""
    train_step = loop.LocalRun._train_step

    def act_and_train(run: loop.LocalRun) -> None:
        if run.steps + 1 == step:
            monkeypatch.setattr(loop.LocalRun, "_train_step", train_step)
            action(run)
        train_step(run)

    monkeypatch.setattr(loop.LocalRun, "_train_step", act_and_train)


def get_child(run: loop.LocalRun) -> ChildProcess:
    assert run._peers
    return run._peers._processes[1]


def kill_peer(run: loop.LocalRun) -> None:
    process = get_child(run)._process
    assert process
    process.kill()


@pytest.mark.parametrize(
    ("case", "num_devices"),
    [("sft", 2), ("lora", 3), ("local steps", 2), soak("pipeline", 2), soak("portable", 2)],
)
def test_devices_have_the_bits_of_replicas_in_turn(case: str, num_devices: int) -> None:
    rows, values = CASES[case]
    values = values | {"batch_size": 4 * num_devices}
    in_turn = train(plan_in_turn(rows, values, num_devices), "in-turn")
    together = train(plan(rows, **values, device=",".join(["cpu"] * num_devices)), "together")
    assert together.checkpoint == in_turn.checkpoint
    assert together.first_and_last == in_turn.first_and_last
    assert together.steps == in_turn.steps // num_devices
    assert together.end.sequences == in_turn.end.sequences
    assert together.end.tokens == in_turn.end.tokens


def test_two_devices_train_like_one_with_the_batch_of_both() -> None:
    values = {"method": "full", "bits": 32, "max_grad_norm": 1e9, "eps": 1e-4, "warmup_steps": 0, "microbatch_size": 1}
    together, alone = train(plan(**values), "together"), train(plan(**values, device="cpu"), "alone")
    assert together.last_loss == pytest.approx(alone.last_loss, rel=1e-3)
    assert together.validation[-1].loss == pytest.approx(alone.validation[-1].loss, rel=1e-5)
    assert alone.validation[-1].loss < alone.validation[0].loss - 0.01


def test_earlier_work_with_more_threads_changes_no_bit() -> None:
    with mock.patch.dict(ALL_CONFIGS["llama-3.2"], num_hidden_layers=1, hidden_size=384):
        write_model(Path("base"))
    rows = [{"text": f"{number:069}"} for number in range(32)]
    values = {"method": "full", "batch_size": 16, "steps": 1, "validation": "0", "bits": 32}
    torch.set_num_threads(4)
    heads = torch.ones(8, 4, 69, 96, requires_grad=True)
    torch.nn.functional.scaled_dot_product_attention(heads, heads, heads).sum().backward()
    together = train(plan(rows, **values), "together")
    torch.set_num_threads(2)
    assert together.checkpoint == train(plan_in_turn(rows, values, 2), "in-turn").checkpoint


def test_a_peer_gets_no_read_only_buffer() -> None:
    with mock.patch.object(data_parallel, "ChildProcess") as child:
        data_parallel.Peers(mock.Mock(devices=["cpu", "cpu"]), b"", [b"checkpoint"]).close()
    _, (_, _, blobs, *_) = child().send.call_args.args[0]
    assert blobs == [b"checkpoint"]
    assert isinstance(blobs[0], bytes)  # `from_buffer` copies only bytes, and torch would warn.


def test_the_user_sees_the_steps_and_the_batch_of_all_devices(sentinel: CommandLine) -> None:
    output = sentinel(*TUNE, "--out", "model", "--save-steps", "2", "--eval-steps", "2").output
    assert "5 steps of 4 examples" in output
    assert "step 5/5" in output
    assert "after step 5 of 5" in output
    assert sorted(path.name for path in Path("model").glob("checkpoint-*")) == ["checkpoint-2", "checkpoint-4"]
    assert [point.steps for point in read_record(Path("model")).validation] == [0, 2, 4, 5]
    assert [line.partition(",")[0] for line in Path("model", "loss.csv").read_text().split()] == ["step", *"012345"]


@pytest.mark.parametrize("fault", ["kill", "kill in the exchange", "interrupt"])
def test_the_same_command_resumes(sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    def kill_in_exchange(run: loop.LocalRun) -> None:
        child = get_child(run)
        process, send = child._process, child.send
        assert process

        def release_a_dying_peer(answer: object) -> None:
            process.suspend()
            send(answer)
            process.kill()

        monkeypatch.setattr(child, "send", release_a_dying_peer)

    expected = train(plan(steps=5, batch_size=4, name="whole"), "whole")
    faults = {"kill": kill_peer, "kill in the exchange": kill_in_exchange}
    before_step(monkeypatch, 3, faults.get(fault, lambda _: signal.raise_signal(signal.SIGINT)))
    stopped = sentinel(*TUNE, "--out", "model", code=130 if fault == "interrupt" else 1)
    assert "run the same command again" in stopped.output
    assert read_record(Path("model")).steps == 2
    assert "resumes after step 2" in sentinel(*TUNE, "--out", "model").output
    assert read_record(Path("model")).checkpoint == expected.checkpoint


def test_a_failure_in_the_first_process_stops_the_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    children = []

    def diverge(run: loop.LocalRun) -> None:
        children.append(get_child(run))
        monkeypatch.setattr(run._trainer, "compute", mock.Mock(side_effect=NonFiniteError("NaN")))

    before_step(monkeypatch, 2, diverge)
    with pytest.raises(DivergedError):
        train(plan(validation="0"), "model")
    assert read_record(Path("model")).steps == 1
    with pytest.raises(ProcessFailedError):
        children[0].require_running()


def test_a_peer_that_cannot_start_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    planned = replace(plan(), devices=("cpu", "cuda:7"))
    with pytest.raises(ConfigError, match="cuda:7"):
        train(planned, "model")


def test_a_continued_run_keeps_its_batch_on_any_number_of_devices(monkeypatch: pytest.MonkeyPatch) -> None:
    whole = train(plan(steps=4, save_steps=2), "whole")
    again = sentinel_market.resume("whole/checkpoint-2", device=TWO, out="again", max_tokens=1)
    assert again.record.checkpoint == whole.checkpoint
    alone = sentinel_market.resume("whole/checkpoint-2", dry_run=True).spec
    assert (alone.training.steps, alone.training.batch_size) == (2, whole.spec.step_size)
    assert alone.start.sequences == 2 * whole.spec.step_size


def test_local_steps_continue_with_their_global_batch_on_more_devices() -> None:
    first = train(plan(device="cpu", steps=2, local_steps=2), "first")
    assert sentinel_market.resume("first", steps=2, device=TWO, dry_run=True).spec.step_size == first.spec.step_size


def test_an_interval_inside_a_round_gets_a_warning() -> None:
    assert not plan(local_steps=3, save_steps=6).warnings
    assert "round of 3 steps" in plan(local_steps=3, save_steps=4).warnings[-1]
    assert "round of 3 steps" in plan(local_steps=3, eval_steps=2).warnings[-1]


def test_an_epoch_is_shared_among_the_devices() -> None:
    one, two = (plan(steps=None, epochs=4, batch_size=4, device=name).spec for name in ("cpu", TWO))
    assert (two.training.steps, two.step_size) == (one.training.steps, one.step_size)


def test_the_memory_of_all_processes_is_planned() -> None:
    assert plan().memory.host_bytes > 2 * plan(device="cpu", batch_size=4).memory.host_bytes


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"batch_size": 7}, "--batch-size 7; use a multiple of 2"),
        ({"replicas": 4}, "replicas is 4"),
        ({"device": "cpu,"}, "--device cpu,"),
        ({"device": "cpu,cuda:0"}, "--device cpu,cuda:0"),
    ],
)
def test_a_contradiction_is_named(values: dict[str, Any], message: str) -> None:
    with pytest.raises((ConfigError, SpecError), match=message):
        plan(**values)


def test_gpus_are_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    assert device.list_devices("all") == ("cpu",)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 3)
    assert device.list_devices("all") == ("cuda:0", "cuda:1", "cuda:2")
    assert device.list_devices("cuda:2, cuda:0") == ("cuda:2", "cuda:0")
    for option in ("cuda:0,cuda:0", "cuda:0,cuda:3", "cuda,cuda:1"):
        with pytest.raises(ConfigError, match=option):
            device.list_devices(option)


def test_local_steps_refuse_unequal_devices(monkeypatch: pytest.MonkeyPatch) -> None:
    backend = mock.Mock(class_fields=lambda name: {"device": name})
    monkeypatch.setattr(local, "find_backend", lambda _: backend)
    plan(device="cpu:0,cpu:1")
    with pytest.raises(ConfigError, match="cpu:1 differs"):
        plan(device="cpu:0,cpu:1", local_steps=2)


def test_a_job_has_one_device() -> None:
    spec = make_job_spec(plan().spec.model)
    hostile = replace(spec, parallelism=replace(spec.parallelism, devices=2))
    with pytest.raises(SpecError, match="devices is 2"):
        JobSpec.from_bytes(hostile.to_bytes())


@pytest.mark.parametrize("name", ["cuda:0", "cpu"])
def test_a_transfer_that_hangs_between_gpus_names_the_way_out(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    group = mock.Mock(_device=name)
    group._group.size.return_value = 1
    group._group.rank.return_value = 0
    group._group.broadcast.return_value.is_completed.side_effect = [False, True]
    gradient = mock.Mock()
    gradient.to.return_value.to_tensors.return_value = {"codes": torch.zeros(1)}
    monkeypatch.setattr(data_parallel, "START_SECONDS", 0)

    with pytest.raises(ProcessFailedError) as failure:
        data_parallel._Group.exchange(group, [gradient])
    assert ("NCCL_P2P_DISABLE=1" in str(failure.value)) == (name != "cpu")
