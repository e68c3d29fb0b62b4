"""Settings that shorten the start and the exit of our own processes.

The library uses only `defer_full_collections`, which leaves its caller's process as it was.
"""

import atexit
import gc
import os
import signal
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NoReturn

_COLLECTIONS_PER_FULL_COLLECTION: Final = 100
_DEFAULT_THRESHOLDS: Final = gc.get_threshold()
_UNWRITTEN_OUTPUT_CODE: Final = 120
"""Python's own exit code if it cannot flush the output."""
_GPU_KERNEL_CHOICES: Final = (
    "PYTORCH_TUNABLEOP_ENABLED",
    "TORCH_BLAS_PREFER_CUBLASLT",
    "TORCH_BLAS_PREFER_HIPBLASLT",
    "CUBLASLT_WORKSPACE_SIZE",
    "HIPBLASLT_WORKSPACE_SIZE",
    "TORCH_CUBLAS_WORKSPACE_CACHE",
    "TORCH_CUBLASLT_UNIFIED_WORKSPACE",
    "DISABLE_ADDMM_CUDA_LT",
    "TORCH_ROCM_FA_PREFER_CK",
    "TORCH_DISABLE_NATIVE_AOT",
)
"""These variables make torch choose other kernels on a GPU, with other bits in the same compute class.

They are removed, because the values that mean torch's default differ between cards and builds.
"""


class _UnusedModule(ModuleType):
    """Stands in for a module whose functions are imported, but never called."""

    def __getattr__(self, name: str) -> None:
        if name.startswith("_"):
            raise AttributeError(name)


def fill_closed_streams() -> None:
    """Open the null device for each standard stream that the shell has closed, which Python sets to None.

    Call it before opening any file. That file would get the stream's descriptor, and so the warnings of C libraries.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, Path(os.devnull).open(mode, errors="replace"))  # noqa: SIM115 (it stays open)


def speed_up_imports() -> None:
    """Skip optional imports and defer garbage collection. Call it before importing torch, and `end_startup` later."""
    modules: dict[str, Any] = sys.modules
    # torch's CUDA build would import these bindings for features that we don't use, and they would run `ldconfig`.
    # None in `sys.modules` makes a package look absent.
    modules.setdefault("cuda.bindings", None)
    # eth-account imports BLS for a key format that we don't use. These modules take over half a second to fill tables.
    for name in ("py_ecc.bls12_381.bls12_381_pairing", "py_ecc.optimized_bls12_381.optimized_pairing"):
        modules.setdefault(name, _UnusedModule(name))
    # torch and transformers create a million objects that live until the exit. Each full collection visits them all.
    young_threshold, middle_threshold, _ = gc.get_threshold()
    gc.set_threshold(young_threshold, middle_threshold, _COLLECTIONS_PER_FULL_COLLECTION)


@contextmanager
def defer_full_collections() -> Iterator[None]:
    """Make full collections as rare as `speed_up_imports` does, but only in a block. Young garbage is still freed."""
    young_threshold, middle_threshold, full_threshold = gc.get_threshold()
    if full_threshold >= _COLLECTIONS_PER_FULL_COLLECTION:  # Another thread may be in such a block, and restore it.
        yield
        return
    gc.set_threshold(young_threshold, middle_threshold, _COLLECTIONS_PER_FULL_COLLECTION)
    try:
        yield
    finally:
        gc.set_threshold(*gc.get_threshold()[:2], full_threshold)


def end_startup() -> None:
    """Collect garbage at the normal rate again, without visiting the objects that exist now.

    The process must end with `quick_exit` or `os._exit`.
    """
    # Even a hidden progress bar, as in torch's compiler, would create a semaphore, and a process that tracks it. That
    # process reports a leak after `os._exit` or a kill. Our processes share no bars.
    if (progress := sys.modules.get("tqdm")) is not None:
        progress.tqdm.set_lock(threading.RLock())
    gc.freeze()
    gc.set_threshold(*_DEFAULT_THRESHOLDS)


@contextmanager
def quick_exit() -> Iterator[None]:
    """Wrap a whole program. Its process then ends as `skip_teardown` describes, with the program's exit code."""
    code = 1
    try:
        yield
        code = 0
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
        raise
    except KeyboardInterrupt:
        code = 128 + signal.SIGINT
        raise
    finally:
        skip_teardown(code)


def skip_teardown(code: int) -> None:
    """Let this process end with `code` after its threads and exit handlers, without freeing its objects one by one.

    Freeing the objects of torch and transformers takes about a second. After `gc.freeze`, Python would also free only
    some of them, and Triton would report the others as leaks.
    """
    atexit.register(_exit, code)


def _exit(code: int) -> NoReturn:
    atexit.unregister(_exit)
    try:
        atexit._run_exitfuncs()  # Python runs the newest handler first, so the older ones are still due.
        for stream in filter(None, (sys.stderr, sys.stdout)):
            stream.flush()
    except OSError as error:
        code = _UNWRITTEN_OUTPUT_CODE
        sys.excepthook(type(error), error, None)
    finally:
        os._exit(code)


def use_deterministic_settings() -> None:
    """Give this process the environment of `with_deterministic_settings`. Call it before importing torch."""
    for name in _GPU_KERNEL_CHOICES:
        os.environ.pop(name, None)
    os.environ.update(with_deterministic_settings(os.environ))


def with_deterministic_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a process that computes steps. The libraries read it when they are loaded."""
    return {
        # MKL's conditional numerical reproducibility. An owner may pin an older instruction set, such as AVX2.
        "MKL_CBWR": "AUTO",
        **{name: value for name, value in environment.items() if name not in _GPU_KERNEL_CHOICES},
        # The number of threads must not follow the machine's load.
        "MKL_DYNAMIC": "FALSE",
        "OMP_DYNAMIC": "FALSE",
        # Importing pyarrow, as transformers may, would start a thread that makes a fork unsafe.
        "JE_ARROW_MALLOC_CONF": "background_thread:false",
        "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
        # torch would replace some of its CUDA kernels with ones that it compiles with whatever packages are installed.
        "TORCH_DISABLE_NATIVE_JIT": "1",
        # No library may emulate fp32 products with TF32 or bf16.
        "ONEDNN_DEFAULT_FPMATH_MODE": "STRICT",
        "MKL_BLAS_COMPUTE_MODE": "STANDARD",
        "NVIDIA_TF32_OVERRIDE": "0",
        "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE": "0",
        "CUBLAS_EMULATE_SINGLE_PRECISION": "0",
        "HIPBLASLT_ALLOW_TF32": "0",
    }
