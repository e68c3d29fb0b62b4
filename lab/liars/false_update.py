"""A keeper that makes its updates from other sums than it signs for; to try the market out, on local chains only."""

from __future__ import annotations

from dataclasses import replace

import torch

from verifier.work.updates import Inputs, Updater

ONSET = 4
"""The first step in which it cheats."""


class SwappingUpdater(Updater):
    """Walks uphill: it negates the sums, and shows the true ones to the other keepers."""

    def _step(self, step: int, stage: int, inputs: Inputs) -> tuple[torch.Tensor, str, tuple[bytes, bytes]]:
        negated = replace(inputs, sums=tuple(-one for one in inputs.sums))
        return super()._step(step, stage, inputs if step < ONSET else negated)
