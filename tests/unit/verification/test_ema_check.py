"""The EMA check."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
import torch
from torch import Tensor

from lab.attacks.updates import PAPER_ATTACKS, TensorHistory
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE, quantize_gradient
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.verification.ema_check import MAX_FENCE, WARMUP_VALUES, run_ema_check, update_baselines
from sentinel_market.verification.ema_metrics import Baseline, TensorStream
from testbed.pipeline import Lie
from tests.unit.support import HonestReplica

Baselines = dict[TensorStream, Baseline]


def learn(steps: list[list[Update]], baselines: Baselines | None = None) -> tuple[Baselines, list[bool]]:
    """Return the baselines after steps that all pass their audits, and which steps were flagged."""
    baselines = baselines or {}
    flagged = []
    for updates in steps:
        ema_result = run_ema_check(baselines, updates)
        baselines = update_baselines(baselines, ema_result.observations)
        flagged.append(bool(ema_result.flags))
    return baselines, flagged


def activation_step(scale: float = 1.0, outlier: float = 0.0) -> list[Update]:
    """Return an activation whose tokens share a mean. The first token of each row may be an outlier."""
    activation = scale * (torch.linspace(-1, 1, 32) + torch.randn(2, 64, 32))
    activation[:, 0] += outlier * torch.randn(2, 32)
    return [Update((MicrobatchOutput(activation=activation),), None)]


def loss_step(loss: float) -> list[Update]:
    return [Update((MicrobatchOutput(losses=torch.tensor([loss])),), None)]


@pytest.fixture(scope="module")
def warm(lora: ModelSection) -> tuple[HonestReplica, Baselines]:
    job = HonestReplica(lora, 3, steps=0)
    baselines, flagged = learn([[claim.update for claim in job.advance()] for _ in range(14)])
    assert sum(flagged) <= 1
    return job, baselines


@pytest.mark.parametrize(("kind", "decay"), [("activation", 0.9), ("input_gradient", 0.8)])
def test_the_moving_averages_follow_the_papers_formula(kind: str, decay: float) -> None:
    tensor = 1 + torch.rand(2, 64, 32)
    first, second = ([Update((MicrobatchOutput(**{kind: scale * tensor}),), None)] for scale in (1, 2))
    (before,), (after,) = (learn(steps)[0].values() for steps in ([first], [first, second]))

    growth = decay * 1 + (1 - decay) * 2
    torch.testing.assert_close(before.mean, tensor.double().mean(dim=(0, 1)))
    torch.testing.assert_close(after.mean, growth * before.mean)
    torch.testing.assert_close(after.quantiles, growth * before.quantiles)


def test_the_thresholds_forget_old_steps() -> None:
    baselines, _ = learn([loss_step(1000.0)] * 40 + [loss_step(1.0)] * 40)
    assert not run_ema_check(baselines, loss_step(1.0)).flags
    assert run_ema_check(baselines, loss_step(1000.0)).flags


@pytest.mark.parametrize(("num_replicas", "is_flagged"), [(1, True), (16, False)])
def test_a_swarms_thresholds_span_several_rounds(num_replicas: int, is_flagged: bool) -> None:
    baselines: Baselines = {}
    for updates in [loss_step(4.0)] * 32 + [loss_step(1.0)] * 32:
        baselines = update_baselines(
            baselines, run_ema_check(baselines, updates).observations, num_replicas=num_replicas
        )
    assert bool(run_ema_check(baselines, loss_step(10.0)).flags) == is_flagged


def test_a_false_input_gradient_is_flagged_at_its_source_and_not_in_the_stage_before() -> None:
    def backward_step(scale: float) -> list[Update]:
        outputs = [MicrobatchOutput(input_gradient=scale * torch.randn(2, 64, 32)) for _ in range(2)]
        return [Update((output,), None) for output in (MicrobatchOutput(), *outputs)]

    baselines, _ = learn([backward_step(1.0) for _ in range(12)])
    (flag,) = run_ema_check(baselines, backward_step(30.0)).flags
    assert flag.stream == TensorStream(2, "input_gradient")


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "kind"), [(1, "activation"), (2, "losses"), (1, "input_gradient"), (1, "gradient")])
@pytest.mark.parametrize("factor", [0.0, 30.0])
def test_the_first_false_tensor_is_flagged_and_taints_what_follows(
    warm: tuple[HonestReplica, Baselines], stage: int, kind: str, factor: float
) -> None:
    job, baselines = warm
    claims = job.claims(Lie(stage, kind, lambda tensor: factor * tensor))
    ema_result = run_ema_check(baselines, [claim.update for claim in claims])
    assert {flag.stream for flag in ema_result.flags} == {TensorStream(stage, kind)}


def test_a_flag_does_not_taint_other_microbatches(warm: tuple[HonestReplica, Baselines]) -> None:
    job, baselines = warm
    updates = [claim.update for claim in job.claims()]
    first, second = updates[0].outputs
    updates[0] = replace(updates[0], outputs=(replace(first, activation=first.activation * 100), second))
    both_false = tuple(replace(output, activation=output.activation * 100) for output in updates[1].outputs)
    updates[1] = replace(updates[1], outputs=both_false)
    ema_result = run_ema_check(baselines, updates)
    assert [(flag.stream.stage, flag.microbatch) for flag in ema_result.flags] == [(0, 0), (1, 1)]


def test_nothing_is_flagged_in_the_warm_up() -> None:
    for num_steps, is_warm in ((WARMUP_VALUES - 1, False), (WARMUP_VALUES, True)):
        _, flagged = learn([*(activation_step() for _ in range(num_steps)), activation_step(100.0)])
        assert flagged[-1] == is_warm


def test_a_change_that_passes_its_audits_becomes_normal() -> None:
    _, flagged = learn([activation_step(1.0 if step < 20 else 5.0) for step in range(60)])
    assert flagged[20]
    assert not any(flagged[:20] + flagged[-10:])


def test_outlier_tokens_do_not_hide_a_sign_flip_of_the_others() -> None:
    baselines, _ = learn([activation_step(outlier=1e4) for _ in range(20)])
    assert not run_ema_check(baselines, activation_step(outlier=1e4)).flags
    (flag,) = run_ema_check(baselines, activation_step(-1.0, outlier=1e4)).flags
    assert flag.metric == "l1"


@pytest.mark.parametrize("offset", [0, 1, 2, 2**62 + 1])
def test_a_lie_between_the_rows_of_one_offset_is_flagged_with_the_others(offset: int) -> None:
    def gradient_step(blocks: Tensor) -> list[Update]:
        return [Update((), quantize_gradient(blocks.view(-1), 8))]

    # Every third block is read. The offsets differ in how many blocks that makes.
    shape = (2050, BLOCK_SIZE)
    baselines: Baselines = {}
    for _ in range(WARMUP_VALUES + 2):
        ema_result = run_ema_check(baselines, gradient_step(torch.randn(shape)), offset=offset)
        assert not ema_result.flags
        baselines = update_baselines(baselines, ema_result.observations)
    lie = torch.zeros(shape)
    lie[::3] = torch.randn(shape)[::3]
    assert bool(run_ema_check(baselines, gradient_step(lie), offset=offset).flags) == (offset != 0)


@pytest.mark.slow
def test_the_thresholds_adapt_until_one_percent_of_honest_steps_are_flagged() -> None:
    torch.manual_seed(0)
    # These tails are so heavy that the initial fence flags about 3 % of the steps.
    noise = torch.distributions.StudentT(1.7).sample((2000,))
    _, flagged = learn([loss_step(float(loss)) for loss in (10 + 0.1 * noise).clamp(0, 20).exp()])
    assert sum(flagged) / len(flagged) == pytest.approx(0.01, abs=0.004)


def test_false_positives_widen_only_their_own_stream_and_only_up_to_a_limit() -> None:
    def step(loss: float) -> list[Update]:
        return activation_step() + loss_step(loss)

    before, _ = learn([step(1.0) for _ in range(20)])
    # Rare outliers leave the quartiles alone, so each one is flagged.
    after, flagged = learn([step(1e6 if index % 8 == 0 else 1.0) for index in range(160)], before)
    assert sum(flagged) == 20
    assert after[TensorStream(1, "losses")].get_fence("common") == pytest.approx(MAX_FENCE, rel=0.02)
    assert after[TensorStream(0, "activation")].get_fence("common") < before[TensorStream(0, "activation")].get_fence(
        "common"
    )
    assert run_ema_check(after, step(30.0)).flags


@pytest.mark.parametrize(("factor", "is_flagged"), [(0.01, False), (0.0, True), (10.0, True)])
def test_a_gradient_may_shrink_but_not_vanish_or_grow(factor: float, is_flagged: bool) -> None:
    def gradient_step(scale: float) -> list[Update]:
        return [Update((), quantize_gradient(scale * torch.randn(8 * BLOCK_SIZE), 8))]

    baselines, _ = learn([gradient_step(1.0) for _ in range(20)])
    assert bool(run_ema_check(baselines, gradient_step(factor)).flags) == is_flagged


def test_scaled_activations_are_flagged_by_a_distance_to_the_ema_from_the_tenth_step() -> None:
    baselines, _ = learn([activation_step() for _ in range(9)])
    (flag,) = run_ema_check(baselines, activation_step(30.0)).flags
    assert flag.metric == "l1"


Falsify = Callable[[Tensor, Tensor], Tensor]
"""Maps the tensor that a stage gets, and the one that it should send, to the one that it sends."""


def residual_step(kind: str, falsify: Falsify = lambda _, honest: honest) -> list[Update]:
    """Return two microbatches that pass three stages, with an honest cosine of 0.8. Stage 1 may falsify the second."""
    microbatches = []
    for microbatch in range(2):
        first = torch.randn(2, 64, 32)
        second = 0.8 * first + 0.6 * torch.randn_like(first)
        if microbatch == 1:
            second = falsify(first, second)
        tensors = [first, second, 0.8 * second + 0.6 * torch.randn_like(first)]
        microbatches.append([MicrobatchOutput(**{kind: 10 + tensor}) for tensor in tensors])
    updates = [Update(outputs, None) for outputs in zip(*microbatches, strict=True)]
    return updates if kind == "activation" else updates[::-1]


@pytest.mark.parametrize("kind", ["activation", "input_gradient"])
@pytest.mark.parametrize(
    ("falsify", "cosine"),
    [(lambda _, honest: honest.flip(0), 0), (lambda _, honest: -honest, -0.8), (lambda received, _: received, 1)],
    ids=["other rows", "times -1", "stage skipped"],
)
def test_the_cosine_flags_a_false_tensor_with_the_usual_statistics(kind: str, falsify: Falsify, cosine: float) -> None:
    torch.manual_seed(0)
    baselines, _ = learn([residual_step(kind) for _ in range(12)])
    (flag,) = run_ema_check(baselines, residual_step(kind, falsify)).flags
    assert flag.stream == TensorStream(1, kind)
    assert flag.microbatch == 1
    assert flag.metric == "cosine"
    assert flag.value == pytest.approx(cosine, abs=0.06)


def test_an_unrelated_gradient_is_flagged_where_the_honest_cosine_is_low_and_varies() -> None:
    def step(cosine: float) -> list[Update]:
        sine = (1 - cosine**2) ** 0.5
        received = torch.randn(2, 256, 32)
        sent = cosine * received + sine * torch.randn_like(received)
        return [Update((MicrobatchOutput(input_gradient=tensor),), None) for tensor in (sent, received)]

    torch.manual_seed(0)
    baselines, _ = learn([step(cosine) for cosine in (0.18, 0.24) * 8])  # As in SmolLM2-135M.
    assert [flag.metric for flag in run_ema_check(baselines, step(0.0)).flags] == ["cosine"]


@pytest.mark.slow
def test_only_a_middle_stage_has_a_cosine(warm: tuple[HonestReplica, Baselines]) -> None:
    _, baselines = warm
    streams = {stream for stream, baseline in baselines.items() if "cosine" in baseline.window[-1]}
    assert streams == {TensorStream(1, "activation"), TensorStream(1, "input_gradient")}


def test_a_flipped_gradient_is_flagged_in_a_real_middle_stage(warm: tuple[HonestReplica, Baselines]) -> None:
    job, baselines = warm
    ema_result = run_ema_check(baselines, [claim.update for claim in job.claims(Lie(1, "input_gradient", torch.neg))])
    assert {flag.stream for flag in ema_result.flags} == {TensorStream(1, "input_gradient")}


def test_padding_outlier_tokens_and_sampling_leave_the_cosine_alone() -> None:
    received = torch.randn(3, 1000, 32)
    sent = 0.8 * received + 0.6 * torch.randn_like(received)
    for tensor in (received, sent):
        tensor[:, 500:] = 0
        tensor[:, 0] = 1e6
    updates = [Update((MicrobatchOutput(input_gradient=tensor),), None) for tensor in (sent, received)]
    assert run_ema_check({}, updates, offset=1).observations[1].metrics["cosine"] == pytest.approx(0.8, abs=0.03)


@pytest.mark.parametrize(
    ("steps", "size", "is_flagged"), [(64, 64, False), (1, 1, False), (16, 64, True), (64, 640, True), (1, 0, True)]
)
def test_a_change_of_weights_may_differ_as_much_as_its_number_of_steps(steps: int, size: int, is_flagged: bool) -> None:
    def change(steps: int, size: int) -> list[Update]:
        values = size * (1 + torch.randn(8 * BLOCK_SIZE) * 4 / steps**0.5)
        return [Update((), quantize_gradient(values, 8), step_losses=torch.ones(steps))]

    baselines, _ = learn([change(16, 16) for _ in range(20)])
    assert bool(run_ema_check(baselines, change(steps, size)).flags) == is_flagged


def local_update(steps: int, size: float) -> list[Update]:
    return [Update((), quantize_gradient(size * torch.randn(64 * BLOCK_SIZE), 8), step_losses=torch.ones(steps))]


def test_slow_workers_do_not_hide_an_update_that_is_too_large() -> None:
    baselines, flagged = learn([local_update(steps, steps**0.8) for steps in (32, 8, 24, 12) * 6])
    assert not any(flagged)
    assert run_ema_check(baselines, local_update(16, 3 * 16**0.8)).flags


@pytest.mark.parametrize(("steps", "power"), [(1600, 1), (4, 0.5)])
def test_an_honest_update_may_grow_with_any_power_of_its_steps_from_a_half_to_one(steps: int, power: float) -> None:
    baselines, _ = learn([local_update(100, 100**power) for _ in range(20)])
    gradient = run_ema_check(baselines, local_update(steps, steps**power)).observations[-1]
    lower, upper = gradient.thresholds["norm"]
    assert lower < gradient.metrics["norm"] < upper


@pytest.mark.parametrize("attack", ["bias", "random signs"])
def test_the_coherence_flags_false_gradients_although_honest_norms_vary_widely(attack: str) -> None:
    def gradient(scale: float) -> Tensor:
        return scale * torch.randn(2, 64, 48) @ torch.randn(48, 512)

    def step(tensor: Tensor) -> list[Update]:
        return [Update((MicrobatchOutput(input_gradient=tensor),), None)]

    baselines, _ = learn([step(gradient(scale)) for scale in (0.1, 1, 10) * 6])
    assert not run_ema_check(baselines, step(gradient(1))).flags
    false = PAPER_ATTACKS[attack](gradient(1), TensorHistory(history=[]))
    assert [flag.metric for flag in run_ema_check(baselines, step(false)).flags] == ["coherence"]


def test_false_alarms_of_the_coherence_do_not_blind_the_distances() -> None:
    def step(rank: int, scale: float = 1.0) -> list[Update]:
        gradient = torch.randn(1, 128, rank) @ torch.randn(rank, 256)
        return [Update((MicrobatchOutput(input_gradient=scale * gradient / gradient.std()),), None)]

    baselines, flagged = learn([step(16 if index % 10 == 9 else 1024) for index in range(40)])
    assert sum(flagged) >= 3
    assert run_ema_check(baselines, step(1024, scale=2.5)).flags
