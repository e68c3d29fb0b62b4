"""Local steps in a pipeline, and the merge of its replicas."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.streaming import StreamedStage
from sentinel_market.engine.steps import merge as merging
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.merge import Contribution, Merge, merge_round
from sentinel_market.engine.steps.round import Update, compute_pipeline_updates
from sentinel_market.engine.steps.step import list_activations, run_passes, with_activations, with_output_gradients
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.engine.values.gradient import clipping_factor
from sentinel_market.engine.values.tensors import digest_tensors
from testbed.models import chats, load_test_model, make_job_spec, to_state_dict
from tests.support.quantized import write_wide_model

STAGES = 3
STEPS = 3


@dataclass(frozen=True)
class Pipeline:
    stages: Sequence[StageModel]
    checkpoints: Sequence[Checkpoint]
    config: TrainingConfig
    batches: Sequence[LocalSteps]

    def compute(self, replica: int = 0, **options: object) -> list[Update]:
        weights = [checkpoint.weights for checkpoint in self.checkpoints]
        return compute_pipeline_updates(self.stages, weights, self.batches[replica], config=self.config, **options)

    def merge(self, replicas: Sequence[Sequence[Update]]) -> Merge:
        contributions = []
        for updates in zip(*replicas, strict=True):
            pairs = zip(self.batches, updates, strict=True)
            contributions.append([Contribution.for_batch(batch, own.gradient, self.config) for batch, own in pairs])
        steps = range(len(replicas) * STEPS)
        return merge_round(
            self.stages, self.checkpoints, contributions, config=self.config, steps=steps, common_rows=chats().train
        )


def make_pipeline(
    section: ModelSection, num_stages: int = STAGES, *, build: object = StageModel, **options
) -> Pipeline:
    training = {"local_steps": STEPS, "batch_size": 4, "microbatch_size": 2, "bits": 32, "warmup_steps": 0}
    spec = make_job_spec(section, stages=num_stages, replicas=2, **training | options)
    stages = [build(section, stage, num_stages) for stage in range(num_stages)]
    checkpoints = [Checkpoint.initial(stage, 0) for stage in stages]
    batches = [train_batch(spec, chats(), replica, 0) for replica in range(2)]
    return Pipeline(stages, checkpoints, training_config(spec), batches)


def digest(updates: Sequence[Update]) -> list[str]:
    return [digest_tensors(update.gradient.to_tensors()) for update in updates]


def by_name(section: ModelSection, updates: Sequence[Update]) -> dict[str, Tensor]:
    return to_state_dict(section, [update.gradient.dequantize() for update in updates])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "settings", "portable"),
    [
        ("llama-3.2", {}, False),
        ("llama-3.2", {}, True),
        ("llama-3.2", {"quantization": "nf4"}, False),
        ("llama-3.2", {"method": "full"}, False),
        ("qwen2.5", {"method": "full"}, False),
        ("mixtral", {}, False),
    ],
)
def test_a_pipeline_trains_like_the_whole_model(
    tmp_path: Path, family: str, settings: dict[str, str], portable: bool
) -> None:
    """They differ only by the rounding of the tensors between the stages, and of the weights between the steps."""
    section = load_test_model(write_wide_model(tmp_path / "base", family), **settings)
    options = {"build": partial(StageModel, portable=portable), "max_grad_norm": 1000.0, "activation_bits": 8}
    whole = make_pipeline(section, 1, **options).compute()
    cut = make_pipeline(section, **options).compute()

    assert [update.num_steps for update in cut] == [STEPS] * STAGES
    torch.testing.assert_close(cut[-1].step_losses, whole[0].step_losses, rtol=0.01, atol=0)
    expected = by_name(section, whole)
    for name, values in by_name(section, cut).items():
        assert torch.cosine_similarity(values.flatten(), expected[name].flatten(), dim=0) > 0.8, name


def test_the_first_local_step_has_the_passes_of_each_stage_by_itself(lora: ModelSection) -> None:
    pipeline = make_pipeline(lora)
    config = pipeline.config
    updates = pipeline.compute(after_local_step=lambda _: True)

    steps = pipeline.batches[0]
    weights = [checkpoint.weights for checkpoint in pipeline.checkpoints]
    batches = [next(steps.batches(config))]
    for model in pipeline.stages[:-1]:
        outputs = run_passes(model, weights[model.stage], batches[-1], config=config)
        batches.append(with_activations(batches[0], list_activations(outputs)))
    for model in reversed(pipeline.stages):
        batch = batches[model.stage] if model.is_last else with_output_gradients(batches[model.stage], outputs)
        outputs = run_passes(model, weights[model.stage], batch, config=config)
        model.step_locally(steps.learning_rates(config)[0], config)
        expected = model.compute_pseudo_gradient(weights[model.stage])
        assert expected.any()
        assert torch.equal(updates[model.stage].gradient.dequantize(), expected)


def test_a_replica_that_stops_early_has_the_updates_of_its_steps(lora: ModelSection) -> None:
    pipeline = make_pipeline(lora)
    stopped = pipeline.compute(after_local_step=Mock(side_effect=[False, True]))
    shorter = replace(pipeline, batches=[pipeline.batches[0].take_steps(2)])

    assert digest(stopped) == digest(shorter.compute())
    assert set(digest(stopped)).isdisjoint(digest(pipeline.compute()))


@pytest.mark.slow
@pytest.mark.parametrize(
    "build",
    [partial(StageModel, max_kept=2), partial(StreamedStage, group_size=1), partial(StreamedStage, group_size=2)],
    ids=["kept graphs", "streamed", "streamed in groups"],
)
def test_the_placement_of_the_stages_changes_no_bit(lora: ModelSection, build: object) -> None:
    assert digest(make_pipeline(lora, build=build).compute()) == digest(make_pipeline(lora).compute())


def test_the_clipped_gradients_of_all_stages_stay_within_the_bound(
    lora: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    clip = Mock(wraps=clipping_factor)
    monkeypatch.setattr("sentinel_market.engine.optim.inner_optimizer.clipping_factor", clip)

    make_pipeline(lora, max_grad_norm=0.5).compute(after_local_step=lambda _: True)

    assert sum(call.args[1] ** 2 for call in clip.call_args_list) == pytest.approx(0.5**2)


def falsify(updates: Sequence[Update], stage: int, factor: float) -> list[Update]:
    false = replace(updates[stage], gradient=quantize_gradient(factor * updates[stage].gradient.dequantize(), 32))
    return [*updates[:stage], false, *updates[stage + 1 :]]


@pytest.mark.slow
@pytest.mark.parametrize("stage", range(STAGES))
def test_one_harmful_stage_leaves_its_whole_replica_out(full: ModelSection, stage: int) -> None:
    pipeline = make_pipeline(full)
    honest = [pipeline.compute(replica) for replica in range(2)]
    # Only one stage moves far, so that its lie outweighs what the other stages have learned.
    for other in set(range(STAGES)) - {stage}:
        honest = [falsify(updates, other, 0.01) for updates in honest]
    assert not pipeline.merge(honest).left_out

    merge = pipeline.merge([falsify(honest[0], stage, 0.01), falsify(honest[1], stage, -1)])

    assert merge.left_out == [1]
    for index, merged in enumerate(merge.updates):
        kept = honest[0][index].gradient.dequantize()
        assert torch.cosine_similarity(merged.dequantize(), kept, dim=0) > 0.999


@pytest.mark.slow
def test_every_stage_changes_the_rows_of_the_loss_check(lora: ModelSection, monkeypatch: pytest.MonkeyPatch) -> None:
    check = Mock(wraps=merging.make_loss_check)
    monkeypatch.setattr(merging, "make_loss_check", check)
    pipeline = make_pipeline(lora)
    first, second = (pipeline.compute(replica) for replica in range(2))

    for stage in range(STAGES):
        pipeline.merge([first, falsify(second, stage, 0.5)])
    pipeline.merge([first, second])

    assert len({call.kwargs["seed"] for call in check.call_args_list}) == STAGES + 1
