"""Compiled kernels give the bits of eager ones, and one set of graphs serves all lengths."""

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch._dynamo
from torch import Tensor

from sentinel_market.engine.compute import fusion, kernels
from sentinel_market.engine.compute.fusion import Implementation, use_implementation
from sentinel_market.engine.conformance.vectors import StepCase, compute_digests, load_vectors
from tests.unit.engine.compute.support import same_bits

FAMILIES = ("llama-3.2", "gpt-2", "gpt-oss", "qwen3.5")
VECTORS = [f"steps/{name}" for name in (*FAMILIES, "nf4, streaming", "long sequence")]


@pytest.fixture
def compiled(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.delenv("TORCH_COMPILE_DISABLE", raising=False)
    with torch._dynamo.config.patch(disable=False):
        use_implementation(Implementation(compiled=True))
        yield
    use_implementation(Implementation())


@pytest.mark.usefixtures("compiled")
def test_a_kernel_runs_eagerly_if_the_compiler_fails(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_args: object, **_options: object) -> None:
        raise OSError("no space left")

    monkeypatch.setattr(torch, "compile", fail)
    results = [kernels.exp(torch.zeros(5)) for _ in range(2)]
    assert all(same_bits(result, torch.ones(5)) for result in results)
    assert caplog.text.count("no space left") == 1


@pytest.mark.compiler
@pytest.mark.usefixtures("compiled")
def test_a_compiled_kernel_has_the_known_digest(caplog: pytest.LogCaptureFixture) -> None:
    assert dict(compute_digests(["operations/exp"])).items() < load_vectors()["digests"].items()
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"]
    assert "more slowly" not in caplog.text


@pytest.mark.compiler
@pytest.mark.usefixtures("compiled")
def test_the_compiler_keeps_the_addition_that_makes_a_zero_positive() -> None:
    fused = torch.compile(lambda x: x.neg().add_(0.0), fullgraph=True, options=fusion.INDUCTOR_OPTIONS)
    assert same_bits(fused(torch.zeros(5)), torch.zeros(5))


@pytest.mark.soak
@pytest.mark.compiler
@pytest.mark.timeout(1500)
@pytest.mark.usefixtures("compiled")
def test_compiled_steps_have_the_known_digests_and_new_lengths_need_no_graph(monkeypatch: pytest.MonkeyPatch) -> None:
    known = load_vectors()
    digests = dict(compute_digests(VECTORS))
    assert digests == {name: known["digests"][name] for name in digests}

    # Only a compiled graph runs without the eager form's calls of `abs` and `clamp`.
    misses = []

    def record(name: str, run: Any, *args: Tensor | None) -> Any:
        with monkeypatch.context() as patch:
            for method in ("abs", "clamp"):
                original = getattr(Tensor, method)
                patch.setattr(Tensor, method, lambda *a, f=original, **k: misses.append((name, args)) or f(*a, **k))
            return run(*args)

    stages = {}
    for family in FAMILIES:
        case = StepCase(**known["steps"][family] | {"method": "lora", "stored_type": "bfloat16"})
        stages[family] = case, case.build_stages(portable=True)
        case.run(stages[family][1])
    for name, kernel in fusion.KERNELS.items():
        monkeypatch.setattr(kernel, "_run", partial(record, name, kernel._run))
    num_graphs = torch._dynamo.utils.counters["stats"]["unique_graphs"]
    for length in range(14, 64, 3):
        case, built = stages[FAMILIES[length % len(FAMILIES)]]
        replace(case, seq_len=2 * length if length < 60 else length).run(built)
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] == num_graphs > 0
    shapes = {(name, *(x.shape for x in args if x is not None)) for name, args in misses}
    assert not [call for call in shapes if not any(1 in shape[1:] or shape == (1,) for shape in call[1:2])]


@pytest.mark.soak
@pytest.mark.timeout(1500)
@pytest.mark.parametrize(("capability", "threads"), [("", 2), ("", 3), ("default", 1)])
def test_compiled_kernels_give_the_known_digests_on_other_machines(
    capability: str, threads: int, tmp_path: Path
) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "TORCH_COMPILE_DISABLE"}
    if capability:  # Inductor's cache would return the code for this machine's vector instructions.
        environment |= {"ATEN_CPU_CAPABILITY": capability, "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    result = subprocess.run(
        [sys.executable, "-m", "lab.bench.portable", "--compiled", "--threads", str(threads), *VECTORS],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "more slowly" not in result.stderr, result.stdout + result.stderr
