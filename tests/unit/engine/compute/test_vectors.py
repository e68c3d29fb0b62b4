"""The portable class and the arithmetic of the host give the known digests with all kernels and thread counts."""

import os
import platform
import subprocess
import sys
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.engine.compute import portable
from sentinel_market.engine.conformance.vectors import OPERATIONS, compute_digests, load_vectors
from sentinel_market.engine.models.families import FAMILIES
from sentinel_market.utils.startup import with_deterministic_settings

ROOT = Path(__file__).parents[4]
VECTORS = load_vectors()
# These limit torch, MKL, oneDNN, numpy, OpenBLAS and libm. A processor without an instruction set runs its best one.
KERNELS = {
    "best": {},
    "avx2": {
        "ATEN_CPU_CAPABILITY": "avx2",
        "MKL_ENABLE_INSTRUCTIONS": "AVX2",
        "ONEDNN_MAX_CPU_ISA": "AVX2",
        "NPY_DISABLE_CPU_FEATURES": "X86_V4 AVX512_ICL AVX512_SPR",
    },
    "baseline": {
        "ATEN_CPU_CAPABILITY": "default",
        "MKL_ENABLE_INSTRUCTIONS": "SSE4_2",
        "ONEDNN_MAX_CPU_ISA": "SSE41",
        "NPY_DISABLE_CPU_FEATURES": "X86_V3 X86_V4 AVX512_ICL AVX512_SPR",
        "GLIBC_TUNABLES": "glibc.cpu.hwcaps=-AVX512F,-AVX2,-FMA",
        "OPENBLAS_CORETYPE": "Nehalem",
    },
}
MACHINES = [
    ("baseline", 3, ["host/", "operations/", "steps/llama-3.2", "steps/gpt-oss"]),
    *(pytest.param(*machine, [], marks=pytest.mark.soak) for machine in product(KERNELS, (1, 2, 3))),
]


def test_the_operations_give_the_known_digests() -> None:
    """A new torch can change a derivative, and then no device would be offered the portable class."""
    known = {name: digest for name, digest in VECTORS["digests"].items() if name.startswith("operations/")}
    assert dict(compute_digests(["operations/"])) == known


def test_clamp_has_no_gradient_at_its_bounds() -> None:
    """This is torch's own rule. The portable class keeps it, so that a model learns the same in every class."""
    x = torch.tensor([-1.0, 0.0, 0.5, 1.0, 2.0], requires_grad=True)
    (native,) = torch.autograd.grad(x.clamp(0, 1).sum(), x)
    with portable.portable_arithmetic():
        (gradient,) = torch.autograd.grad(x.clamp(0, 1).sum(), x)
    assert gradient.tolist() == native.tolist() == [0, 0, 1, 0, 0]


@pytest.mark.slow
def test_this_process_gives_the_known_digests() -> None:
    """After an intended change, raise `NUMERICS_VERSION` and run `python -m lab.bench.portable --write`."""
    assert dict(compute_digests()) == VECTORS["digests"]


@pytest.mark.slow
@pytest.mark.parametrize(("kernels", "threads", "vectors"), MACHINES)
def test_other_kernels_and_thread_counts_give_the_known_digests(kernels: str, threads: int, vectors: list[str]) -> None:
    limits = KERNELS[kernels] if platform.machine() == "x86_64" else {}
    result = subprocess.run(
        [sys.executable, "-m", "lab.bench.portable", "--threads", str(threads), *vectors],
        env=with_deterministic_settings(os.environ | limits),
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{limits.get('ATEN_CPU_CAPABILITY', '').upper()} kernels, threads: {threads}\n" in result.stdout


def test_each_family_has_a_vector() -> None:
    assert {case["model"]["model_type"] for case in VECTORS["steps"].values()} == FAMILIES.keys()


@pytest.mark.slow
def test_each_rule_has_a_vector(monkeypatch: pytest.MonkeyPatch) -> None:
    unused = set(portable._RULES)

    def recording(name: str, rule: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *args, **kwargs: unused.discard(name) or rule(*args, **kwargs)

    monkeypatch.setattr(portable, "_RULES", {name: recording(name, rule) for name, rule in portable._RULES.items()})
    assert len(list(compute_digests(["operations/"]))) == len(OPERATIONS)
    assert not unused
