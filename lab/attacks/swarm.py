"""The cheats of a swarm, which mix the paper's attacks."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

import torch
from torch import Tensor

from lab.attacks.updates import PAPER_ATTACKS, TensorHistory
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from worker.trainer import StageTrainer

CHEAT_SHARE: Final = 3 / 8


@dataclass(kw_only=True)
class SwarmCheat:
    """A worker that lies in every update from `first_cursor` on. Its steps have one microbatch.

    Attributes:
        attack: A name from `PAPER_ATTACKS`.
        kind: "activation", "input_gradient" or "gradient".
        history: Its honest tensors so far.
    """

    attack: str
    kind: str
    first_cursor: int
    history: list[Tensor] = field(default_factory=list)
    _false: Tensor | None = None

    def __str__(self) -> str:
        return f"{self.attack} ({self.kind})"

    def falsify(self, cursor: int, tensor: Tensor) -> Tensor:
        """Return the tensor to publish. A pass that is repeated gives the same one, as its digests must agree."""
        if not self.history or not torch.equal(tensor, self.history[-1]):
            self.history.append(tensor)
            self._false = PAPER_ATTACKS[self.attack](tensor, TensorHistory(history=self.history))
        assert self._false is not None
        return self._false if cursor >= self.first_cursor else tensor

    def make_trainer(self) -> type[StageTrainer]:
        """Return the class with which the real worker runs this attack."""
        return type("Cheat", (_SwarmTrainer,), {"cheat": self})


class _SwarmTrainer(StageTrainer):
    cheat: SwarmCheat

    def run_microbatches(
        self, microbatches: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
    ) -> list[MicrobatchOutput]:
        (output,) = super().run_microbatches(microbatches, config, num_targets)
        if self.cursor is None or (tensor := vars(output).get(self.cheat.kind)) is None:
            return [output]
        change: dict[str, Any] = {self.cheat.kind: self.cheat.falsify(self.cursor, tensor)}
        return [replace(output, **change)]

    def compute_gradient(self, config: TrainingConfig) -> Tensor:
        gradient = super().compute_gradient(config)
        if self.cursor is None or self.cheat.kind != "gradient":
            return gradient
        return self.cheat.falsify(self.cursor, gradient)


def place_cheats(stages: int, replicas: int, *, first_cursor: int, seed: int) -> dict[int, SwarmCheat]:
    """Return the cheat of each slot that has one. The attacks take turns, and so do the tensors that a stage sends."""
    generator, attacks = random.Random(seed), list(PAPER_ATTACKS)
    cheats: dict[int, SwarmCheat] = {}
    for stage in range(stages):
        kinds = ["activation"] * (stage < stages - 1) + ["input_gradient"] * (stage > 0) + ["gradient"]
        for index, replica in enumerate(generator.sample(range(replicas), int(CHEAT_SHARE * replicas))):
            attack = attacks[(seed + len(cheats)) % len(attacks)]
            kind = kinds[index % len(kinds)]
            cheats[replica * stages + stage] = SwarmCheat(attack=attack, kind=kind, first_cursor=first_cursor)
    return cheats
