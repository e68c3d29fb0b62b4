"""Local steps with streamed trained layers give the bits of resident ones, and hold no whole gradient."""

import warnings
import weakref
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import Tensor

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.conformance.vectors import normals
from sentinel_market.engine.models.architecture import has_independent_layers, with_architecture
from sentinel_market.engine.models.layout import EMBEDDING, HEAD, embedding_and_head_names
from sentinel_market.engine.optim import inner_optimizer
from sentinel_market.engine.stages import copier
from sentinel_market.engine.stages.checks import require_full_training, require_trainable
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.offloading import OffloadedPipelineStage, OffloadedStage
from sentinel_market.engine.steps.round import StepCallback, compute_pipeline_updates, compute_update
from sentinel_market.engine.steps.row_check import measure_gradient_rows
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import evaluate, run_passes
from sentinel_market.engine.values.batches import Batch, LocalSteps, make_batch
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.process import rank
from sentinel_market.node.process.job_process import JobProcess
from sentinel_market.utils.errors import ConfigError
from sentinel_market.verification.claims import digest_update
from testbed.models import ALL_CONFIGS, chats, load_test_model, make_job_spec
from testbed.pipeline import padding_mask
from testbed.simulated_cuda import on_gpu, trace_kernels
from tests.support.streaming import stream_as_verifier
from tests.support.variants import soak

pytestmark = pytest.mark.slow

CONFIG: Final = TrainingConfig(
    steps=8, learning_rate=0.01, local_steps=2, optimizer="muon", batch_size=3, microbatch_size=1, bits=32
)
SMALL_CHUNK: Final = 5120
"""It cuts the embedding and the head of the test models in two."""
# Gemma 4 trains only adapters.
FAMILIES: Final = [name for name in ALL_CONFIGS if not name.startswith("gemma-4")]


def make_model(family: str = "llama-3.2", *, tied: bool = True) -> ModelSection:
    config = ALL_CONFIGS[family] | {"tie_word_embeddings": tied}
    model = with_architecture(ModelSection(name=family, method="full", seq_len=16), config)
    embedding, head = embedding_and_head_names(model)
    assert (embedding == head) == tied
    return model


def make_weights(stage: Stage) -> Tensor:
    return stage.initial_weights(0) + 0.05 * normals("noise", stage.size) * ~padding_mask(stage)


def rows(config: TrainingConfig = CONFIG) -> Batch:
    return make_batch(chats().train, list(range(config.batch_size)), config.microbatch_size)


def train(
    stage: Stage, weights: Tensor, config: TrainingConfig = CONFIG, after_step: StepCallback = lambda _: None
) -> tuple[str, float]:
    """Return the digest and the gradient's norm of two local steps."""
    data, count = chats().train, 2 * config.batch_size
    batch = LocalSteps(data.tokens[:count], data.targets[:count], position=0, num_steps=2)
    update = compute_update(stage, weights, batch, config=config, after_local_step=after_step)
    return digest_update(update), update.grad_norm


def assert_same_bits(model: ModelSection, kind: str, optimizer: str, *, group: int = 3, device: str = "cpu") -> None:
    config = replace(CONFIG, optimizer=optimizer, precision="bf16" if kind == "bf16" else "fp32")
    options: dict[str, Any] = {"precision": config.precision, "portable": kind == "portable", "device": device}
    resident = StageModel(model, checkpoint_activations=optimizer == "adamw", **options)
    weights = make_weights(resident)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(inner_optimizer, "TABLE_CHUNK", SMALL_CHUNK)
        expected = train(resident, weights, config)
        assert train(OffloadedStage(model, group_size=group, **options), weights, config) == expected


_QUICK: Final = [
    ("llama-3.2", "tied", "bf16", "muon"),
    ("llama-3.2", "untied", "portable", "adamw"),
    ("gpt-2", "tied", "fp32", "adamw"),
    ("gemma-3", "untied", "fp32", "muon"),
    ("qwen3-moe", "untied", "portable", "muon"),
    ("gpt-oss", "tied", "bf16", "adamw"),
]
_MATRIX: Final = [
    (family, table, kind, optimizer)
    for family in FAMILIES
    for table in ("tied", "untied")
    for kind in ("fp32", "bf16", "portable")
    for optimizer in ("muon", "adamw")
]


@pytest.mark.parametrize(
    ("family", "table", "kind", "optimizer"), [case if case in _QUICK else soak(*case) for case in _MATRIX]
)
def test_streamed_updates_equal_resident_ones(family: str, table: str, kind: str, optimizer: str) -> None:
    assert_same_bits(make_model(family, tied=table == "tied"), kind, optimizer)


@pytest.mark.soak
def test_no_family_that_can_be_pretrained_is_left_out() -> None:
    for family in ALL_CONFIGS.keys() - FAMILIES:
        model = with_architecture(ModelSection(name=family, method="full", seq_len=16), ALL_CONFIGS[family])
        with pytest.raises(ConfigError):
            require_full_training(model, pretrained=False)


def test_a_step_may_come_in_several_groups() -> None:
    assert_same_bits(make_model(), "fp32", "muon", group=2)


@pytest.mark.parametrize("tied", [True, soak(False)])
@on_gpu()
def test_a_gpu_has_the_same_bits_although_its_copies_arrive_late(tied: bool) -> None:
    with pytest.MonkeyPatch.context() as patch, trace_kernels() as launches:
        patch.setattr(copier, "PINNED_BUFFER_BYTES", 4096)
        assert_same_bits(make_model(tied=tied), "bf16", "muon", device="cuda")
    copies = [launch.outputs[0].nbytes for launch in launches if launch.name.endswith("_async")]
    assert max(copies) == 4096


@pytest.mark.soak
@on_gpu()
def test_a_gpu_streams_with_the_same_bits_in_the_portable_class() -> None:
    assert_same_bits(make_model(), "portable", "muon", device="cuda")


def test_the_loaded_vector_may_be_read_only_and_is_dropped_by_the_first_step(tmp_path: Path) -> None:
    resident, streamed = StageModel(make_model()), OffloadedStage(make_model(), group_size=3)
    weights = make_weights(resident)
    weights.numpy().tofile(tmp_path / "weights")
    mapped = np.memmap(tmp_path / "weights", dtype=np.float32, mode="r")
    with warnings.catch_warnings(action="ignore"):  # torch warns of arrays that are not writable.
        vector = torch.from_numpy(mapped)
    is_mapped = weakref.ref(mapped)

    assert evaluate([streamed], [vector], rows(), config=CONFIG) == evaluate(
        [resident], [weights], rows(), config=CONFIG
    )
    assert train(streamed, vector) == train(resident, weights)

    run_passes(streamed, vector, rows(), config=CONFIG)
    del vector, mapped
    assert is_mapped() is not None  # The passes have made no copy.
    streamed.step_locally(0.01, CONFIG)
    assert is_mapped() is None


def test_the_next_weights_free_the_copy_and_the_moments_unless_the_steps_are_paused() -> None:
    stage = OffloadedStage(make_model(), group_size=3)
    weights = make_weights(stage)
    for pauses in (False, True):
        train(stage, weights)
        held = [weakref.ref(stage._inner_optimizer), weakref.ref(stage._inner_optimizer.chunks[0].weights[0])]
        if pauses:
            stage.pause_local_steps()
        stage.load_weights(weights)
        assert [reference() is not None for reference in held] == [pauses, pauses]


def test_no_two_layers_have_a_gradient_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = OffloadedStage(make_model(tied=False), group_size=3)
    step_group, found = inner_optimizer.InnerOptimizer.step_group, []

    def note_gradients(*args: Any) -> float:
        found.append({spec.layer for spec, parameter in stage._trained.items() if parameter.grad is not None})
        return step_group(*args)

    monkeypatch.setattr(inner_optimizer.InnerOptimizer, "step_group", note_gradients)
    train(stage, make_weights(stage))
    assert found == 2 * [{HEAD}, {3}, {2}, {1}, {0}, {EMBEDDING}]


@pytest.mark.parametrize("streams", [False, True])
def test_paused_steps_keep_their_bits(streams: bool) -> None:
    stage = OffloadedStage(make_model(), group_size=3) if streams else StageModel(make_model())
    weights = make_weights(stage)

    def interrupt(_loss: float) -> None:
        stage.pause_local_steps()
        train(stage, 2 * weights)
        run_passes(stage, 3 * weights, rows(), config=CONFIG)
        stage.resume_local_steps()

    assert train(stage, weights, after_step=interrupt) == train(StageModel(make_model()), weights)


def test_other_steps_move_paused_ones_to_the_disk_and_other_passes_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = OffloadedStage(make_model(), group_size=3)
    weights = make_weights(stage)
    monkeypatch.setattr("sentinel_market.utils.mapped.LARGE_BYTES", 4096)
    monkeypatch.setattr(rank, "_stages", {0: stage})

    def count_held(optimizer: inner_optimizer.InnerOptimizer) -> int:
        return sum(tensor.numel() for chunk in optimizer.chunks for tensor in chunk.tensors)

    def interrupt(_loss: float) -> None:
        stage.pause_local_steps()
        run_passes(stage, 2 * weights, rows(), config=CONFIG)
        assert count_held(stage._paused_optimizer) > stage.size
        rank.step_locally(0, 0.01, CONFIG)
        assert count_held(stage._paused_optimizer) == 0
        stage.resume_local_steps()

    assert train(stage, weights, after_step=interrupt) == train(StageModel(make_model()), weights)


def diverge(stage: StageModel, layer: int) -> tuple[Tensor, Tensor]:
    """Let a group's gradient overflow in the second step. Return the weights before that step and after its failure."""
    parameter = next(parameter for spec, parameter in stage._trained.items() if spec.layer == layer)
    before = []

    def poison(_loss: float) -> None:
        before.append(stage.read_weights())
        parameter.register_hook(lambda gradient: gradient * torch.inf)

    with pytest.raises(NonFiniteError):
        train(stage, make_weights(stage), after_step=poison)
    return before[0], stage.read_weights()


def assert_same_failure(layer: int, stepped: set[int], device: str) -> None:
    stage = OffloadedStage(make_model(), group_size=3, device=device)
    before, after = diverge(stage, layer)
    assert {spec.layer for spec in stage.specs if spec.view(after - before).any()} == stepped
    assert torch.equal(after, diverge(StageModel(make_model(), device=device), layer)[1])


@pytest.mark.parametrize(("layer", "stepped"), [(HEAD, set()), (2, {HEAD, 3}), (EMBEDDING, {HEAD, 3, 2, 1, 0})])
def test_a_gradient_that_overflows_leaves_the_same_weights(layer: int, stepped: set[int]) -> None:
    """An audit hashes these weights, and a judge that streams must agree with a reporter that does not."""
    assert_same_failure(layer, stepped, "cpu")


@on_gpu()
def test_a_gpu_finishes_its_copies_before_it_reports_an_overflow() -> None:
    assert_same_failure(2, {HEAD, 3}, "cuda")


def test_a_loss_that_overflows_steps_nothing() -> None:
    found = []
    for stage in (StageModel(make_model()), OffloadedStage(make_model(), group_size=3)):
        with pytest.raises(NonFiniteError, match="output"):
            train(stage, make_weights(stage), replace(CONFIG, learning_rate=1e38))
        found.append(stage.read_weights().nan_to_num())
    assert torch.equal(*found)


def test_a_child_process_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    stream_as_verifier(monkeypatch)
    resident = StageModel(make_model())
    weights = make_weights(resident)
    spec = make_job_spec(make_model(), replicas=2, local_steps=2, optimizer="muon")
    with JobProcess(spec, [0], Devices()) as process:
        [stage] = process.stages
        assert process.memory_plan.group
        assert train(stage, weights) == train(resident, weights)
        num_rows = measure_gradient_rows([resident], [weights], chats().train, config=CONFIG)
        assert measure_gradient_rows([stage], [weights], chats().train, config=CONFIG) == num_rows > 0


def train_pipeline(stages: Sequence[Stage], config: TrainingConfig = CONFIG, **options: Any) -> list[tuple[str, float]]:
    """Return the result of `train` for each stage."""
    data, count = chats().train, 2 * config.batch_size
    batch = LocalSteps(data.tokens[:count], data.targets[:count], position=0, num_steps=2)
    weights = [make_weights(stage) for stage in stages]
    updates = compute_pipeline_updates(stages, weights, batch, config=config, **options)
    return [(digest_update(update), update.grad_norm) for update in updates]


def resident_pipeline(model: ModelSection, **options: Any) -> list[StageModel]:
    return [StageModel(model, stage, 3, **options) for stage in range(3)]


def streamed_pipeline(model: ModelSection, max_kept: int = 2, **options: Any) -> list[OffloadedPipelineStage]:
    """By default, a stage keeps the first of the two groups of a step, and repeats the other."""
    return [OffloadedPipelineStage(model, stage, 3, group_size=2, max_kept=max_kept, **options) for stage in range(3)]


def assert_same_pipeline_bits(model: ModelSection, kind: str, optimizer: str, device: str = "cpu") -> None:
    config = replace(CONFIG, optimizer=optimizer, precision="bf16" if kind == "bf16" else "fp32", activation_bits=4)
    options: dict[str, Any] = {"precision": config.precision, "portable": kind == "portable", "device": device}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(inner_optimizer, "TABLE_CHUNK", SMALL_CHUNK)
        expected = train_pipeline(resident_pipeline(model, **options), config)
        assert train_pipeline(streamed_pipeline(model, **options), config) == expected


_QUICK_PIPELINES: Final = [
    ("llama-3.2", "bf16", "muon"),
    ("llama-3.2", "portable", "adamw"),
    ("gpt-2", "fp32", "adamw"),
    ("qwen3-moe", "fp32", "muon"),
]
_OTHER_PIPELINES: Final = [(family, kind, "muon") for family in FAMILIES for kind in ("bf16", "portable")]


@pytest.mark.parametrize(
    ("family", "kind", "optimizer"),
    [*_QUICK_PIPELINES, *(soak(*case) for case in _OTHER_PIPELINES if case not in _QUICK_PIPELINES)],
)
def test_streamed_pipeline_stages_equal_resident_ones(family: str, kind: str, optimizer: str) -> None:
    model = make_model(family, tied=False)
    if not has_independent_layers(model):
        with pytest.raises(ConfigError):
            require_trainable(model, 3)
        return
    assert_same_pipeline_bits(model, kind, optimizer)


def test_a_streamed_pipeline_keeps_a_tied_table_frozen(folders: dict[str, Path]) -> None:
    model = load_test_model(folders["llama-3.2"], method="full")
    assert model.has_tied_embeddings
    assert_same_pipeline_bits(model, "bf16", "adamw")


@pytest.mark.parametrize("kind", ["bf16", soak("portable")])
@on_gpu()
def test_a_gpu_streams_pipeline_stages_with_the_same_bits(kind: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(copier, "PINNED_BUFFER_BYTES", 4096)
        assert_same_pipeline_bits(make_model(tied=False), kind, "muon", device="cuda")


@pytest.mark.parametrize(("max_kept", "num_repeated"), [(0, 3), (2, 1), (3, 0)])
def test_a_stage_repeats_the_forward_passes_that_it_cannot_keep(max_kept: int, num_repeated: int) -> None:
    stages = streamed_pipeline(make_model(tied=False), max_kept)
    layer = stages[0]._layer_forwards[0] = Mock(wraps=stages[0]._layer_forwards[0])
    train_pipeline(stages, after_local_step=lambda _: True)
    assert layer.call_count == 2 * CONFIG.batch_size + num_repeated


def test_stages_in_one_process_take_turns_with_their_gradients() -> None:
    stages = streamed_pipeline(make_model(tied=False))
    found = []

    def note_gradients(*_: object) -> None:
        found.append([stage.stage for stage in stages if any(p.grad is not None for p in stage.trained_parameters)])

    train_pipeline(stages, on_boundary=note_gradients)
    assert found == 2 * [[], [], [2], [1]]


def test_a_child_frees_its_device_of_the_gradient_of_an_unfinished_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    first, _, last = stages = streamed_pipeline(make_model(tied=False))
    monkeypatch.setattr(rank, "_stages", dict(enumerate(stages)))
    with pytest.raises(InterruptedError):
        train_pipeline(stages, on_boundary=Mock(side_effect=[None, None, InterruptedError]))
    assert all(parameter.grad is not None for parameter in last.trained_parameters)

    rank.run_microbatches(first.stage, rows().microbatches, CONFIG, None)
    assert all(parameter.grad is None for parameter in last.trained_parameters)


def test_a_gradient_that_overflows_leaves_the_same_weights_in_a_pipeline() -> None:
    found = []
    for stages in (resident_pipeline(make_model(tied=False)), streamed_pipeline(make_model(tied=False))):
        middle = stages[1]
        middle.trained_parameters[0].register_hook(lambda gradient: gradient * torch.inf)
        with pytest.raises(NonFiniteError):
            train_pipeline(stages)
        found.append(middle.read_weights())
    assert torch.equal(*found)


def test_a_child_process_streams_all_stages_of_a_pipeline(monkeypatch: pytest.MonkeyPatch) -> None:
    stream_as_verifier(monkeypatch)
    model = make_model(tied=False)
    resident = resident_pipeline(model)
    weights = [make_weights(stage) for stage in resident]
    spec = make_job_spec(model, stages=3, local_steps=2, optimizer="muon")
    with JobProcess(spec, range(3), Devices()) as process:
        assert process.memory_plan.group
        assert train_pipeline(process.stages) == train_pipeline(resident)
        num_rows = measure_gradient_rows(resident, weights, chats().train, config=CONFIG)
        assert measure_gradient_rows(process.stages, weights, chats().train, config=CONFIG) == num_rows > 0
        assert evaluate(process.stages, weights, rows(), config=CONFIG) == evaluate(
            resident, weights, rows(), config=CONFIG
        )
