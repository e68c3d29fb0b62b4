"""Trainers that cheat inside the real worker program. The demo starts them."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import ClassVar, Final

import torch
from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.node.participant import Participant
from worker.trainer import StageTrainer

_GRADIENT_ATTACKS: Final[dict[str, Callable[[Tensor], Tensor]]] = {
    "nudge-gradient": lambda gradient: 1.01 * gradient,
    "flip-gradient": torch.neg,
    "zero-gradient": torch.zeros_like,
}


class _CheatingTrainer(StageTrainer):
    attack: ClassVar[str]
    first_false_step: ClassVar[int] = 1
    before_lie: ClassVar[Callable[[], None]] = staticmethod(lambda: None)

    @property
    def is_lying(self) -> bool:
        return self.cursor is not None and self.cursor + 1 >= self.first_false_step

    def load_weights(self, weights: Tensor) -> None:
        if self.is_lying:  # A round begins with this call.
            type(self).before_lie()
        super().load_weights(weights)


class _FalseGradient(_CheatingTrainer):
    """Falsifies the pseudo-gradient."""

    def compute_pseudo_gradient(self, weights: Tensor) -> Tensor:
        change = super().compute_pseudo_gradient(weights)
        return _GRADIENT_ATTACKS[self.attack](change) if self.is_lying else change


class FlippedActivations(_CheatingTrainer):
    """Flips the sign of the activations. This attack of the SENTINEL paper keeps their norm."""

    def compute_outputs(
        self, microbatches: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
    ) -> list[MicrobatchOutput]:
        outputs = super().compute_outputs(microbatches, config, num_targets)
        return [self._flip(output) for output in outputs] if self.is_lying else outputs

    def _flip(self, output: MicrobatchOutput) -> MicrobatchOutput:
        if output.activation is None:
            return output
        return replace(output, activation=-output.activation)


CHEATING_TRAINERS: Final[dict[str, type[_CheatingTrainer]]] = {
    **dict.fromkeys(_GRADIENT_ATTACKS, _FalseGradient),
    "flip-activations": FlippedActivations,
}


def make_cheating_trainer(attack: str, first_false_step: int, *, before_lie: Callable[[], None]) -> type[StageTrainer]:
    """Return a trainer class that is honest before `first_false_step`. Steps count from 1.

    Args:
        before_lie: Is called before each round that begins with a false step.
    """
    attributes = {"attack": attack, "first_false_step": first_false_step, "before_lie": before_lie}
    return type(attack, (CHEATING_TRAINERS[attack],), attributes)


def wait_until_paid(participant: Participant) -> None:
    """Wait until no job holds pay of this worker, or until the worker stops. A failed replay would freeze that pay."""
    chain = participant.chain
    while any(position.steps.held for position in chain.market.list_positions(participant.account)):
        if participant.stopping.wait(participant.idle_seconds):
            return
