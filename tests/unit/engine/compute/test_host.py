"""The accuracy of what every class computes on the CPU. `test_vectors` shows that its bits are the same everywhere."""

import math

import pytest
import torch

from sentinel_market.engine.compute.kernels import scalar_log, scalar_power
from sentinel_market.engine.conformance.vectors import compute_digests, load_vectors, normals
from sentinel_market.engine.values.codecs.gradients import squared_block_norms
from sentinel_market.engine.values.gradient import clip_gradient, gradient_norm
from sentinel_market.engine.values.tensors import NonFiniteError


@pytest.mark.parametrize("num_blocks", [1, 513, 2000])
def test_the_norm_of_a_gradient_is_close_to_fp64(num_blocks: int) -> None:
    gradient = normals("gradient", num_blocks * 256)
    assert gradient_norm(gradient) == pytest.approx(float(gradient.double().norm()), rel=1e-7)


@pytest.mark.parametrize("seed", range(4))
def test_the_norms_of_the_blocks_are_summed_exactly(seed: int) -> None:
    gradient = (normals(f"gradient {seed}", 3000, 256) * torch.logspace(-2, -25, 3000).unsqueeze(1)).flatten()
    assert gradient_norm(gradient) == math.sqrt(math.fsum(squared_block_norms(gradient).tolist()))


@pytest.mark.parametrize("cores", [1, 5])
def test_the_optimizer_has_the_same_digests_on_any_number_of_cores(cores: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: cores)
    monkeypatch.setattr("sentinel_market.engine.values.arrays.HOST_VECTOR_CHUNK", 100 * 256)
    for name, digest in compute_digests(["device/"]):
        assert digest == load_vectors()["digests"][name.replace("device/", "host/")]


@pytest.mark.parametrize("value", [math.nan, math.inf, -1e30])
def test_a_norm_that_is_not_finite_is_noticed(value: float) -> None:
    gradient = normals("gradient", 512)
    gradient[300] = value
    with pytest.raises(NonFiniteError):
        clip_gradient(gradient, 1.0)


@pytest.mark.parametrize("base", [4.4e-12, 1, 10_000, 5e6])
def test_powers_and_logarithms_are_those_of_libm(base: float) -> None:
    exponents = torch.arange(0, 128, 2) / 128
    assert torch.equal(scalar_power(base, exponents), (base ** exponents.double()).float())
    assert scalar_log(base) == pytest.approx(math.log(base), rel=1e-15)
