"""The noise of the outer step, and the cheap weights that it can and cannot undo."""

from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

from lab.attacks.weights import make_cheap
from sentinel_market.engine.config.spec import (
    ComputeClass,
    DataSection,
    ModelSection,
    Optimizer,
    ParallelismSection,
    TrainingSection,
    TrainSpec,
)
from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.optim.state import encode_weights
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.merge import OUTER_MOMENTUM, Contribution, Merge, apply_merged, merge_round
from sentinel_market.engine.steps.payloads import decode_merged, encode_merged
from sentinel_market.engine.steps.row_check import has_lost_rows, measure_gradient_rows
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from testbed.corpus import python_sources, small_llama
from testbed.rounds import train_round

CONFIG = TrainingConfig(steps=1000, learning_rate=0.1, schedule="constant", local_steps=10, replicas=2, bits=4)


def make_model() -> ModelSection:
    return small_llama(dim=32, num_layers=1, num_heads=4, num_kv_heads=4, ffn_dim=64, seq_len=16)


def make_layout(section: ModelSection) -> StageLayout:
    return StageLayout(section, 0, 1, get_parameter_specs(section, 0, 1))


def make_spec(**training: Any) -> TrainSpec:
    settings = {"steps": 1000, "local_steps": 10, "schedule": "constant", "batch_size": 4, "bits": 4} | training
    return TrainSpec(
        name="noise",
        model=make_model(),
        data=DataSection(digest="0" * 64, size=1),
        training=TrainingSection(microbatch_size=4, **settings),
        compute_class=ComputeClass(id="0" * 64, name="any", kind="cpu"),
        parallelism=ParallelismSection(replicas=2),
    )


def load_corpus() -> Corpus:
    return python_sources().corpus(16)


def measure_noise(
    model: StageLayout, *, config: TrainingConfig = CONFIG, steps: range = range(20), first_change: float = 0.0
) -> Tensor:
    """Return what an outer step adds to the first weights, if only the first element of its update is not zero."""
    before = Checkpoint.from_weights(make_layout(make_model()).initial_weights(0))
    change = torch.zeros(model.size)
    change[0] = first_change
    after = apply_merged(model, before, quantize_gradient(change, 4), config=config, steps=steps)
    assert not after.first_moment[1:].any()
    return after.weights - before.weights


@pytest.mark.parametrize(
    ("steps", "sum_of_rates"),
    [(range(20), 0.85), (range(1), 0.85), (range(992, 1000), 0.25)],
    ids=["whole round", "one step delivered", "four steps left for each replica"],
)
def test_the_noise_is_a_thousandth_of_the_planned_rates_and_spares_the_padding(
    steps: range, sum_of_rates: float
) -> None:
    model = make_layout(make_model())
    noise = measure_noise(model, steps=steps)
    drawn = torch.cat([spec.view(noise).flatten() for spec in model.specs])

    assert float(drawn.std()) == pytest.approx(sum_of_rates / 1000, rel=0.02)
    assert abs(drawn.mean()) < 0.02 * drawn.std()
    assert noise.count_nonzero() == len(drawn) < model.size


def test_the_noise_is_at_least_one_code_of_its_block() -> None:
    model = make_layout(make_model())
    noise = measure_noise(model, config=replace(CONFIG, learning_rate=1e-9))
    _, scales = encode_weights(model.initial_weights(0))
    in_codes = (noise.view(-1, 256) / scales).flatten()

    assert len(scales.unique()) > 1
    for spec in model.specs:
        assert float(spec.view(in_codes).std()) == pytest.approx(1, rel=0.25)


def test_any_change_of_the_update_gives_other_noise() -> None:
    model = make_layout(make_model())
    noises = [measure_noise(model, first_change=change) for change in (1e-6, 2e-6)]

    assert abs(torch.cosine_similarity(*noises, dim=0)) < 0.03


def test_the_noise_does_not_depend_on_the_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    model = make_layout(make_model())
    whole = measure_noise(model)
    monkeypatch.setattr("sentinel_market.engine.values.arrays.HOST_VECTOR_CHUNK", 768)

    assert torch.equal(measure_noise(model), whole)


@pytest.mark.parametrize("change", [{"digest": "ab" * 32}, {"method": "lora"}], ids=["pretrained", "adapters"])
def test_only_a_model_from_scratch_gets_noise(change: dict[str, Any]) -> None:
    model = StageLayout(replace(make_model(), **change), 0, 1, get_parameter_specs(make_model(), 0, 1))

    assert not measure_noise(model).any()


def merge_alone(model: StageModel, spec: TrainSpec, state: Checkpoint, change: Tensor, *, start_rows: int) -> Merge:
    """Merge the false update of a cheat that is alone in the first round."""
    config, corpus = training_config(spec), load_corpus()
    lie = Contribution.for_batch(train_batch(spec, corpus, 0, 0), quantize_gradient(change, config.bits), config)
    steps = range(config.local_steps)
    return merge_round(
        [model], [state], [[lie]], config=config, steps=steps, common_rows=corpus.train, start_rows=start_rows
    )


def count_rows(model: StageModel, weights: Tensor) -> int:
    return measure_gradient_rows([model], [weights], load_corpus().train, config=CONFIG)


@pytest.mark.slow
def test_both_classes_and_a_machine_that_catches_up_get_the_same_noise() -> None:
    spec = make_spec(learning_rate=0.01)
    config = training_config(spec)
    native, portable = StageModel(spec.model), StageModel(spec.model, portable=True)
    start = Checkpoint.initial(native, 0)
    merges = [merge_alone(model, spec, start, start.weights / 4096, start_rows=0) for model in (native, portable)]
    received, _ = decode_merged(encode_merged(merges[0].updates[0]), native, config)
    caught_up = apply_merged(make_layout(spec.model), start, received, config=config, steps=range(10))

    assert merges[0].states[0].digest() == merges[1].states[0].digest() == caught_up.digest()
    assert caught_up.digest() == "f97ba9ba30cb4c71e48de3ed54eca679ed39757ac04bcb54f4ede9095bd20268"


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_honest_rounds_revive_dead_columns(optimizer: Optimizer) -> None:
    spec = make_spec(learning_rate=0.01, optimizer=optimizer)
    model, config, corpus = StageModel(spec.model), training_config(spec), load_corpus()
    first_weights = model.initial_weights(0)
    start_rows = count_rows(model, first_weights)
    goal = make_cheap(model, first_weights, "dead columns")
    is_dead = goal != first_weights
    # The cheat's last update takes these weights and their momentum to zero. It is exact in 4 bits.
    change = is_dead * (7 / 1024)
    state = replace(Checkpoint.from_weights(goal + change), first_moment=change / -OUTER_MOMENTUM)
    attack = merge_alone(model, spec, state, change, start_rows=start_rows)
    assert not attack.left_out
    assert not attack.states[0].first_moment.any()

    states = [attack.states[0]]
    for cursor in (10, 20, 30):
        batches = [train_batch(spec, corpus, replica, cursor) for replica in range(2)]
        trained = train_round([model], states, batches, config=config, position=2 * cursor, common_rows=corpus.train)
        states = list(trained.checkpoints)

    # The noise of these four rounds moves no weight by more than 0.0006.
    is_trained = states[0].weights[is_dead].abs() > 0.002
    assert is_trained.float().mean() > 0.8


@pytest.mark.slow
def test_only_the_row_check_stops_gates_that_are_pushed_far_below_zero() -> None:
    spec = make_spec(learning_rate=0.25)
    model = StageModel(spec.model)
    start_rows = count_rows(model, model.initial_weights(0))
    goal = make_cheap(model, model.initial_weights(0), "closed gates")
    # The gates are nearly closed already, so closing them does not change the loss.
    change = (goal == -2) * 1.75
    state = Checkpoint.from_weights(goal + change)
    assert not has_lost_rows(count_rows(model, state.weights), start_rows)

    unchecked, checked = (merge_alone(model, spec, state, change, start_rows=rows) for rows in (0, start_rows))

    assert not has_lost_rows(count_rows(model, checked.states[0].weights), start_rows)
    assert checked.left_out == [0]
    assert has_lost_rows(count_rows(model, unchecked.states[0].weights), start_rows)
    assert not unchecked.left_out
