"""The rules of the portable arithmetic are accurate, keep NaN and Inf visible, and refuse what they do not know."""

import math
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.compute.portable import UnsupportedOperationError, portable_arithmetic
from sentinel_market.engine.conformance.vectors import OPERATIONS, StepCase, load_vectors, normals, run_operation
from sentinel_market.engine.steps.loss import cross_entropy
from sentinel_market.engine.values.tensors import NonFiniteError
from testbed.arithmetic import rounded_products
from tests.support.variants import soak_except
from tests.unit.engine.compute.support import relative_error, same_bits

STEPS = load_vectors()["steps"]
# These round their operands to codes.
PRODUCTS = ("mm", "bmm", "addmm", "attention", "solve_triangular")


@pytest.mark.parametrize("name", [name for name in OPERATIONS if name not in ("attention", "topk")])
def test_an_operation_and_its_gradient_are_close_to_fp64(name: str) -> None:
    x = normals("x", 263, 263) * 3
    with portable_arithmetic():
        results = run_operation(name, x)
    for result, expected in zip(results, run_operation(name, x.double()), strict=True):
        if name in PRODUCTS:
            assert relative_error(result, expected) < 0.02
        else:
            tolerance = 5e-5 * float(expected.abs().nanmean())
            torch.testing.assert_close(result.double(), expected, rtol=2e-5, atol=tolerance, equal_nan=True)


def test_topk_takes_the_lowest_index_among_equal_scores() -> None:
    scores = torch.tensor([-1.0, -0.0, 2.0, 0.0, 2.0, *[0.0] * 100], requires_grad=True)
    with portable_arithmetic():
        values, indices = scores.topk(4)
        values.sum().backward()
    assert indices.tolist() == [2, 4, 1, 3]
    assert scores.grad.nonzero().flatten().tolist() == [1, 2, 3, 4]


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
    order = torch.randperm(length)
    with portable_arithmetic():
        assert same_bits(a.sum(dim=1), a[:, order].sum(dim=1))


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("name", [name for name in OPERATIONS if name != "attention"])
def test_what_is_not_finite_in_fp32_is_not_finite_here(name: str, value: float) -> None:
    x = normals("x", 263, 263)
    x[0, 0] = value
    with portable_arithmetic():
        result = OPERATIONS[name](x)
    assert not result[~OPERATIONS[name](x).isfinite()].isfinite().any()


REFUSED: dict[str, Callable[[Tensor], object]] = {
    "erfinv": torch.erfinv,
    "cumprod": lambda x: x.cumprod(0),
    "topk": lambda x: x.topk(2, largest=False),
    "max.dim": lambda x: x.max(0),
    "attention": lambda x: functional.scaled_dot_product_attention(x[None, None], x[None, None], x[None, None]),
    "convolution": lambda x: functional.conv1d(x[None], x[:, :, None]),
    "solve_triangular": lambda x: torch.linalg.solve_triangular(x, x, upper=False),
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
    "scatter_add": lambda x: x.scatter_add(0, torch.zeros(2, 4, dtype=torch.int64), x),
    "index_put": lambda x: x.index_put((torch.zeros(4, dtype=torch.int64),), x),
    "index_copy": lambda x: x.index_copy(0, torch.zeros(4, dtype=torch.int64), x),
}


@pytest.mark.parametrize("name", REFUSED)
def test_an_operation_without_a_portable_form_is_refused(name: str) -> None:
    with pytest.raises(UnsupportedOperationError, match=name), portable_arithmetic():
        REFUSED[name](torch.ones(4, 4))


# `test_vectors` pins the bits of all these steps, so their accuracy cannot change unnoticed.
@pytest.mark.slow
@pytest.mark.parametrize(
    "name", soak_except(STEPS, "gpt-2", "gpt-oss", "qwen3.5", "lora, fp16 base, checkpointing", "long sequence")
)
def test_a_step_is_close_to_fp32(name: str) -> None:
    case = StepCase(**STEPS[name])
    results = case.run(case.build_stages(portable=True))
    with rounded_products(torch.float32):
        references = case.run(case.build_stages(portable=False))
    # A router or an indexer that chooses otherwise for one token moves the gradient of so small a batch.
    tolerance = 0.25 if any("expert" in key or "indexer" in key for key in case.model) else 0.05
    for result, expected in zip(results, references, strict=True):
        assert relative_error(result, expected) < tolerance


@pytest.mark.parametrize("arithmetic", [nullcontext, portable_arithmetic])
def test_the_cross_entropy_has_the_bits_of_autograd(arithmetic: Callable[[], Any]) -> None:
    logits, targets = normals("logits", 6, 263) * 5, torch.arange(6).unsqueeze(1)
    logits[0, 0] = 60  # The usual formula would round this loss and its gradient to zero.
    original, weights = logits.clone(), normals("weights", 6)
    logits.requires_grad_()
    with arithmetic():
        log_odds = logits.scatter(1, targets, -torch.inf).logsumexp(dim=1) - logits.gather(1, targets).squeeze(1)
        expected, losses = functional.softplus(log_odds), cross_entropy(logits, targets)
        gradients = [torch.autograd.grad(result, logits, weights)[0] for result in (expected, losses)]
    assert same_bits(losses, expected)
    assert same_bits(*gradients)
    assert gradients[1][0, 0] != 0
    assert torch.equal(logits, original)


@pytest.mark.slow
def test_the_gradient_of_a_head_with_a_large_mean_is_accurate() -> None:
    """Each probability is too small for a code of its own, but together they cancel the mean of the target's row."""
    (stage,) = StepCase(**STEPS["large vocabulary"], method="lora").build_stages(portable=True)
    head = stage.transformer.lm_head.weight
    head.data = head.data + 1
    hidden, targets = (normals("hidden", 6, 16) / 2).requires_grad_(), torch.arange(6).unsqueeze(1)
    with portable_arithmetic():
        (gradient,) = torch.autograd.grad(cross_entropy(stage.compute_logits(hidden), targets).sum(), hidden)
    (expected,) = torch.autograd.grad(cross_entropy(hidden @ head.T, targets).sum(), hidden)
    assert relative_error(gradient, expected) < 0.03


@pytest.mark.slow
def test_activation_checkpointing_changes_no_bit() -> None:
    cases = [StepCase(**STEPS["gpt-2"], checkpoint_activations=choice) for choice in (False, True)]
    assert all(map(same_bits, *(case.run(case.build_stages(portable=True)) for case in cases), strict=True))


@pytest.mark.slow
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
