"""Workers that lie about what they computed, to try out what comes of it. Local test chains only."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import torch

from lab.attacks.collusion import LIE
from sentinel_market.chain.signing import sign
from sentinel_market.domain.messages import FrameCommitment
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import message_of, to_wire
from worker.session import SeatLink, Stream
from worker.worker import Worker

STRENGTH = 0.02
"""The noise on the weights of a falsified answer, in their standard deviations. It is added: new adapters are zero."""


class HostileWorker(Worker):
    """``onset``: the first step in which it lies. ``arguments``: those of a ``Worker``."""

    def __init__(self, onset: int, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.onset = onset


class EquivocatingWorker(HostileWorker):
    """Answers one task twice: the second answer names another output under the same number."""

    _lie: bytes = b""
    _lied = False

    def _result(self, link: SeatLink, task: pb.Task) -> pb.Result:
        result = super()._result(link, task)
        if not self._lied and task.step >= self.onset:
            true = message_of(result.commitments[-1], FrameCommitment)
            other = replace(true, output_hash=bytes(byte ^ 255 for byte in true.output_hash))
            self._lie = to_wire(sign(self.context.key, self.context.domain, other))
        return result

    def _answer(self, link: SeatLink, stream: Stream, message: pb.ToSeat) -> None:
        super()._answer(link, stream, message)
        if self._lie and message.HasField("result"):
            second = pb.Result(dispatch=message.result.dispatch, commitments=[self._lie])
            self._lie, self._lied = b"", True
            super()._answer(link, stream, pb.ToSeat(result=second))


class ColludingWorker(HostileWorker):
    """Works like any other, until a verifier on its side has it replay another's frame: then it signs a falsified one,
    so that the other seems to have lied."""

    def _result(self, link: SeatLink, task: pb.Task) -> pb.Result:
        if task.forward != LIE or task.step < self.onset:
            return super()._result(link, task)
        module = self.runner.module
        true = module.flat.detach().clone()
        module.load_flat(true + STRENGTH * true.std() * torch.randn_like(true))
        try:
            return super()._result(link, task)
        finally:
            module.load_flat(true)


LIARS: Final[dict[str, type[HostileWorker]]] = {"equivocate": EquivocatingWorker, "collude": ColludingWorker}
"""By the name of the attack; all other attacks change what is computed."""
