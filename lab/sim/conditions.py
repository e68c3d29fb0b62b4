"""What an honest mesh may do otherwise than in an ordinary run, without anybody cheating.

A condition is something real that must not look like an attack: machines that compute in another precision or another
order of sums, a learning rate or a data domain that jumps, replicas that come and go, microbatches of one sequence.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F  # noqa: N812
from torch.nn.attention import SDPBackend, sdpa_kernel

from lab.corpus import Tokens
from sentinel_market.check.tolerance import Tolerance
from sentinel_market.errors import ConfigError

LEARNING_RATE_JUMP: Final = 10.0
FRAMES: Final = 20_000
"""Honest frames that a condition is judged by, at least."""

TOLERANCES: Final = {
    "float32": Tolerance(),
    # bf16's own rounding is 1/10 of the smallest cheat that can be told from it: only twice above honest noise. Single
    # elements and sketches have long tails: of 900 honest recomputes of `sentinel-lab sim --condition bf16` one had an
    # element 0.24 off, and in six such runs one had a sketch 0.025 off.
    "bfloat16": Tolerance(relative_e6=10_000, element_e6=500_000, sketch_e6=100_000),
}
"""Dtype of a computation -> its tolerance against a recompute in fp32, both on CPUs (docs/verification.md has the
measurements)."""

_RULING: Final = re.compile(rb"(?m)^[*=~\-\"^+| ]{4,}$")

Way = Callable[[], AbstractContextManager[Any]]
"""Inside of what it makes, a replica computes as its own machine does."""


@dataclass(frozen=True, kw_only=True)
class Condition:
    """``in_midrun``: begins at step ``onset``, not with the run. ``dtype``: the job's, which its tolerance belongs to
    and its frames travel in. ``ways``: replica r computes by ``ways[r % len(ways)]``, None as everybody else does.
    ``sequences``: of a microbatch, 0 as the job says. ``rate``: times the learning rate, from ``onset`` on. ``prose``:
    the data is prose from ``onset`` on, code before. ``come_and_go``: see ``absent``."""

    in_midrun: bool = False
    dtype: str = "float32"
    ways: tuple[Way | None, ...] = (None,)
    sequences: int = 0
    rate: float = 1.0
    prose: bool = False
    come_and_go: bool = False

    @property
    def tolerance(self) -> Tolerance:
        """What calibration gives a job of this dtype on CPUs."""
        return TOLERANCES[self.dtype]

    def way(self, replica: int) -> Way | None:
        """How a replica of any stage computes; None for the usual way."""
        return self.ways[replica % len(self.ways)]

    def absent(self, replicas: int, step: int, *, onset: int, steps: int) -> frozenset[int]:
        """Replicas that get no work at ``step``: the last one joins at ``onset``; the first one leaves then, and comes
        back when half of the rest is over."""
        if not self.come_and_go:
            return frozenset()
        if step < onset:
            return frozenset({replicas - 1})
        return frozenset({0}) if step < (onset + steps) // 2 else frozenset()

    def travels(self, tensor: Tensor) -> Tensor:
        """A frame as the job's dtype can hold it, in fp32; in an fp32 job the tensor itself."""
        return tensor.to(getattr(torch, self.dtype)).float()


@lru_cache(maxsize=1)
def prose() -> Tokens:
    """Bytes of the Python language reference as ``pydoc`` carries it: English, where the corpus is code; without the
    rulings of its tables and headings, in one space's distance. ConfigError where this Python was installed without."""
    try:
        from pydoc_data.topics import topics
    except ImportError:
        raise ConfigError("this Python has no pydoc_data, whose text the condition domain trains on") from None
    text = "\n".join(topics[name] for name in sorted(topics)).encode()
    return np.frombuffer(re.sub(rb"[ \n]+", b" ", _RULING.sub(b"", text)), dtype=np.uint8)


# ---- machines


def _bf16() -> AbstractContextManager[Any]:
    return torch.autocast("cpu", dtype=torch.bfloat16)


def plain_attention() -> AbstractContextManager[Any]:
    """Attention in steps in place of the fused kernel."""
    return sdpa_kernel(SDPBackend.MATH)


@contextmanager
def two_threads() -> Iterator[None]:
    """Another order of sums inside matrix products."""
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def in_halves() -> AbstractContextManager[Any]:
    """Matrix products summed in two halves, as another blocking does."""

    def linear(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        half = weight.shape[1] // 2
        return x[..., :half] @ weight[:, :half].T + x[..., half:] @ weight[:, half:].T + (0 if bias is None else bias)

    # A function mode of torch would be off where a backward pass computes a layer again.
    return patch.object(F, "linear", linear)


@contextmanager
def _two_threads_in_halves() -> Iterator[None]:
    with two_threads(), in_halves():
        yield


USUAL: Final = Condition()
CONDITIONS: Final[dict[str, Condition]] = {
    "bf16": Condition(dtype="bfloat16", ways=(None, _bf16)),
    "threads": Condition(ways=(None, two_threads, plain_attention, _two_threads_in_halves)),
    "lr-jump": Condition(in_midrun=True, rate=LEARNING_RATE_JUMP),
    "domain": Condition(in_midrun=True, prose=True),
    "joiner": Condition(in_midrun=True, come_and_go=True),
    "batch-one": Condition(sequences=1),
}


def condition(name: str) -> Condition:
    """By its name, the ordinary run for none; ConfigError for an unknown one."""
    if not name:
        return USUAL
    found = CONDITIONS.get(name)
    if found is None:
        raise ConfigError(f"condition {name!r} is unknown; use one of {', '.join(CONDITIONS)}")
    return found
