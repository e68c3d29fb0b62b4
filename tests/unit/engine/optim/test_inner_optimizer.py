"""Muon in local steps, and local steps that pause."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.compute.fusion import Implementation, use_implementation
from sentinel_market.engine.compute.portable import portable_arithmetic
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.conformance.vectors import normals
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.engine.models.layout import ParameterSpec, get_parameter_specs
from sentinel_market.engine.optim.inner_optimizer import InnerOptimizer, orthogonalize
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.streaming import StreamedStage
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import make_batch
from sentinel_market.node.process.job_process import JobProcess
from sentinel_market.utils.errors import ProcessFailedError, SpecError
from testbed.corpus import small_llama
from testbed.models import ALL_CONFIGS, chats, load_test_model, make_job_spec, write_model
from testbed.simulated_cuda import Gpu, call_on_gpu, on_gpu, trace_kernels

pytestmark = pytest.mark.slow

MODEL = small_llama(dim=24, num_layers=1, num_heads=4, num_kv_heads=2, ffn_dim=40, seq_len=16)
MUON = TrainingConfig(steps=8, learning_rate=0.01, local_steps=4, optimizer="muon")


def run_backward(stage: Stage, row: int, config: TrainingConfig = MUON) -> None:
    batch = make_batch(chats().train, [row, row + 1], 2)
    stage.compute_outputs(batch.microbatches, config, batch.num_targets)


def take_step(stage: Stage, row: int, config: TrainingConfig = MUON) -> None:
    run_backward(stage, row, config)
    stage.step_locally(config.learning_rate, config)


def train(stage: Stage, config: TrainingConfig = MUON, *, steps: int = 3, is_interrupted: bool = False) -> Tensor:
    stage.load_weights(stage.initial_weights(0))
    for step in range(steps):
        take_step(stage, step, config)
        if is_interrupted:
            stage.pause_local_steps()
            for seed in (1, 2):
                stage.load_weights(stage.initial_weights(seed))
                take_step(stage, 20)
            run_backward(stage, 30)
            stage.resume_local_steps()
    return stage.read_weights()


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("shape", [(16, 40), (40, 16)])
def test_it_is_the_muon_of_torch(shape: tuple[int, int], precision: str) -> None:
    start = normals("weights", *shape)
    own, expected = start.clone(), start.clone()
    spec = ParameterSpec("matrix", shape, 0, decay=True, is_hidden_matrix=True)
    optimizer = InnerOptimizer({spec: own}, replace(MUON, precision=precision, max_grad_norm=1e9))
    reference = torch.optim.Muon([expected], lr=0.01, momentum=MUON.beta1, adjust_lr_fn="match_rms_adamw")
    for step in range(4):
        own.grad = normals(f"gradient {step}", *shape)
        expected.grad = own.grad.clone()
        optimizer.start_step(0.01)
        optimizer.step_all_groups()
        reference.step()

    assert (own - expected).norm() < 0.03 * (start - expected).norm()  # Torch always multiplies in bf16.


def test_portable_products_orthogonalize_within_two_percent() -> None:
    matrix = normals("gradient", 64, 176)
    expected = orthogonalize(matrix, MUON)
    with portable_arithmetic():
        found = orthogonalize(matrix, MUON)
    assert (found - expected).norm() < 0.02 * expected.norm()


@pytest.mark.parametrize("size", [0.0, 1e-30])
def test_a_vanishing_gradient_moves_nothing(size: float) -> None:
    assert orthogonalize(torch.full((4, 8), size), MUON).abs().max() <= 1e12 * size


def test_the_rounding_of_the_first_weights_is_not_in_the_pseudo_gradient() -> None:
    stage = StageModel(MODEL)
    weights = stage.initial_weights(0)
    assert not torch.equal(train(stage, replace(MUON, learning_rate=0.0)), weights)
    assert not stage.compute_pseudo_gradient(weights).any()


def test_adamw_steps_all_but_the_hidden_matrices() -> None:
    stage = StageModel(MODEL)
    difference = train(stage, steps=1) - train(stage, replace(MUON, optimizer="adamw"), steps=1)
    for spec in stage.specs:
        assert spec.view(difference).any() == spec.name.endswith("_proj.weight"), spec.name


@pytest.mark.parametrize(("family", "per_layer"), [("llama-3.2", 7), ("gpt-2", 4), ("command-r", 7)])
def test_tied_embeddings_positions_and_norms_are_no_hidden_matrices(family: str, per_layer: int) -> None:
    model = with_architecture(ModelSection(name=family, method="full", seq_len=8), ALL_CONFIGS[family])
    assert sum(spec.is_hidden_matrix for spec in get_parameter_specs(model, 0, 1)) == per_layer * model.num_layers


def test_adapters_of_experts_train_alike_when_streamed_and_interrupted(tmp_path: Path) -> None:
    model = load_test_model(write_model(tmp_path, "mixtral"), target_modules=("experts", "q_proj"))
    resident = StageModel(model)
    weights = train(resident)

    assert all(spec.is_hidden_matrix for spec in resident.specs)
    assert all(spec.view(weights).any() for spec in resident.specs)
    assert torch.equal(train(StreamedStage(model, group_size=1), is_interrupted=True), weights)


def train_on_gpu(tensor_cores: bool) -> Tensor:
    use_implementation(Implementation(tensor_cores=tensor_cores))
    return train(StageModel(MODEL, device="cuda", portable=True), steps=2)


@pytest.mark.parametrize("tensor_cores", [False, True])
def test_portable_muon_has_the_same_bits_on_a_gpu(tensor_cores: bool) -> None:
    expected = train(StageModel(MODEL, portable=True), steps=2)
    found = call_on_gpu(Gpu(other_rounding=True), train_on_gpu, tensor_cores)
    assert torch.equal(found.view(torch.int32), expected.view(torch.int32))


@on_gpu()
def test_a_pause_costs_nothing_until_the_device_is_needed_and_then_frees_it() -> None:
    stage, config = StageModel(MODEL, device="cuda"), replace(MUON, precision="bf16")
    expected = train(stage, config, steps=2)
    stage.load_weights(expected)
    without_optimizer = torch.cuda.memory_allocated()
    train(stage, config, steps=1)

    with trace_kernels() as launches:
        stage.pause_local_steps()
        stage.resume_local_steps()
    assert not launches

    stage.pause_local_steps()
    stage.load_weights(expected)
    assert torch.cuda.memory_allocated() == without_optimizer
    stage.resume_local_steps()
    take_step(stage, 1, config)
    assert torch.equal(stage.read_weights(), expected)


def test_interrupted_steps_keep_their_bits() -> None:
    stage = StageModel(MODEL)
    assert torch.equal(train(stage, is_interrupted=True), train(stage))


def test_a_child_process_resumes_unless_it_was_restarted() -> None:
    with JobProcess(make_job_spec(MODEL, replicas=2, local_steps=4, optimizer="muon"), [0], Devices()) as process:
        [stage] = process.stages
        assert torch.equal(train(stage, is_interrupted=True), train(StageModel(MODEL)))

        stage.pause_local_steps()
        process.close()
        with pytest.raises(ProcessFailedError, match="paused"):
            stage.resume_local_steps()


def test_muon_is_refused_without_local_steps() -> None:
    with pytest.raises(SpecError, match=r"muon.*--local-steps"):
        make_job_spec(MODEL, local_steps=0, optimizer="muon").train_spec.checked()


def test_a_spec_with_adamw_does_not_name_its_optimizer() -> None:
    assert b"optimizer" not in make_job_spec(MODEL).to_bytes()
