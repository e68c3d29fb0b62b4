"""A local run with its optimizer on the simulated GPU, which rounds in the worst way that is allowed."""

import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import count, islice
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest
import torch

from sentinel_market.engine.compute import kernels
from sentinel_market.engine.layers import layer_runner
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.step import evaluate
from sentinel_market.engine.values import arrays
from sentinel_market.estimates.fitting import fit_workload
from sentinel_market.estimates.memory import MemoryPlan, with_device_optimizer
from sentinel_market.train import device_trainer, loop, tune
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.optimizer import check_optimizer
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.record import RunRecord, read_record
from sentinel_market.train.planning import local
from sentinel_market.train.planning.hyperparameters import choose_batch_size
from sentinel_market.train.planning.local import LocalPlan
from sentinel_market.train.planning.plan import DataShape
from sentinel_market.train.terminal import Terminal
from sentinel_market.utils.errors import DivergedError
from sentinel_market.utils.settings import load_settings
from testbed.job_requests import llama_config
from testbed.machines import MACHINES
from testbed.models import ALL_CONFIGS, write_model
from testbed.simulated_cuda import Gpu, call_on_gpu, on_gpu, trace_kernels, use_gpu
from testbed.simulated_cuda.state import CONTEXT_BYTES
from tests.support.results import without_card
from tests.support.variants import soak
from tests.unit.estimates.test_gpu_memory import make_spec
from tests.unit.submitter.support import chat_rows, sparse_model

QWEN3_06B = llama_config(
    1024, 3072, layers=28, heads=16, model_type="qwen3", head_dim=128, vocab_size=151_936, tie_word_embeddings=True
)

pytestmark = pytest.mark.slow

WORST_CARD: Final = Gpu(other_rounding=True)
OPTIONS: Final = TrainOptions(
    steps=2, batch_size=1, microbatch_size=1, eval_steps=1, eval_sequences=1, precision="fp32", max_grad_norm=0.01
)


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    with mock.patch.dict(ALL_CONFIGS["llama-3.2"], num_hidden_layers=1):
        folder = write_model(tmp_path_factory.mktemp("base"))
    byte_tokenizer().save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def on_host(base: Path, tmp_path_factory: pytest.TempPathFactory) -> RunRecord:
    """The result of the same card with the host's optimizer."""
    return call_on_gpu(WORST_CARD, _train_on_host, base, tmp_path_factory.mktemp("host"))


def _train_on_host(base: Path, folder: Path) -> RunRecord:
    with mock.patch.object(local, "with_device_optimizer", lambda _spec, plans, _device: plans):
        return train(plan(base, folder), folder / "model")


def plan(
    base: Path, folder: Path, rows: Any = None, *, gpu_gb: int = 24, out: Path | None = None, **changes: Any
) -> LocalPlan:
    """Plan a run for an RTX 4090. It sets the home of this process, which is a child that sees the device."""
    os.environ["SENTINEL_HOME"] = str(folder / "home")
    hardware = MACHINES["24gb"].model_copy(update={"gpu_bytes": gpu_gb * 10**9})
    with mock.patch.object(local, "measure_hardware", return_value=hardware):
        return tune.plan_run(base, rows or chat_rows(24), replace(OPTIONS, **changes), load_settings(), out=out)


def train(planned: LocalPlan, folder: Path) -> RunRecord:
    return tune.train(planned, folder, load_settings(), terminal=Terminal())


@contextmanager
def expect_warnings(number: int) -> Iterator[None]:
    with mock.patch.object(device_trainer.log, "warning") as warning:
        yield
    assert warning.call_count == number


def fail_after_call(owner: object, name: str, number: int, error: type[BaseException]) -> Any:
    """Return a patch with which one call of a function does its work, and then raises an error."""
    function, calls = getattr(owner, name), count(1)

    def call(*args: Any, **kwargs: Any) -> Any:
        result = function(*args, **kwargs)
        if next(calls) == number:
            raise error
        return result

    return mock.patch.object(owner, name, call)


def _evaluate_on_a_full_card(stages: Any, weights: Any, *args: Any, **kwargs: Any) -> Any:
    full_card = replace(WORST_CARD, memory_gib=(CONTEXT_BYTES + torch.cuda.memory_allocated()) / 2**30)
    with use_gpu(full_card if weights[0].is_cuda else WORST_CARD):
        return evaluate(stages, weights, *args, **kwargs)


FAULTS: Final[dict[str, Callable[[], Any]]] = {
    "wrong bits": lambda: mock.patch.object(kernels, "divide", torch.div),
    "no room for the moments": lambda: fail_after_call(Checkpoint, "to", 1, torch.OutOfMemoryError),
    "an error in step 2": lambda: fail_after_call(device_trainer, "apply_gradient", 2, RuntimeError),
    "no room to evaluate": lambda: mock.patch.object(loop, "evaluate", _evaluate_on_a_full_card),
}


@on_gpu(WORST_CARD)
def test_the_self_test_passes_with_chunks_of_another_size() -> None:
    with mock.patch.object(arrays, "DEVICE_VECTOR_CHUNK", 400 * 256):
        check_optimizer("cuda")


@on_gpu(WORST_CARD)
def test_an_interrupted_run_resumes_to_the_files_of_the_host(base: Path, on_host: RunRecord, tmp_path: Path) -> None:
    with fail_after_call(device_trainer, "apply_gradient", 2, KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        train(plan(base, tmp_path), tmp_path / "stopped")
    assert read_record(tmp_path / "stopped").checkpoint == on_host.validation[1].checkpoint
    again = plan(base, tmp_path, out=tmp_path / "stopped")
    assert "resumes after step 1" in again.warnings[-1]
    with expect_warnings(0):
        assert without_card(train(again, again.folder)) == without_card(on_host)


@pytest.mark.parametrize(
    "fault", ["wrong bits", "an error in step 2", soak("no room for the moments"), soak("no room to evaluate")]
)
@on_gpu(WORST_CARD)
def test_a_fault_costs_one_warning_and_no_bit(base: Path, on_host: RunRecord, tmp_path: Path, fault: str) -> None:
    planned = plan(base, tmp_path)
    with FAULTS[fault](), expect_warnings(1):
        assert without_card(train(planned, tmp_path / "model")) == without_card(on_host)


@pytest.mark.soak
@on_gpu(WORST_CARD)
def test_an_overflow_leaves_the_step_before_it(base: Path, on_host: RunRecord, tmp_path: Path) -> None:
    with closing(loop.LocalRun(plan(base, tmp_path), tmp_path / "run")) as run:
        steps = run.train()
        list(islice(steps, 2))
        with mock.patch.object(kernels, "sqrt", lambda x: x * torch.nan), pytest.raises(DivergedError):
            next(steps)
        assert run.write_result().checkpoint == on_host.validation[1].checkpoint


@on_gpu()
def test_a_step_copies_no_weights_and_no_gradient(base: Path, tmp_path: Path) -> None:
    planned = plan(base, tmp_path, eval_steps=2)
    with closing(loop.LocalRun(planned, tmp_path / "run")) as run, mock.patch.object(run, "_save"):
        steps = run.train()
        next(steps)
        with trace_kernels() as launches:
            next(steps)
    copies = [launch.outputs[0] for launch in launches if launch.name in ("to_device", "to_host")]
    loss_bytes = 4 * planned.spec.step_size * planned.spec.model.seq_len  # Each token has a loss.
    assert sum(copy.nbytes for copy in copies if copy.dtype == torch.float32) < loss_bytes + 100


def test_the_default_batch_only_fills_a_microbatch() -> None:
    spec = make_spec("llama", "bf16", method="full", seq_len=64, microbatch_size=12, local_steps=0)
    workload = replace(fit_workload(spec, MACHINES["24gb"], None), device_optimizer=True)
    data = DataShape(sequences=10**6, examples=10**6, mean_length=64, validation_sequences=0)
    assert choose_batch_size(workload, data, TrainOptions()) == 12


@on_gpu(Gpu(has_values=False))
def test_only_the_hosts_optimizer_enlarges_the_batch(tmp_path: Path) -> None:
    base = sparse_model(tmp_path / "base", **(QWEN3_06B | {"num_hidden_layers": 2}))
    options: dict[str, Any] = {"method": "full", "batch_size": None, "steps": None, "seq_len": 48}
    large, small = (plan(base, tmp_path, chat_rows(2000), gpu_gb=size, **options) for size in (24, 6))
    assert large.memory.device_optimizer
    assert not small.memory.device_optimizer
    assert large.spec.training.batch_size == 8
    assert small.spec.training.batch_size > 8
    assert large.seconds < small.seconds / 4


@on_gpu(Gpu(has_values=False))
def test_a_full_card_gives_up_the_kept_layers_before_the_optimizer(tmp_path: Path) -> None:
    base = sparse_model(tmp_path / "base", **(QWEN3_06B | {"num_hidden_layers": 4, "vocab_size": 512}))
    rows = [{"prompt": f"{row:03}", "completion": "a" * 2030} for row in range(4)]
    planned = plan(base, tmp_path, rows, batch_size=4, microbatch_size=4, seq_len=2048, validation="0", lora_rank=1)
    assert planned.memory.kept_layers == 4
    with (
        expect_warnings(0),
        mock.patch.object(layer_runner.log, "warning") as warning,
        closing(loop.LocalRun(planned, tmp_path / "run")) as run,
        use_gpu(Gpu(has_values=False, memory_gib=3)),
    ):
        list(islice(run.train(), 2))
    assert run.steps == 1
    assert warning.call_count == 1


@pytest.mark.parametrize(("device", "local_steps"), [("cpu", 0), ("mps", 0), ("cuda", 1)])
def test_other_devices_and_local_steps_keep_the_hosts_optimizer(device: str, local_steps: int) -> None:
    plans = [MemoryPlan(0, 1, 1)]
    spec = make_spec("llama", "bf16", replicas=2, local_steps=local_steps)
    assert with_device_optimizer(spec, plans, device) == plans


@on_gpu(WORST_CARD)
def test_gradients_merge_on_the_gpu_with_the_bits_of_the_host(base: Path, tmp_path: Path) -> None:
    options: dict[str, Any] = {"replicas": 2, "steps": 4, "eval_steps": 4, "bits": 4}
    with mock.patch.object(local, "choose_local_steps", return_value=0):  # The replicas stand in for devices.
        planned = plan(base, tmp_path, **options)
        with mock.patch.object(local, "with_device_optimizer", lambda _spec, plans, _device: plans):
            on_host = plan(base, tmp_path, **options)
    expected = train(on_host, tmp_path / "host")
    with expect_warnings(0), closing(loop.LocalRun(planned, tmp_path / "run")) as run:
        steps = run.train()
        next(steps)
        with trace_kernels() as launches, mock.patch.object(run, "_save"):
            next(steps)
        list(steps)
        assert run.write_result().checkpoint == expected.checkpoint
    copies = [launch.outputs[0] for launch in launches if launch.name in ("to_device", "to_host")]
    # Neither a gradient nor its codes have left the GPU. A batch's losses and the norm's bins have.
    assert sum(copy.nbytes for copy in copies if copy.dtype in (torch.float32, torch.uint8)) < 2000


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("num_layers", "batch_size", "bits"), [soak(28, 32, 8), (1, 2, 32)])
@on_gpu(Gpu(has_values=False))
def test_all_weights_stay_within_the_planned_memory(
    num_layers: int, batch_size: int, bits: int, tmp_path: Path
) -> None:
    base = sparse_model(tmp_path / "base", **(QWEN3_06B | {"num_hidden_layers": num_layers}))
    rows = [{"prompt": f"{row:03}", "completion": "a" * 2030} for row in range(batch_size)]
    options: dict[str, Any] = {"method": "full", "precision": "bf16", "seq_len": 2048, "validation": "0"}
    planned = plan(base, tmp_path, rows, batch_size=batch_size, bits=bits, **options)
    assert planned.memory.device_optimizer

    def make_state(stage: Any, seed: int) -> Checkpoint:
        untouched = torch.empty(stage.size)  # Its pages take none of this machine's memory.
        return Checkpoint(weights=untouched, first_moment=untouched, second_moment=untouched, step=0)

    with (
        mock.patch("sentinel_market.estimates.placement.free_memory", lambda: MACHINES["24gb"].host_bytes),
        mock.patch.object(Checkpoint, "initial", make_state),
        expect_warnings(0),
        closing(loop.LocalRun(planned, tmp_path / "run")) as run,
    ):
        run._train_step()
    peak = torch.cuda.max_memory_allocated() + CONTEXT_BYTES
    print(f"peak {peak / 1e9:.2f} GB, {planned.memory}")  # noqa: T201
    assert 0.7 * planned.memory.device_bytes < peak <= planned.memory.device_bytes
