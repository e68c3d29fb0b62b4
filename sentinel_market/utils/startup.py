"""Settings that shorten the start and the exit of our own processes. The library never applies them to its caller."""

import atexit
import gc
import sys
from collections.abc import Mapping
from typing import Any, Final

_COLLECTIONS_PER_FULL_COLLECTION: Final = 100
_DEFAULT_THRESHOLDS: Final = gc.get_threshold()


def speed_up_imports() -> None:
    """Skip optional imports and defer garbage collection. Call it before importing peft, and `end_startup` later."""
    # If bitsandbytes is installed, peft imports it with the first adapter, and with it torch's compiler.
    # We decode 4-bit weights ourselves. None in `sys.modules` makes a package look absent.
    modules: dict[str, Any] = sys.modules
    modules.setdefault("bitsandbytes", None)
    # torch and transformers create a million objects that live until the exit. Each full collection visits them all.
    young_threshold, middle_threshold, _ = gc.get_threshold()
    gc.set_threshold(young_threshold, middle_threshold, _COLLECTIONS_PER_FULL_COLLECTION)
    atexit.register(gc.freeze)


def end_startup() -> None:
    """Collect garbage at the normal rate again, without visiting the objects that exist now."""
    gc.freeze()
    gc.set_threshold(*_DEFAULT_THRESHOLDS)


def with_deterministic_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a process that computes steps. The libraries read it when they are loaded."""
    return {
        # MKL's conditional numerical reproducibility. An owner may pin an older instruction set, such as AVX2.
        "MKL_CBWR": "AUTO",
        **environment,
        # The number of threads must not follow the machine's load.
        "MKL_DYNAMIC": "FALSE",
        "OMP_DYNAMIC": "FALSE",
        "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
        # No library may emulate fp32 products with TF32 or bf16.
        "ONEDNN_DEFAULT_FPMATH_MODE": "STRICT",
        "MKL_BLAS_COMPUTE_MODE": "STANDARD",
        "NVIDIA_TF32_OVERRIDE": "0",
        "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE": "0",
        "CUBLAS_EMULATE_SINGLE_PRECISION": "0",
        "HIPBLASLT_ALLOW_TF32": "0",
    }
