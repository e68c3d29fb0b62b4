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
        SkipTest: There is no C++ compiler, or torch has a real GPU backend. With `REQUIRED_VARIABLE`, RuntimeError.
    """
    torch = metadata.distribution("torch")
    torch_folder = Path(str(torch.locate_file("torch")))
    if any((torch_folder / "lib" / name).exists() for name in ("libtorch_cuda.so", "libtorch_hip.so")):
        raise _unavailable(f"it needs a CPU build of torch, and {torch.version} is built for GPUs")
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
        raise _unavailable(f"it needs the C++ compiler {name}; install it, or name another in CXX")
    libraries = torch_folder / "lib"
    command = [compiler, "-std=c++20", "-shared", "-fPIC", "-isystem", str(torch_folder / "include"), str(_SOURCE)]
    command += ["-o", str(output), f"-L{libraries}", f"-Wl,-rpath,{libraries}", "-ltorch_cpu", "-lc10"]
    subprocess.run(command, check=True)


def _unavailable(reason: str) -> Exception:
    error_type = RuntimeError if os.environ.get(REQUIRED_VARIABLE) else SkipTest
    return error_type(f"{SKIP_PREFIX}: {reason}")
