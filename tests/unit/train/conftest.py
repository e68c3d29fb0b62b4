"""For the tests of the trainer."""

from __future__ import annotations

import gc

import pytest


@pytest.fixture(scope="module", autouse=True)
def _freeze_earlier_objects() -> None:
    """The trainer collects garbage whenever it frees a model. That need not visit what earlier tests have imported."""
    gc.collect()
    gc.freeze()
