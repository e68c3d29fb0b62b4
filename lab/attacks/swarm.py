"""The cheats of a swarm, which mix the paper's attacks."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import cycle
from typing import Any, Final

import torch
from torch import Tensor

from lab.attacks.updates import HISTORY_SIZE, PAPER_ATTACKS, TensorHistory
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from worker.trainer import StageTrainer

CHEAT_SHARE: Final = 3 / 8


@dataclass(kw_only=True)
class SwarmCheat:
    """A worker that falsifies all tensors of one kind, after some honest ones. Its steps have one microbatch.

    Attributes:
        attack: A name from `PAPER_ATTACKS`.
        kind: "activation", "input_gradient", or "gradient" for the update of a round.
        num_honest: The tensors of that kind that it sends before its first lie.
        num_tensors: The tensors of that kind that it has sent so far.
    """

    attack: str
    kind: str
    num_honest: int
    num_tensors: int = 0
    _history: list[Tensor] = field(default_factory=list)
    _sent: Tensor | None = None

    def __str__(self) -> str:
        return f"{self.attack} ({'update' if self.kind == 'gradient' else self.kind})"

    @property
    def has_begun(self) -> bool:
        """Whether it has sent a false tensor."""
        return self.num_tensors > self.num_honest

    def falsify(self, tensor: Tensor) -> Tensor:
        """Return the tensor to send. A pass that is repeated gives the same one, and does not count."""
        if self._sent is None or not torch.equal(tensor, self._history[-1]):
            self.num_tensors += 1
            self._history = [*self._history, tensor][-HISTORY_SIZE:]
            history = TensorHistory(history=self._history)
            self._sent = PAPER_ATTACKS[self.attack](tensor, history) if self.has_begun else tensor
        return self._sent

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
        change: dict[str, Any] = {self.cheat.kind: self.cheat.falsify(tensor)}
        return [replace(output, **change)]

    def compute_pseudo_gradient(self, weights: Tensor) -> Tensor:
        gradient = super().compute_pseudo_gradient(weights)
        if self.cursor is None or self.cheat.kind != "gradient":
            return gradient
        return self.cheat.falsify(gradient)


def place_cheats(
    stages: int, replicas: int, *, honest_rounds: int, local_steps: int, seed: int
) -> dict[int, SwarmCheat]:
    """Return the cheat of each slot that has one. The attacks take turns, and so do the tensors that a stage sends.

    All cheats begin in the same round. The first steps of those that falsify tensors take turns too, from the last on.
    """
    generator, attacks = random.Random(seed), list(PAPER_ATTACKS)
    first_steps = cycle(reversed(range(local_steps)))
    cheats: dict[int, SwarmCheat] = {}
    for stage in range(stages):
        kinds = ["activation"] * (stage < stages - 1) + ["input_gradient"] * (stage > 0) + ["gradient"]
        for index, replica in enumerate(generator.sample(range(replicas), int(CHEAT_SHARE * replicas))):
            attack = attacks[(seed + len(cheats)) % len(attacks)]
            kind = kinds[index % len(kinds)]
            num_honest = honest_rounds if kind == "gradient" else honest_rounds * local_steps + next(first_steps)
            cheats[replica * stages + stage] = SwarmCheat(attack=attack, kind=kind, num_honest=num_honest)
    return cheats
