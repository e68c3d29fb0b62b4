"""Parameters that move the further variants of a test from `make test-all` to `make soak`."""

from collections.abc import Collection
from typing import Any

import pytest


def soak(*values: Any) -> Any:
    """Return one case for `parametrize` that runs only in `make soak`."""
    return pytest.param(*values, marks=pytest.mark.soak)


def soak_except(names: Collection[str], *quick: str) -> list[Any]:
    """Return a case for each name. Only the `quick` names run in `make test-all`."""
    assert set(quick) <= set(names)
    return [name if name in quick else soak(name) for name in names]
