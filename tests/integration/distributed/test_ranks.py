"""Several ranks over gloo against one process. FSDP2 gives the same bits, and tensor parallelism repeats its own."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.models.architecture import get_layers, get_meta_model
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.sharding import require_shardable
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import Update, compute_update
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.estimates import memory
from sentinel_market.estimates.memory import rank_device_bytes
from sentinel_market.node import rank
from sentinel_market.node.job_process import JobProcess, native_class
from sentinel_market.protocol.job import JobSpec
from sentinel_market.utils.errors import ConfigError, ProcessFailedError
from sentinel_market.verification.claims import digest_update
from testbed.models import ALL_CONFIGS, chats, load_test_model, make_job_spec, write_model
from testbed.pipeline import padding_mask
from tests.support.quantized import make_quantized_model

Models = Callable[..., ModelSection]
FSDP = Devices("cpu", 2)
TENSOR_PARALLEL = Devices("cpu", 2, tensor_parallel=True)
BOTH = pytest.mark.parametrize("devices", [FSDP, TENSOR_PARALLEL], ids=["fsdp", "tensor-parallel"])


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Models:
    @cache
    def make(family: str = "qwen2.5", dtype: torch.dtype = torch.float32) -> ModelSection:
        return load_test_model(write_model(tmp_path_factory.mktemp("model"), family, dtype=dtype))

    return make


def make_spec(model: ModelSection, devices: Devices = FSDP, **settings: Any) -> JobSpec:
    """A job of five microbatches whose gradient is neither clipped nor quantized, because that would hide errors."""
    defaults = {"batch_size": 5, "microbatch_size": 1, "max_grad_norm": 1e6, "bits": 32}
    return replace(make_job_spec(model, **(defaults | settings)), compute_class=native_class(devices))


def make_inputs(model: Stage, spec: JobSpec) -> tuple[Tensor, Batch]:
    """Return weights at which all adapters have a gradient, and a batch with the neighbours' tensors."""
    torch.manual_seed(0)
    weights = (model.initial_weights(0) + 0.02 * torch.randn(model.size)).masked_fill(padding_mask(model), 0)
    batch = train_batch(spec, chats(), 0, 0)
    microbatches = []
    for microbatch in batch.microbatches:
        activation, gradient = torch.randn(2, *microbatch.tokens.shape, spec.model.dim)
        activation, gradient = None if model.is_first else activation, None if model.is_last else gradient
        microbatches.append(replace(microbatch, activation=activation, output_gradient=gradient))
    return weights, replace(batch, microbatches=tuple(microbatches))


def run_step(model: Stage, spec: JobSpec) -> Update:
    return compute_update(model, *make_inputs(model, spec), config=training_config(spec))


def assert_like_one_process(process: JobProcess, *, limit: float = 1e-5) -> None:
    spec = process.spec
    for model in process.stages:
        update, expected = run_step(model, spec), run_step(StageModel(spec.model, model.stage, model.num_stages), spec)
        if spec.compute_class.tensor_parallel == 1:
            assert digest_update(update) == digest_update(expected)
        gradient, true_gradient = update.gradient.dequantize(), expected.gradient.dequantize()
        assert (gradient - true_gradient).norm() < limit * true_gradient.norm()


@pytest.mark.parametrize(
    ("devices", "settings"),
    [
        (FSDP, {"stages": 3}),
        (TENSOR_PARALLEL, {"stages": 3}),
        (TENSOR_PARALLEL, {"precision": "bf16", "stages": 2}),
    ],
    ids=str,
)
def test_two_ranks_compute_the_step_of_one_process(models: Models, devices: Devices, settings: dict[str, Any]) -> None:
    spec = make_spec(models(), devices, **settings)
    with JobProcess(spec, range(spec.parallelism.stages), devices) as process:
        assert_like_one_process(process, limit=0.08 if "precision" in settings else 1e-5)


def test_fsdp_is_exact_where_a_stage_begins_with_a_linear_layer(models: Models) -> None:
    """OLMo-2 normalizes after attention, so autocast sees the received activation itself."""
    with JobProcess(make_spec(models("olmo-2"), precision="bf16", stages=2), [1], FSDP) as process:
        assert_like_one_process(process)


@pytest.mark.soak
@BOTH
def test_two_ranks_divide_a_base_of_4_bits(tmp_path: Path, devices: Devices) -> None:
    spec = make_spec(make_quantized_model(tmp_path, "qwen2.5", "nf4"), devices)
    with JobProcess(spec, [0], devices) as process:
        assert_like_one_process(process)
        counts = process.call(count_layer_bytes)
    total = spec.model.num_layers * spec.model.frozen_layer_bytes()
    assert all(0.49 < count / total < 0.55 for count in counts)


def test_tensor_parallelism_never_splits_a_block_of_nf4(tmp_path: Path) -> None:
    model = make_quantized_model(tmp_path, "qwen2.5", "nf4", intermediate_size=192)
    require_shardable(replace(model, quantization="none"), 2, tensor_parallel=True)
    with pytest.raises(ConfigError, match="3 blocks"):
        require_shardable(model, 2, tensor_parallel=True)


def rebuild_with_activation_checkpointing(spec: JobSpec) -> None:
    memory._MAX_KEPT_BYTES = 0
    assert memory.needs_activation_checkpointing(spec, 0)
    rank.build_stage(spec, 0)


def test_three_ranks_with_a_base_of_16_bits_and_activation_checkpointing(models: Models) -> None:
    spec = make_spec(models("llama-3.2", torch.bfloat16))
    with JobProcess(spec, [0], Devices("cpu", 3)) as process:
        process.call(rebuild_with_activation_checkpointing, spec)
        assert_like_one_process(process)


def test_tensor_parallelism_is_a_class_of_its_own_that_a_judge_reproduces(models: Models) -> None:
    spec = make_spec(models(), TENSOR_PARALLEL)
    assert native_class(FSDP) == native_class(Devices()) != spec.compute_class
    with JobProcess(spec, [0], TENSOR_PARALLEL) as worker, JobProcess(spec, [0], Devices()) as judge:
        assert digest_update(run_step(worker.stages[0], spec)) == digest_update(run_step(judge.stages[0], spec))


def count_layer_bytes() -> int:
    layers = get_layers(rank._stages[0].transformer)
    frozen = [weight for weight in layers.parameters() if not weight.requires_grad]
    local = [weight.to_local() if isinstance(weight, DTensor) else weight for weight in frozen]
    return sum(weight.untyped_storage().nbytes() if weight.ndim == 2 else weight.nbytes for weight in local)


@BOTH
def test_the_ranks_go_on_after_nan_and_each_holds_half_of_the_layers(models: Models, devices: Devices) -> None:
    spec = make_spec(models(), devices)
    with JobProcess(spec, [0], devices) as process:
        (model,) = process.stages
        weights, batch = make_inputs(model, spec)
        with pytest.raises(NonFiniteError):
            compute_update(model, weights * 1e30, batch, config=training_config(spec))
        assert_like_one_process(process)
        counts = process.call(count_layer_bytes)
    layers = get_layers(get_meta_model(spec.model))
    total = sum(weight.nbytes for weight in layers.parameters() if not weight.requires_grad)
    assert all(0.49 < count / total < 0.52 for count in counts)


def fail_while_the_other_rank_waits() -> None:
    if dist.get_rank() == 1:
        raise torch.OutOfMemoryError("out of memory")
    os.read(os.pipe()[0], 1)  # Unlike gloo, NCCL does not notice that a process is gone.


def test_all_ranks_end_when_one_fails(models: Models) -> None:
    with JobProcess(make_spec(models()), [0], FSDP) as process:
        ranks = [psutil.Process(pid) for pid in process.call(os.getpid)]
        with pytest.raises(ProcessFailedError, match="out of memory"):
            process.call(fail_while_the_other_rank_waits)
        assert not psutil.wait_procs(ranks, timeout=30)[1]


@pytest.mark.soak
@BOTH
@pytest.mark.parametrize("family", ALL_CONFIGS)
def test_each_family_is_exact_or_refused(models: Models, devices: Devices, family: str) -> None:
    try:
        process = JobProcess(make_spec(models(family), devices), [0], devices)
    except ConfigError as error:
        assert devices.tensor_parallel
        assert "leave out --tensor-parallel" in str(error)
    else:
        with process:
            assert_like_one_process(process)


def test_what_cannot_be_divided_is_refused(models: Models) -> None:
    with pytest.raises(ConfigError, match="several devices train only adapters"):
        require_shardable(replace(models(), method="full"), 2, tensor_parallel=False)
    with pytest.raises(ConfigError, match="gpt2 has no plan for tensor parallelism"):
        require_shardable(models("gpt-2"), 2, tensor_parallel=True)
    with pytest.raises(ConfigError, match="4 devices cannot share the model's 2 key heads"):
        require_shardable(models(), 4, tensor_parallel=True)
    with pytest.raises(ConfigError, match="a norm for each head"):
        require_shardable(models("command-r"), 2, tensor_parallel=True)
    require_shardable(models(), 5, tensor_parallel=False)


def test_more_ranks_need_less_memory_each(models: Models) -> None:
    spec = make_spec(models())
    layers = get_layers(get_meta_model(spec.model))
    matrix_bytes = sum(weight.nbytes for weight in layers.parameters() if weight.ndim == 2 and not weight.requires_grad)
    assert rank_device_bytes(spec, 2) - rank_device_bytes(spec, 4) == matrix_bytes // 4
