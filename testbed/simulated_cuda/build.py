"""Compile `device.cpp` once for each version of it and of torch."""

import fcntl
import hashlib
import os
import shutil
import subprocess
from importlib import metadata
from pathlib import Path
from typing import Final
from unittest import SkipTest

REQUIRED_VARIABLE: Final = "REQUIRE_SIMULATED_CUDA"
"""With this environment variable, a test fails where it would be skipped."""
SKIP_PREFIX: Final = "no simulated CUDA device"

_SOURCE: Final = Path(__file__).with_name("device.cpp")
_CACHE: Final = Path(__file__).parents[2] / "cache" / "simulated_cuda"


def build_library() -> Path:
    """Return the path of the compiled library. Concurrent calls wait for one build.

    Raises:
        SkipTest: There is no C++ compiler, or torch is built for AMD's GPUs. With `REQUIRED_VARIABLE`, RuntimeError.
    """
    torch = metadata.distribution("torch")
    torch_folder = Path(str(torch.locate_file("torch")))
    if (torch_folder / "lib" / "libtorch_hip.so").exists():
        raise unavailable(f"it needs a CUDA or CPU build of torch, and {torch.version} is built for ROCm")
    key = hashlib.sha256(_SOURCE.read_bytes() + f"{torch.version} {torch_folder}".encode()).hexdigest()
    library = _CACHE / f"{key[:16]}.so"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with (_CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            unfinished = library.with_suffix(".unfinished")
            _compile(torch_folder, unfinished)
            unfinished.replace(library)
    return library


def _compile(torch_folder: Path, output: Path) -> None:
    name = os.environ.get("CXX", "g++")
    compiler = shutil.which(name)
    if compiler is None:
        raise unavailable(f"it needs the C++ compiler {name}; install it, or name another in CXX")
    libraries = torch_folder / "lib"
    command = [compiler, "-std=c++20", "-shared", "-fPIC", "-isystem", str(torch_folder / "include"), str(_SOURCE)]
    command += ["-o", str(output), f"-L{libraries}", f"-Wl,-rpath,{libraries}", "-ltorch_cpu", "-lc10"]
    if (libraries / "libtorch_cuda.so").exists():
        # We use none of its symbols. As a dependency it registers the real device first, so that ours replaces it.
        command += ["-Wl,--no-as-needed", "-ltorch_cuda"]
    subprocess.run(command, check=True)


def unavailable(reason: str) -> Exception:
    """Return the error that skips a test, or that fails it if the device is required."""
    error_type = RuntimeError if os.environ.get(REQUIRED_VARIABLE) else SkipTest
    return error_type(f"{SKIP_PREFIX}: {reason}")
