"""A stage that an attack gets hold of: before it computes, in what it computes, and in what it sends."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

import torch

from lab.attacks import AttackContext, ScheduledAttack
from lab.attacks.base import shown_input
from sentinel_market.domain.ids import BACKWARD, FORWARD
from sentinel_market.domain.job_settings import ModelSection
from worker.compute import BackwardResult, Key, StageRunner, Summed


class AttackingRunner(StageRunner):
    """``on_first(step)`` is called once, when the attack first changes something."""

    def __init__(
        self,
        config: ModelSection,
        stage: int,
        num_stages: int,
        job_id: int,
        attack: ScheduledAttack,
        on_first: Callable[[int], None] = lambda _: None,
    ) -> None:
        super().__init__(config, stage, num_stages, job_id)
        self.attack = attack
        self.first_attacked_step: int | None = None
        self._on_first = on_first

    def load(self, step: int, flat: torch.Tensor, weights_hash: bytes) -> None:
        super().load(step, self.attack.weights(flat, self.stage, step), weights_hash)

    def forward(self, key: Key, microbatch: int, x: torch.Tensor) -> torch.Tensor:
        output = super().forward(key, microbatch, x)
        return self._sent(output, FORWARD, self._kept[key][0])

    def backward(self, key: Key, gradient: torch.Tensor) -> BackwardResult:
        return self._passed_on(super().backward(key, gradient))

    def loss(self, microbatch: int, x: torch.Tensor, targets: torch.Tensor) -> tuple[torch.Tensor, BackwardResult]:
        losses, done = super().loss(microbatch, x, targets)
        return self._sent(losses, FORWARD, done.summed), self._passed_on(done)

    def gradient(self) -> torch.Tensor:
        return self._handed_in(super().gradient())

    def gradient_of(self, digests: Iterable[bytes]) -> torch.Tensor:
        return self._handed_in(super().gradient_of(digests))

    def _output(self, one: Summed) -> torch.Tensor:
        attack = self.attack
        if not attack.active(self.step) or not attack.computes(self.stage, self.num_stages):
            return super()._output(one)
        self._note()
        context = self._context(FORWARD, one.microbatch, self._shown(one))
        if self.is_last and one.given is not None:
            return attack.loss(self.module, one.input, one.given, context)
        return attack.run(self.module, one.input, context)

    def _gradient(self, one: Summed, output: torch.Tensor) -> torch.Tensor:
        if output.requires_grad:
            honest = super()._gradient(one, output)
        else:  # nothing was computed that has a gradient
            self.module.zero_grad_flat()
            honest = self.module.flat_grad
        return self._noticed(honest, self.attack.gradient(honest, self._context(BACKWARD, one.microbatch)))

    def _passed_on(self, done: BackwardResult) -> BackwardResult:
        if self.is_first:
            return done
        one = done.summed
        honest = done.gradient if done.gradient is not None else torch.zeros_like(self._shown(one))
        return replace(done, gradient=self._sent(honest, BACKWARD, one))

    def _sent(self, honest: torch.Tensor, direction: int, one: Summed) -> torch.Tensor:
        incoming = one.given if direction == BACKWARD and not self.is_last else None
        context = self._context(direction, one.microbatch, self._shown(one), incoming)
        return self._noticed(honest, self.attack.apply(honest, context))

    def _handed_in(self, total: torch.Tensor) -> torch.Tensor:
        return self._noticed(total, self.attack.submitted(total, self._context(BACKWARD, -1)))

    def _shown(self, one: Summed) -> torch.Tensor:
        return shown_input(self.module, one.input).detach()

    def _context(
        self,
        direction: int,
        microbatch: int,
        shown: torch.Tensor | None = None,
        incoming: torch.Tensor | None = None,
    ) -> AttackContext:
        return self.attack.context(
            input=shown,
            incoming=incoming,
            step=self.step,
            direction=direction,
            stage=self.stage,
            num_stages=self.num_stages,
            microbatch=microbatch,
        )

    def _noticed(self, honest: torch.Tensor, sent: torch.Tensor) -> torch.Tensor:
        if sent is not honest:
            self._note()
        return sent

    def _note(self) -> None:
        if self.first_attacked_step is None:
            self.first_attacked_step = self.step
            self._on_first(self.step)
