"""The specified AdamW against torch's, and its indifference to threads."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.train.optimizer import adamw_step_, apply_gradient, check_optimizer, make_decay_mask, with_moments
from testbed.corpus import small_llama

OPTIM = TrainingConfig(learning_rate=0.01, min_learning_rate=0.001, warmup_steps=5, steps=25, weight_decay=0.1)
MODEL = small_llama(dim=24, num_layers=1, num_heads=4, num_kv_heads=2, ffn_dim=20, seq_len=8)


def test_it_is_adamw() -> None:
    generator = torch.Generator().manual_seed(0)
    start = torch.randn(640, generator=generator)
    mask = torch.zeros(640)
    mask[:320] = 1
    decayed = torch.nn.Parameter(start[:320].clone().double())
    plain = torch.nn.Parameter(start[320:].clone().double())
    reference = torch.optim.AdamW(
        [{"params": [decayed], "weight_decay": 0.1}, {"params": [plain], "weight_decay": 0.0}],
        betas=(OPTIM.beta1, OPTIM.beta2),
        eps=OPTIM.eps,
        foreach=False,
    )
    weights, m, v = start.clone(), torch.zeros(640), torch.zeros(640)
    for step in range(20):
        gradient = torch.randn(640, generator=generator) * 0.1
        kept = gradient.clone()
        adamw_step_(
            weights, gradient, m=m, v=v, step=step, lr=OPTIM.learning_rate_at(step), config=OPTIM, decay_mask=mask
        )
        assert torch.equal(gradient, kept)
        decayed.grad, plain.grad = gradient[:320].double(), gradient[320:].double()
        for group in reference.param_groups:
            group["lr"] = OPTIM.learning_rate_at(step)
        reference.step()
    torch.testing.assert_close(weights.double(), torch.cat((decayed, plain)).detach(), rtol=1e-5, atol=1e-6)
    assert (weights - start).abs().max() > 0.01


def test_threads_do_not_change_a_bit() -> None:
    # Large enough for torch to split the work, and odd enough to leave vector tails.
    size = 200_064 + 64
    results = []
    for threads in (1, 2, 3):
        torch.set_num_threads(threads)
        generator = torch.Generator().manual_seed(1)
        weights, m, v = torch.randn(size, generator=generator), torch.zeros(size), torch.zeros(size)
        mask = (torch.arange(size) % 3 > 0).float()
        for step in range(4):
            adamw_step_(
                weights,
                torch.randn(size, generator=generator),
                m=m,
                v=v,
                step=step,
                lr=0.01,
                config=OPTIM,
                decay_mask=mask,
            )
        results.append((weights, m, v))
    for other in results[1:]:
        assert all(torch.equal(a, b) for a, b in zip(results[0], other, strict=True))


def test_every_operation_is_rounded_once() -> None:
    """Numpy's scalar fp32 arithmetic has no fused multiply-add: the same bits mean that there is none here either."""
    fp32 = np.float32
    generator = torch.Generator().manual_seed(2)
    weights, grad = torch.randn(64, generator=generator), torch.randn(64, generator=generator)
    m, v = torch.randn(64, generator=generator), torch.rand(64, generator=generator)
    w0, g0, m0, v0 = (t.numpy().copy() for t in (weights, grad, m, v))
    lr = OPTIM.learning_rate_at(9)
    adamw_step_(weights, grad, m=m, v=v, step=9, lr=lr, config=OPTIM, decay_mask=torch.ones(64))
    m1 = m0 * fp32(OPTIM.beta1) + g0 * fp32(1 - OPTIM.beta1)
    v1 = v0 * fp32(OPTIM.beta2) + (g0 * g0) * fp32(1 - OPTIM.beta2)
    w1 = w0 - w0 * fp32(lr * OPTIM.weight_decay)
    d = np.sqrt(v1 / fp32(1 - OPTIM.beta2**10)) + fp32(OPTIM.eps)
    w1 = w1 - (m1 / d) * fp32(lr / (1 - OPTIM.beta1**10))
    assert np.array_equal(m.numpy(), m1)
    assert np.array_equal(v.numpy(), v1)
    assert np.array_equal(weights.numpy(), w1)


def test_decay_touches_matrices_only() -> None:
    model = StageModel(MODEL)
    specs, mask = model.specs, make_decay_mask(model).float()
    rest = mask.clone()
    for spec in specs:
        part = mask[spec.offset : spec.offset + spec.size]
        assert torch.equal(part, torch.full_like(part, float(len(spec.shape) == 2))), spec.name
        rest[spec.offset : spec.offset + spec.size] = 0
    assert not rest.any()


def take_step(state: Checkpoint, value: float, position: int = 0) -> Checkpoint:
    gradient = quantize_gradient(torch.full_like(state.weights, value), 32)
    return apply_gradient(state, gradient, decay_mask=torch.ones(256), config=OPTIM, position=position)


def test_a_step_leaves_its_checkpoint_intact() -> None:
    state = with_moments(Checkpoint.from_weights(torch.ones(256)))
    digest = state.digest()
    assert take_step(state, 1.0).digest() != digest == state.digest()


def test_the_position_sets_the_learning_rate_and_not_the_bias_correction() -> None:
    state = take_step(with_moments(Checkpoint.from_weights(torch.zeros(256))), 1.0, position=12)
    assert float(state.weights[0]) == pytest.approx(-OPTIM.learning_rate_at(12), rel=1e-5)


def test_moments_that_overflow_are_an_error() -> None:
    with pytest.raises(NonFiniteError):
        take_step(with_moments(Checkpoint.from_weights(torch.zeros(256))), 1e25)


def test_adamw_starts_afresh_from_a_state_of_rounds_and_keeps_its_own_state() -> None:
    fresh = Checkpoint.from_weights(torch.ones(256))
    after_rounds = replace(fresh, first_moment=torch.ones(256), step=7)
    assert with_moments(after_rounds).digest() == with_moments(fresh).digest()
    stepped = take_step(with_moments(fresh), 1.0)
    assert with_moments(stepped).digest() == stepped.digest()


@pytest.mark.slow
def test_the_host_gives_the_known_bits() -> None:
    check_optimizer("cpu")
