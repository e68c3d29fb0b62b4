"""Keep a user's own worker.py or verifier.py from hiding our top-level packages of the same names.

Only processes that run those packages ask for this. In all others, a user's script can import its own verifier.py.
"""

import sys
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Final

_ROOT: Final = str(Path(__file__).parents[2])


class _RoleFinder:
    """Finds `worker` and `verifier` beside `sentinel_market`, whatever comes first in `sys.path`."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name in ("worker", "verifier"):
            return PathFinder.find_spec(name, [_ROOT])
        return None


_FINDER: Final = _RoleFinder()


def prefer_role_packages() -> None:
    """Make later imports of `worker` and `verifier` load ours, in this process and in each `ChildProcess`."""
    if not prefers_role_packages():
        sys.meta_path.insert(0, _FINDER)


def prefers_role_packages() -> bool:
    """Return whether this process has called `prefer_role_packages`."""
    return _FINDER in sys.meta_path
