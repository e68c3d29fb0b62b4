"""Each pair of options, on the CPU and on the simulated GPU. `make soak` adds each job's other class."""

from collections.abc import Callable
from functools import cache
from itertools import combinations, product
from pathlib import Path
from typing import Any, get_args

import pytest
import torch

from sentinel_market.engine.config.spec import Precision
from testbed.models import load_test_model
from testbed.simulated_cuda import Gpu, call_on_gpu
from tests.support.quantized import write_wide_model
from tests.support.steps import find_differences, make_tiny_job

pytestmark = pytest.mark.slow

# The options that choose another path through a step. The others are numbers in the same formulas.
OPTIONS: dict[str, tuple[Any, ...]] = {
    "kind": ("native", "portable"),
    "family": ("qwen3", "gpt-2", "mixtral"),
    "method": ("lora", "full"),
    "quantization": ("none", "nf4"),
    "targets": ("default", "mlp"),
    "trainable_tokens": ((), (7, 12)),
    "stages": (1, 2),
    "layers": ("resident", "checkpointed", "streamed"),
    "precision": get_args(Precision),
    "bits": (32, 4),
    "activation_bits": (None, 8),
}
MLP_MODULES = {"qwen3": ("up_proj",), "gpt-2": ("c_fc",), "mixtral": ("experts",)}
SMALL = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2}


def is_offered(job: dict[str, Any]) -> bool:
    """Return whether the options fit together. A job for which this is wrongly true is refused, and fails."""
    if job["kind"] == "portable" and job["precision"] != "fp32":
        return False
    if job["stages"] == 1 and job["activation_bits"] is not None:
        return False
    if job["stages"] > 1 and job["family"] == "gpt-2" and job["trainable_tokens"]:
        return False
    needs_adapters = job["quantization"] != "none" or job["targets"] != "default" or job["trainable_tokens"]
    needs_adapters = needs_adapters or job["family"] == "mixtral" or job["layers"] == "streamed"
    return job["method"] == "lora" or not needs_adapters


def cover_pairs() -> list[dict[str, Any]]:
    """Return a few jobs that together have each pair of values that any offered job has."""
    jobs = [dict(zip(OPTIONS, values, strict=True)) for values in product(*OPTIONS.values())]
    candidates = [(job, set(combinations(job.items(), 2))) for job in jobs if is_offered(job)]
    missing = set().union(*(pairs for _, pairs in candidates))
    chosen = []
    while missing:
        job, pairs = max(candidates, key=lambda candidate: len(candidate[1] & missing))
        chosen.append(job)
        missing -= pairs
    return chosen


@pytest.fixture(scope="module")
def write_base(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    @cache
    def write(family: str) -> Path:
        sizes = {"n_layer": 2} if family == "gpt-2" else SMALL
        return write_wide_model(tmp_path_factory.mktemp("base"), family, dtype=torch.bfloat16, **sizes)

    return write


@pytest.mark.parametrize("in_other_class", [False, pytest.param(True, marks=pytest.mark.soak)])
@pytest.mark.parametrize("options", cover_pairs(), ids=lambda options: "-".join(map(str, options.values())))
def test_a_job_that_is_accepted_trains(
    write_base: Callable[[str], Path], options: dict[str, Any], in_other_class: bool
) -> None:
    settings = dict(options)
    family = settings.pop("family")
    is_portable = (settings.pop("kind") == "portable") != in_other_class
    model = load_test_model(
        write_base(family),
        target_modules=MLP_MODULES[family] if settings.pop("targets") == "mlp" else (),
        **{name: settings.pop(name) for name in ("method", "quantization", "trainable_tokens")},
    )
    if is_portable:
        settings["precision"] = "fp32"
    job = make_tiny_job(model, portable=is_portable, eval_sequences=1, **settings)
    on_cpu = job.run_step("cpu")
    assert on_cpu["gradient"].any()

    on_gpu = call_on_gpu(Gpu(other_rounding=is_portable), job.run_step, "cuda")
    if is_portable:
        assert not find_differences(on_cpu, on_gpu)
    else:
        assert torch.cosine_similarity(on_cpu["gradient"], on_gpu["gradient"], dim=0) > 0.95
        assert abs(on_gpu["validation loss"] - on_cpu["validation loss"]) < 0.05
