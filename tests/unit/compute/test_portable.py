"""The rules of the portable arithmetic are accurate, keep NaN and Inf visible, and refuse what they do not know."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest
import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.compute import kernels
from sentinel_market.compute.portable import UnsupportedOperationError, portable_arithmetic
from sentinel_market.training.tensors import NonFiniteError
from sentinel_market.verification.vectors import OPERATIONS, StepCase, load_vectors, normals, run_operation

STEPS = load_vectors()["steps"]


def same_bits(first: Tensor, second: Tensor) -> bool:
    return torch.equal(first.view(torch.int32), second.view(torch.int32))


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_and_its_gradient_are_close_to_fp64(name: str) -> None:
    x = normals("x", 263, 263) * 3
    with portable_arithmetic():
        results = run_operation(name, x)
    for result, expected in zip(results, run_operation(name, x.double()), strict=True):
        typical = float(expected.abs().nanmean())
        torch.testing.assert_close(result.double(), expected, rtol=2e-5, atol=5e-5 * typical, equal_nan=True)


@pytest.mark.parametrize(
    "function", [torch.exp, torch.log, torch.sqrt, torch.rsqrt, torch.tanh, torch.sigmoid, functional.softplus]
)
def test_a_function_keeps_its_digits_from_subnormal_to_infinite_inputs(function: Callable[[Tensor], Tensor]) -> None:
    sizes = torch.cat([torch.logspace(-45, 38, 2001), torch.linspace(0, 87, 2001), torch.tensor([math.inf, math.nan])])
    x = torch.cat([sizes, -sizes])
    with portable_arithmetic():
        result = function(x)
    torch.testing.assert_close(result, function(x.double()).float(), rtol=1e-6, atol=1e-38, equal_nan=True)


@pytest.mark.parametrize("length", [1, 2, 3, 512, 513, 1 << 17, 1_000_000])
def test_the_order_of_the_terms_changes_no_bit(length: int) -> None:
    """The terms are as large as their grid allows, and all but the smallest cancel. So any rounded sum would show."""
    half = (1.999 - normals("a", 2, length // 2).abs() / 16) * (1 + (torch.arange(length // 2) % 7 == 0) * -0.99999)
    a = torch.cat([half, torch.full((2, length % 2), 1e-3), -half], dim=1)
    b = a.abs().T.contiguous()
    order = torch.randperm(length)
    with portable_arithmetic():
        assert same_bits(a @ b, a[:, order] @ b[order])
        assert same_bits(a.sum(dim=1), a[:, order].sum(dim=1))


def test_the_chunks_of_a_product_change_no_bit(monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = normals("a", 5, 40), normals("b", 40, 33)
    whole = kernels.matmul(a, b)
    monkeypatch.setattr(kernels, "_PRODUCT_CHUNK", 100)
    assert same_bits(kernels.matmul(a, b), whole)


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("name", OPERATIONS)
def test_what_is_not_finite_in_fp32_is_not_finite_here(name: str, value: float) -> None:
    x = normals("x", 263, 263)
    x[0, 0] = value
    with portable_arithmetic():
        result = OPERATIONS[name](x)
    assert not result[~OPERATIONS[name](x).isfinite()].isfinite().any()


@pytest.mark.parametrize("columns", [1, 5])
def test_a_product_with_zeros_keeps_nan_and_has_no_negative_zero(columns: int) -> None:
    a = torch.tensor([[math.nan, 1.0], [-1.0, -2.0]])
    with portable_arithmetic():
        result = a @ torch.zeros(2, columns)
    assert result[0].isnan().all() and same_bits(result[1], torch.zeros(columns))


def test_attention_gives_zeros_where_all_is_masked() -> None:
    x = normals("x", 1, 3, 4)
    with portable_arithmetic():
        result = functional.scaled_dot_product_attention(x, x, x, torch.ones(3, 3, dtype=torch.bool).tril(-1))
    assert not result[0, 0].any() and result[0, 1:].all()


REFUSED: dict[str, Callable[[Tensor], object]] = {
    "erfinv": torch.erfinv,
    "cumsum": lambda x: x.cumsum(0),
    "topk": lambda x: x.topk(2),
    "amax": lambda x: x.amax(0),
    "rand": lambda x: torch.rand(3),
    "normal_": lambda x: x.normal_(),
    "linspace": lambda x: torch.linspace(0, 1, 7),
    "arange": lambda x: torch.arange(0, 1, 0.1),
    "sin": lambda x: torch.arange(3).sin(),
    "div.Tensor_mode": lambda x: x.div(3, rounding_mode="floor"),
    "rsub": lambda x: torch.rsub(x, x, alpha=3),
    "alpha = 2": lambda x: torch.addmm(x, x, x, alpha=2),
    "exponent 0.3": lambda x: x**0.3,
    "beta = 2": lambda x: functional.softplus(x, beta=2),
    "int64": lambda x: x.long(),
    "bfloat16": lambda x: x.bfloat16(),
    "mm": lambda x: x.double() @ x.double(),
    "sum": lambda x: x.sum(dtype=torch.float64),
    "scatter.src": lambda x: x.scatter(0, torch.zeros(4, 4, dtype=torch.int64), x),
    "scatter_add": lambda x: x.scatter_add(0, torch.zeros(4, 4, dtype=torch.int64), x),
    "index_copy": lambda x: x.index_copy(0, torch.zeros(4, dtype=torch.int64), x),
}


@pytest.mark.parametrize("name", REFUSED)
def test_an_operation_without_a_portable_form_is_refused(name: str) -> None:
    with pytest.raises(UnsupportedOperationError, match=name), portable_arithmetic():
        REFUSED[name](torch.ones(4, 4))


@pytest.mark.parametrize("name", STEPS)
def test_a_step_is_close_to_fp32(name: str) -> None:
    case = StepCase(**STEPS[name])
    stages = case.build_stages(portable=True)
    results = case.run(stages)
    for stage in stages:
        stage.portable = False
    tolerance = 1e-3 if name == "large vocabulary" else 1e-4  # A longer sum leaves fewer bits for each term.
    for result, expected in zip(results, case.run(stages), strict=True):
        assert (result - expected).norm() < tolerance * expected.norm()


@pytest.mark.soak
@pytest.mark.parametrize("objective", ["cross_entropy", "dpo"])
@pytest.mark.parametrize("name", [name for name, case in STEPS.items() if case.keys() == {"model"}])
def test_adapters_of_each_family_are_close_to_fp32(name: str, objective: str) -> None:
    settings = {"method": "lora", "stored_type": "bfloat16", "stages": 1 if objective == "dpo" else 2}
    case = StepCase(**STEPS[name], **settings, objective=objective, checkpoint_activations=True)
    results, references = (case.run(case.build_stages(portable=portable)) for portable in (True, False))
    for result, expected in zip(results, references, strict=True):
        assert (result - expected).norm() < 1e-4 * expected.norm()


def test_activation_checkpointing_changes_no_bit() -> None:
    cases = [StepCase(**STEPS["gpt-2"], checkpoint_activations=choice) for choice in (False, True)]
    assert all(map(same_bits, *(case.run(case.build_stages(portable=True)) for case in cases)))


@pytest.mark.parametrize("value", [math.nan, math.inf, 3e38])
def test_a_step_that_diverges_is_noticed(value: float) -> None:
    case = StepCase(**STEPS["llama-3.2"], method="lora")
    (stage,) = case.build_stages(portable=True)
    stage.transformer.model.layers[0].post_attention_layernorm.weight.data = torch.full((32,), value)
    with pytest.raises(NonFiniteError):
        case.run([stage])


def test_a_model_with_an_unknown_activation_is_refused() -> None:
    case = StepCase(model=STEPS["llama-3.2"]["model"] | {"hidden_act": "mish"})
    with pytest.raises(UnsupportedOperationError, match="mish"):
        case.run(case.build_stages(portable=True))
