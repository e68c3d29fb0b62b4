"""Add the device when a process imports torch. A process that never does pays nothing."""

import json
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from testbed.simulated_cuda import product, state


def install_hooks() -> None:
    """Prepare this process. It must not have imported torch."""
    sys.modules["bitsandbytes"] = None  # type: ignore[assignment]  # It would look for NVIDIA's libraries.
    sys.meta_path.insert(0, _Finder())


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        if name != "torch" and name not in product.PATCHES:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and spec.origin is not None:
            spec.loader = (_TorchLoader if name == "torch" else _ProductLoader)(name, spec.origin)
        return spec


class _TorchLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        state.set_gpu(state.Gpu(**json.loads(os.environ[state.SETTINGS_VARIABLE])))
        super().exec_module(module)
        from testbed.simulated_cuda import kernels, runtime

        kernels.register()
        runtime.replace_torch_cuda()


class _ProductLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        product.PATCHES[module.__name__](module)
