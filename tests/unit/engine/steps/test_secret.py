"""An update's secret, which gives its audit key: every replay yields it, and the published update does not."""

from unittest.mock import patch

import pytest
import torch

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.models.layout import flat_size
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.round import Update, compute_update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE, digest_block_sums, quantize_gradient
from sentinel_market.estimates.memory import RESIDENT
from sentinel_market.estimates.placement import make_stage
from sentinel_market.verification.claims import digest_update
from testbed.simulated_cuda import Gpu, call_on_gpu
from tests.support.steps import TinyJob, make_tiny_job
from tests.support.variants import soak

pytestmark = pytest.mark.slow

WIDTHS = pytest.mark.parametrize("bits", [8, 4, 2])


def run_step(job: TinyJob, device: str = "cpu", *, with_secret: bool = True) -> Update:
    stage, batch = make_stage(job.spec, 0, device, group=RESIDENT), train_batch(job.spec, job.corpus, 0, 0)
    config = training_config(job.spec)
    return compute_update(
        stage,
        stage.initial_weights(0),
        batch,
        config=config,
        with_secret=with_secret,
    )


@WIDTHS
def test_the_published_update_does_not_yield_the_secret(lora: ModelSection, bits: int) -> None:
    with patch("sentinel_market.engine.steps.round.digest_block_sums", wraps=digest_block_sums) as digest:
        update = run_step(make_tiny_job(lora, portable=False, bits=bits, replicas=2, local_steps=2))
    true, published = digest.call_args.args[0], update.gradient.dequantize()
    assert torch.equal(published, quantize_gradient(true, bits).dequantize())
    # At a small learning rate, an update can reveal the exact pseudo-gradient, so that must not be enough.
    assert update.secret != digest_block_sums(true)

    # Nor can the sums be guessed: many are off by more than 2^8 units in the last place, even in this tiny adapter.
    true_sums, guessed_sums = (vector.view(BLOCK_SIZE, -1).sum(dim=0) for vector in (true, published))
    is_far_off = (guessed_sums - true_sums).abs() > 2**-15 * true_sums.abs()
    assert is_far_off.sum() >= 16


def test_the_secret_is_optional_changes_no_output_and_is_in_no_repr(lora: ModelSection) -> None:
    job = make_tiny_job(lora, portable=False, bits=8)
    update, plain = run_step(job), run_step(job, with_secret=False)
    assert plain.secret is None
    assert digest_update(update) == digest_update(plain)
    assert repr(update) == repr(plain)


@WIDTHS
@pytest.mark.parametrize("value", [0.0, 1e-35, 1e-25, 1e-3])
def test_only_a_gradient_that_is_quantized_to_zero_has_no_secret(lora: ModelSection, bits: int, value: float) -> None:
    gradient = torch.zeros(flat_size(lora, 0, 1))
    gradient[300] = value
    with patch.object(Stage, "compute_pseudo_gradient", return_value=gradient):
        update = run_step(make_tiny_job(lora, portable=False, bits=bits))
    assert (update.secret is None) == update.gradient.is_zero()


@pytest.mark.parametrize("value", [-0.0, 1e-39])
def test_negative_zeros_and_subnormal_numbers_count_as_zero(value: float) -> None:
    assert digest_block_sums(torch.full((BLOCK_SIZE,), value)) == digest_block_sums(torch.zeros(BLOCK_SIZE))


@pytest.mark.parametrize("settings", [{}, soak({"local_steps": 2})], ids=str)
def test_the_portable_class_has_the_same_secret_on_a_gpu(lora: ModelSection, settings: dict[str, int]) -> None:
    job = make_tiny_job(lora, portable=True, bits=8, **settings)
    expected = run_step(job).secret
    assert expected is not None
    assert call_on_gpu(Gpu(other_rounding=True), run_step, job, "cuda").secret == expected


@pytest.mark.soak
def test_a_native_class_has_another_secret_on_a_gpu(lora: ModelSection) -> None:
    job = make_tiny_job(lora, portable=False, bits=8)
    assert call_on_gpu(Gpu(other_rounding=True), run_step, job, "cuda").secret != run_step(job).secret
