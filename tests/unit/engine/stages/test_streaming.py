"""A stage that streams its layers gives the bits of a resident one, and loads each layer once for a group."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.models.architecture import get_layers
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.streaming import StreamedStage
from sentinel_market.engine.steps.pipeline import decode_inputs
from sentinel_market.engine.steps.step import compute_gradient, evaluate
from sentinel_market.engine.values.batches import Batch
from testbed.models import ALL_CONFIGS, load_test_model, write_model
from testbed.pipeline import load_batch, padding_mask
from tests.support.streaming import record_loads
from tests.support.variants import soak, soak_except
from tests.unit.engine.support import digest_step
from tests.unit.support import corpus, make_config

pytestmark = pytest.mark.slow


def make_batch(model: StageModel, config: TrainingConfig) -> Batch:
    """Return three microbatches, with random tensors from the stage's neighbours."""
    batch = load_batch(corpus().train, 0, config)
    microbatches = []
    for microbatch in batch.microbatches:
        activation, gradient = torch.randn(2, *microbatch.tokens.shape, model.section.dim)
        microbatches.append(
            replace(
                microbatch,
                activation=None if model.is_first else activation,
                output_gradient=None if model.is_last else gradient,
            )
        )
    return replace(batch, microbatches=tuple(microbatches))


def assert_same_bits(
    section: ModelSection,
    stage: int = 0,
    num_stages: int = 1,
    *,
    group: int = 3,
    portable: bool = False,
    **settings: Any,
) -> None:
    config = make_config(batch_size=3, microbatch_size=1, bits=32, **settings)
    options: dict[str, Any] = {"precision": config.precision, "portable": portable}
    resident = StageModel(section, stage, num_stages, **options)
    streamed = StreamedStage(section, stage, num_stages, group_size=group, **options)
    weights = resident.initial_weights(0) + 0.05 * torch.randn(resident.size) * ~padding_mask(resident)
    batch = make_batch(resident, config)
    expected, found = (compute_gradient(model, weights, batch, config=config) for model in (resident, streamed))
    assert digest_step(*found) == digest_step(*expected)


# With gpt-oss and Gemma 4 in the next tests, these families cover all kinds of arguments that a layer gets.
_DISTINCT = ("gpt-2", "qwen4-moe")


@pytest.mark.parametrize("family", soak_except(ALL_CONFIGS, *_DISTINCT))
@pytest.mark.parametrize("precision", [soak("fp32"), "bf16"])
def test_every_family_gives_the_bits_of_the_resident_model(tmp_path: Path, family: str, precision: str) -> None:
    assert_same_bits(load_test_model(write_model(tmp_path, family, dtype=torch.bfloat16)), precision=precision)


@pytest.mark.parametrize("family", ["gpt-oss", soak("gemma-4-moe")])
def test_adapted_experts_and_trainable_tokens_give_the_same_bits(tmp_path: Path, family: str) -> None:
    base = write_model(tmp_path, family, dtype=torch.bfloat16)
    section = load_test_model(base, target_modules=("experts",), trainable_tokens=(32, 101))
    for precision in ("fp32", "bf16"):
        assert_same_bits(section, precision=precision)


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("llama-3.2", {"trainable_tokens": (32, 101)}),  # The embedding is tied to the head.
        ("gemma-4-e2b", {"target_modules": ("k_proj",), "trainable_tokens": (32, 101)}),
        soak("qwen3-moe", {"target_modules": ("experts",)}),
        ("qwen3.5", {"target_modules": ("v_proj",)}),  # The first layer has no adapter.
    ],
)
def test_other_adapters_give_the_same_bits(tmp_path: Path, family: str, settings: dict[str, Any]) -> None:
    assert_same_bits(load_test_model(write_model(tmp_path, family), **settings), precision="bf16")


@pytest.mark.parametrize(("stage", "precision"), [(0, "bf16"), (1, "fp32"), (2, "bf16")])
def test_every_stage_of_a_pipeline_gives_the_same_bits(lora: ModelSection, stage: int, precision: str) -> None:
    assert_same_bits(lora, stage, 3, group=2, precision=precision)


@pytest.mark.parametrize("precision", [soak("fp32"), "bf16"])
def test_a_whole_model_gives_the_same_bits(lora: ModelSection, precision: str) -> None:
    assert_same_bits(lora, group=2, precision=precision)


def test_the_portable_class_gives_the_same_bits(lora: ModelSection) -> None:
    assert_same_bits(lora, 1, 3, portable=True)


def test_the_validation_loss_is_the_same(lora: ModelSection) -> None:
    config = make_config()
    resident = [StageModel(lora, stage, 2) for stage in range(2)]
    streamed = [StreamedStage(lora, stage, 2, group_size=2) for stage in range(2)]
    weights = [model.initial_weights(0) + 0.01 for model in resident]
    batch = load_batch(corpus().validation, 0, config)
    assert evaluate(streamed, weights, batch, config=config) == evaluate(resident, weights, batch, config=config)


def test_a_group_loads_each_layer_once_in_each_direction(lora: ModelSection, monkeypatch: pytest.MonkeyPatch) -> None:
    config = make_config(batch_size=3, microbatch_size=1)
    model = StreamedStage(lora, group_size=3)
    loaded = []
    load_layer = model._load_layer
    monkeypatch.setattr(model, "_load_layer", lambda index: loaded.append(index) or load_layer(index))  # type: ignore[func-returns-value]
    compute_gradient(model, model.initial_weights(0), make_batch(model, config), config=config)
    assert loaded == [0, 1, 2, 3, 3, 2, 1, 0]
    assert all(weight.requires_grad or not weight.numel() for weight in get_layers(model.transformer).parameters())


@pytest.mark.parametrize(("order", "num_passes"), [("F0 B0", 2), ("F0 F1 B0 F2 B1 B2", 8)])
def test_a_pipeline_stage_keeps_one_group_for_its_backward_pass(
    lora: ModelSection, order: str, num_passes: int
) -> None:
    """F is a forward pass without a gradient, and B the backward pass of the same microbatch."""
    config = make_config(batch_size=3, microbatch_size=1)
    resident, streamed = StageModel(lora, 1, 3), StreamedStage(lora, 1, 3, group_size=1)
    loads = record_loads(streamed)
    microbatches = [
        decode_inputs(resident, microbatch, config) for microbatch in make_batch(resident, config).microbatches
    ]
    weights = resident.initial_weights(0) + 0.01
    sent = []
    for model in (resident, streamed):
        model.load_weights(weights)
        outputs = []
        for direction, index in map(tuple, order.split()):
            microbatch = microbatches[int(index)]
            if direction == "F":
                microbatch = replace(microbatch, output_gradient=None)
            outputs += model.compute_outputs([microbatch], config, 10)
        sent.append(digest_step(outputs, weights))
    assert sent[0] == sent[1]
    assert torch.equal(streamed.accumulated_gradient(), resident.accumulated_gradient())
    frozen = [weight for weight in get_layers(resident.transformer).parameters() if not weight.requires_grad]
    assert sum(loads) == num_passes * sum(weight.nbytes for weight in frozen)
