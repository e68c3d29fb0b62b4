"""The merge of the replicas' updates, and local steps."""

from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import read_replica_row, train_batch
from sentinel_market.engine.steps.merge import OUTER_MOMENTUM, Contribution, apply_merged, merge_round, merge_updates
from sentinel_market.engine.steps.payloads import decode_merged, encode_merged
from sentinel_market.engine.steps.round import compute_update
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.engine.values.tensors import digest_tensors
from sentinel_market.utils.errors import MalformedError, SpecError
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.evidence import decode_evidence, encode_evidence
from sentinel_market.verification.qualifying import equals_replay
from sentinel_market.verification.rules import find_broken_rule
from testbed.models import chats, make_job_spec

LOCAL = TrainingConfig(steps=100, learning_rate=0.1, local_steps=2, bits=32, replicas=2)


def merge_changes(changes: list[Tensor], *, limit: float = 100.0, steps: list[int] | None = None) -> Tensor:
    contributions = []
    for change, weight in zip(changes, steps or [1] * len(changes), strict=True):
        load = partial(quantize_gradient, change, 32)
        contributions.append(Contribution(load, weight, load().norm, limit=limit))
    return merge_updates(contributions, LOCAL, len(changes[0])).dequantize()


def test_a_change_is_clamped_by_element_and_then_to_the_upper_median_of_the_norms() -> None:
    honest, spike = torch.full((256,), 0.5), torch.zeros(256)
    spike[0] = 1e30

    assert merge_changes([honest, spike], limit=1.0)[:2].tolist() == [0.75, 0.25]
    assert merge_changes([honest, honest, honest, -2 * honest], limit=1.0).unique().tolist() == [0.25]


def test_steps_weigh_in_the_mean_and_in_the_median() -> None:
    slow, fast = torch.full((256,), 1.0), torch.full((256,), 4.0)

    assert merge_changes([slow, slow, fast], steps=[1, 1, 6])[0] == (1 + 1 + 6 * 4) / 8
    assert merge_changes([slow, fast, fast], steps=[6, 1, 1])[0] == 1


@pytest.mark.parametrize("bits", [1, 2, 4, 8, 32])
@pytest.mark.parametrize("cores", [1, 3])
def test_chunks_on_any_number_of_cores_give_the_bits_of_the_plain_formula(
    bits: int, cores: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: cores)
    monkeypatch.setattr("sentinel_market.engine.values.arrays._WINDOW_CHUNKS", 2)
    update = quantize_gradient(torch.randn(2500 * 256), bits)
    values = update.dequantize()
    contributions = [Contribution(lambda: update, 3, limit=1.1), Contribution(lambda: update, 7)]
    config = replace(LOCAL, bits=bits)
    merged = merge_updates(contributions, config, update.size)

    expected = quantize_gradient(values.clamp(-1.1, 1.1) * 0.3 + values * 0.7, config.merged_bits)
    assert digest_tensors(merged.to_tensors()) == digest_tensors(expected.to_tensors())
    assert update.norm == pytest.approx(float(values.double().norm()))


def test_a_verifier_reads_single_rows_of_an_update_as_a_local_run_has_them(lora: ModelSection) -> None:
    spec, corpus = make_job_spec(lora, replicas=2, local_steps=3, batch_size=2), chats()
    tokens = [read_replica_row(spec, corpus, 1, 4, index)[0] for index in range(6)]

    assert torch.equal(torch.stack(tokens), train_batch(spec, corpus, 1, 4).tokens)


def test_the_outer_optimizer_is_nesterov_momentum_and_the_last_round_has_no_look_ahead(lora: ModelSection) -> None:
    model = StageModel(lora)
    state = Checkpoint.initial(model, 0)
    parameter = state.weights.clone()
    optimizer = torch.optim.SGD([parameter], lr=1, momentum=OUTER_MOMENTUM, nesterov=True)
    for start in (0, 4, 8):
        parameter.grad = torch.randn(model.size)
        change = quantize_gradient(parameter.grad.clone(), 32)
        state = apply_merged(model, state, change, config=LOCAL, steps=range(start, start + 4))
        optimizer.step()
    torch.testing.assert_close(state.weights, parameter)

    last = apply_merged(model, state, change, config=LOCAL, steps=range(96, 100))
    assert torch.equal(last.weights, state.weights - change.dequantize())


def test_the_moments_of_a_run_without_rounds_are_no_outer_momentum(lora: ModelSection) -> None:
    model = StageModel(lora)
    fresh = Checkpoint.initial(model, 0)
    with_adamw = replace(fresh, first_moment=torch.ones(model.size), second_moment=torch.ones(model.size))
    change = quantize_gradient(torch.randn(model.size), 32)
    first, second = (apply_merged(model, state, change, config=LOCAL, steps=range(4)) for state in (fresh, with_adamw))
    assert first.digest() == second.digest()


def test_one_replica_has_no_outer_momentum(lora: ModelSection) -> None:
    model = StageModel(lora)
    before = replace(Checkpoint.initial(model, 0), first_moment=torch.ones(model.size))
    change = quantize_gradient(torch.randn(model.size), 32)
    after = apply_merged(model, before, change, config=replace(LOCAL, replicas=1), steps=range(2, 4))
    assert torch.equal(after.weights, before.weights - change.dequantize())
    assert not after.first_moment.any()


@pytest.mark.slow
@pytest.mark.parametrize("portable", [False, True])
def test_local_steps_are_those_of_a_fresh_adamw(full: ModelSection, portable: bool) -> None:
    spec = make_job_spec(full, replicas=2, local_steps=5, bits=32, batch_size=2, max_grad_norm=0.1, eps=1e-4)
    model, config = StageModel(full, portable=portable), training_config(spec)
    weights, batch = model.initial_weights(0), train_batch(spec, chats(), 1, 5)
    compute_update(model, weights, train_batch(spec, chats(), 0, 0, steps=1), config=config)
    change = compute_update(model, weights, batch, config=config).gradient.dequantize()

    model.load_weights(weights)
    groups = [
        {"params": [parameter], "weight_decay": config.weight_decay * layout.decay}
        for parameter, layout in zip(model.trained_parameters, model.specs, strict=True)
    ]
    optimizer = torch.optim.AdamW(groups, betas=(config.beta1, config.beta2), eps=config.eps)
    for step, lr in zip(batch.batches(config), batch.learning_rates(config), strict=True):
        model.compute_outputs(step.microbatches, config, step.num_targets)
        gradient = model.accumulated_gradient()
        layers = {layout.layer for layout in model.specs}
        assert len(layers) == full.num_layers + 2
        for layer in layers:  # Each layer, the embedding and the head is clipped on its own.
            specs = [layout for layout in model.specs if layout.layer == layer]
            norm = torch.cat([layout.view(gradient).flatten() for layout in specs]).norm()
            for parameter, layout in zip(model.trained_parameters, model.specs, strict=True):
                if layout.layer == layer:
                    parameter.grad *= min(1, config.max_grad_norm / len(layers) ** 0.5 / norm)
        for group in optimizer.param_groups:
            group["lr"] = lr
        optimizer.step()
        optimizer.zero_grad()

    assert (weights - model.read_weights() - change).norm() < (0.05 if portable else 0.01) * change.norm()


@pytest.mark.slow
def test_the_evidence_of_local_steps_replays_and_is_bounded(lora: ModelSection) -> None:
    corpus = chats()
    section = replace(lora, seq_len=corpus.seq_len)
    spec = make_job_spec(section, replicas=2, local_steps=2, batch_size=2, steps=600)
    model, config, batch = StageModel(section), training_config(spec), train_batch(spec, corpus, 1, 4)
    weights = model.initial_weights(0)
    claim = StepClaim(weights, batch, compute_update(model, weights, batch, config=config))

    def decode(**changes: Any) -> StepClaim:
        changed = replace(claim, batch=replace(batch, **changes))
        return decode_evidence(encode_evidence(changed), model, config)

    assert equals_replay(model, decode(), config)
    assert not equals_replay(model, decode(position=500), config)
    tokens, targets = batch.tokens, batch.targets
    for changes in (
        {"position": -1},
        {"tokens": tokens.repeat(2, 1), "targets": targets.repeat(2, 1)},
        {"tokens": tokens[:3]},
        {"position": 600},
        {"targets": torch.full_like(targets, -100)},
        {"targets": targets + 10**6},
    ):
        with pytest.raises(MalformedError):
            decode(**changes)


def test_an_update_of_signs_is_valid_and_replays_unless_one_sign_is_false(lora: ModelSection) -> None:
    corpus = chats()
    section = replace(lora, seq_len=corpus.seq_len)
    spec = make_job_spec(section, replicas=2, local_steps=2, batch_size=1, bits=1)
    model, config, batch = StageModel(section), training_config(spec), train_batch(spec, corpus, 0, 0)
    weights = model.initial_weights(0)
    claim = StepClaim(weights, batch, compute_update(model, weights, batch, config=config))

    assert find_broken_rule(model, claim.update) is None
    assert equals_replay(model, decode_evidence(encode_evidence(claim), model, config), config)
    claim.update.gradient.codes[-1, -1] ^= 0x80
    assert not equals_replay(model, claim, config)


def test_a_merge_of_signs_has_4_bits_and_moves_every_weight_but_no_padding(
    full: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.engine.values.arrays.HOST_VECTOR_CHUNK", 1024)
    model, config = StageModel(full), replace(LOCAL, bits=1)
    contributions = [Contribution(partial(quantize_gradient, torch.ones(model.size), 1))]
    start = Checkpoint.initial(model, 0)
    merge = merge_round([model], [start], [contributions], config=config, steps=range(2), common_rows=None)

    merged, _ = decode_merged(encode_merged(merge.updates[0]), model, config)
    assert merged.bits == 4
    for spec in model.specs:
        assert spec.view(merged.dequantize()).all()
        assert not merge.states[0].weights[spec.padding].any()


def test_1_bit_is_refused_without_local_steps(lora: ModelSection) -> None:
    with pytest.raises(SpecError, match="bits is 1"):
        make_job_spec(lora, local_steps=0, bits=1).train_spec.checked()
