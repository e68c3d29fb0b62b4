"""A step equals that of a plain peft loop, in one stage and in a pipeline."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from lab.bench.peft_loop import PeftLoop
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.step import compute_gradient, mean_loss
from sentinel_market.engine.values.batches import make_batch
from sentinel_market.engine.values.gradient import gradient_norm
from sentinel_market.engine.values.tensors import NonFiniteError
from testbed.models import is_mapped_from_store, load_test_model
from testbed.pipeline import evaluate_loss, load_batch
from tests.support.variants import soak
from tests.unit.engine.support import Replica
from tests.unit.support import corpus, make_config

pytestmark = pytest.mark.slow


# `models/test_families.py` compares the gradient of every family. Here each kind of step runs on three of them.
@pytest.mark.parametrize(
    ("family", "method", "num_stages"),
    [
        ("llama-3.2", "lora", 1),
        soak("qwen2.5", "full", 1),
        ("gpt-2", "full", 2),
        ("gemma-3", "lora", 4),
    ],
)
def test_losses_equal_those_of_peft(folders: dict[str, Path], family: str, method: str, num_stages: int) -> None:
    section = load_test_model(folders[family], method=method)
    job = Replica(section, num_stages, steps=0, bits=32, max_grad_norm=1.0 if num_stages == 1 else 1e9)
    weights = {
        spec.name: spec.view(job.checkpoints[model.stage].weights) for model in job.stages for spec in model.specs
    }
    reference = PeftLoop(folders[family], section, weights, config=job.config)

    for step in range(5):
        expected = reference.train_step(job.batch(), step)
        assert mean_loss(job.advance()[-1].outputs) == pytest.approx(expected, abs=1e-4)

    validation = make_batch(corpus().validation, list(range(8)), 3)
    loss = evaluate_loss(job.stages, [state.weights for state in job.checkpoints], validation, config=job.config)
    assert loss == pytest.approx(reference.compute_loss(validation), abs=1e-4)


def test_each_of_four_stages_clips_to_half_the_bound(lora: ModelSection) -> None:
    for step in Replica(lora, 4, max_grad_norm=0.01).run_step():
        assert gradient_norm(step.gradient) == pytest.approx(0.005, rel=1e-3)


def test_activation_checkpointing_changes_no_bit(lora: ModelSection) -> None:
    job = Replica(lora, bits=32)
    (step,) = job.run_step()
    checkpointed = StageModel(lora, checkpoint_activations=True)
    _, gradient = compute_gradient(checkpointed, step.weights, step.batch, config=job.config)
    assert torch.equal(gradient, step.gradient)


def test_the_base_is_shared_and_not_copied(lora: ModelSection) -> None:
    name = "model.layers.0.mlp.up_proj.base_layer.weight"
    assert is_mapped_from_store(StageModel(lora).transformer.get_parameter(name))


def test_a_tiny_loss_keeps_its_digits(full: ModelSection) -> None:
    job = Replica(full, steps=0)
    (model,) = job.stages
    microbatch = job.batch().microbatches[0]
    weights = job.checkpoints[0].weights
    model.specs[-1].view(weights).mul_(60)
    model.load_weights(weights)
    logits = model.compute_logits(model(microbatch.tokens)[microbatch.targets >= 0]).detach().double()
    learned = replace(microbatch, targets=microbatch.targets.masked_scatter(microbatch.targets >= 0, logits.argmax(1)))
    (output,), _ = compute_gradient(model, weights, replace(job.batch(), microbatches=(learned,)), config=job.config)
    expected = -logits.log_softmax(dim=1).amax(dim=1)
    tiny = (expected > 1e-12) & (expected < 1e-6)
    assert tiny.any()
    assert torch.allclose(output.losses[tiny].double(), expected[tiny], rtol=1e-3, atol=0)


def test_a_step_that_overflows_gives_no_gradient(lora: ModelSection) -> None:
    job = Replica(lora)
    with pytest.raises(NonFiniteError):
        compute_gradient(job.stages[0], job.checkpoints[0].weights * 1e30, job.batch(), config=job.config)


def test_replicas_read_every_sequence_once_in_an_epoch_and_the_next_epoch_differs() -> None:
    sequences, config = corpus().validation, make_config(batch_size=2, microbatch_size=1)

    def read_epoch(cursors: range) -> list[list[int]]:
        indices = [2 * cursor + replica for cursor in cursors for replica in range(2)]
        batches = [load_batch(sequences, index, config) for index in indices]
        return [microbatch.tokens[0].tolist() for batch in batches for microbatch in batch.microbatches]

    first, second = read_epoch(range(2)), read_epoch(range(2, 4))
    without_padding = [sequences.tokens[row, : 12 + row % 5].tolist() for row in range(8)]
    assert sorted(first) == sorted(second) == sorted(without_padding)
    assert first != second
