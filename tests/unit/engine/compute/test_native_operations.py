"""No family's step uses an operator that strict deterministic mode refuses on CUDA, or that breaks ties.

A CPU accepts most of them, so the operators are recorded and compared with a list. A GPU chooses other kernels for
attention, which this cannot see.
"""

import re
from typing import Any

import pytest
import torch
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode

from sentinel_market.engine.conformance.vectors import StepCase, load_vectors
from tests.support.variants import soak, soak_except
from tests.unit.support import make_config

MODELS = {name: case["model"] for name, case in load_vectors()["steps"].items() if case.keys() == {"model"}}
# The names in the docstring of `torch.use_deterministic_algorithms`, and a pattern for their aten operators.
REFUSED_ON_CUDA = {
    **dict.fromkeys(("AvgPool3d", "AdaptiveAvgPool2d", "AdaptiveAvgPool3d"), ".*avg_pool.*"),
    **dict.fromkeys(("AdaptiveMaxPool2d", "FractionalMaxPool2d", "FractionalMaxPool3d"), ".*max_pool.*"),
    **dict.fromkeys(("MaxUnpool1d", "MaxUnpool2d", "MaxUnpool3d"), "max_unpool.*"),
    **dict.fromkeys(("ReflectionPad1d", "ReflectionPad2d", "ReflectionPad3d"), "reflection_pad.*"),
    "interpolate": ".*upsample.*",
    "NLLLoss": "nll_loss.*",
    "EmbeddingBag": ".*embedding_bag.*",
    "put_": "put_?",
    "histc": "histc",
    "bincount": "bincount",
    "grid_sample": "grid_sampler.*",
    "scatter_reduce": "scatter_reduce_?",
    "resize_": "resize_",
}
# torch does not refuse these, but they were not checked on a GPU.
NOT_CHECKED = (".*ctc_loss.*", "cumsum_?")
BREAKS_TIES = (".*median", "topk", "sort", "argsort", "kthvalue", "mode", "argmax", "argmin")
UNSAFE = re.compile("|".join([*REFUSED_ON_CUDA.values(), *NOT_CHECKED, *BREAKS_TIES]))


class Recorder(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.names: set[str] = set()

    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__
        if not name.startswith("cumsum") or result.is_floating_point():  # A cumulative sum of integers is allowed.
            self.names.add(name)
        return result

    def unsafe_names(self) -> set[str]:
        return set(filter(UNSAFE.fullmatch, self.names))


def test_the_list_is_that_of_the_installed_torch() -> None:
    refused = str(torch.use_deterministic_algorithms.__doc__).partition("operations will throw a")[2]
    entries = re.split(r"\n +\* ", refused)[1:]
    # Apple's GPU computes no audited step, and no step has a sparse tensor.
    relevant = [entry for entry in entries if not re.search("MPS|sparse-dense", entry)]
    assert {re.match(r":\w+:`[\w.]+\.(\w+)`", entry)[1] for entry in relevant} == REFUSED_ON_CUDA.keys()


def test_unsafe_operators_are_found() -> None:
    logits, targets = torch.ones(2, 3), torch.tensor([0, 1])
    with Recorder() as recorder:
        functional.cross_entropy(logits.cumsum(1).topk(2).values, targets)
    assert recorder.unsafe_names() == {"cumsum", "topk", "nll_loss_forward"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "precision"),
    [
        ("full", "fp32"),
        ("lora", "bf16"),
        soak("lora", "fp32"),
        soak("full", "bf16"),
    ],
)
@pytest.mark.parametrize("family", soak_except(MODELS, "llama-3.2", "gemma-2", "gpt-2", "olmo", "phi-4-mini"))
def test_a_step_uses_only_deterministic_operators(family: str, method: Any, precision: str) -> None:
    case = StepCase(model=MODELS[family], method=method)
    stages = case.build_stages(portable=False)
    with Recorder() as recorder:
        case.run(stages, make_config(precision=precision))
    assert "softplus_backward" in recorder.names
    assert not recorder.unsafe_names()
