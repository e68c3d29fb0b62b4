"""Verifiers that lie, to try out what protects workers from them. Local test chains only.

``frame``: accuse an honest worker once, of a frame that it computed right. Where another replica of its stage is on the
same side, that one signs a falsified answer to the same task, and the recompute is forged to agree with it; else it is
scaled a little. Nothing but an own recompute tells it from the truth. ``vouch``: say yes to whatever is said against
that worker.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import torch

from lab.attacks.collusion import LIE
from sentinel_market.agreement.state import JobState
from sentinel_market.check.confirm import Event, decide
from sentinel_market.check.tolerance import Tolerance, refuted_by
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.evidence import Happened, Recomputed
from sentinel_market.wire import relay_pb2 as pb
from verifier.audits.work_proof import WIDTH
from verifier.cases.cosigner import Cosigner
from verifier.seat import Seat
from verifier.work.answers import Answer, Leaf, Offence

log = logging.getLogger("verifier")

GRUDGES: Final = ("frame", "vouch")


@dataclass(frozen=True, kw_only=True)
class Grudge:
    """What a hostile seat has against whom. ``attack``: one of ``GRUDGES``. ``onset``: the first step in which it may
    accuse."""

    attack: str
    slot: int
    onset: int = 0


class VouchingCosigner(Cosigner):
    """Says yes to anything that is said against the worker of ``slot``, and looks at nothing."""

    slot = -1

    async def _judge(self, accuser: str, accuse: pb.Accuse) -> tuple[torch.Tensor, bool]:
        return (torch.zeros(WIDTH), True) if accuse.slot == self.slot else await super()._judge(accuser, accuse)


class HostileSeat(Seat):
    """A seat like any other, until it comes to one worker."""

    cosigner_type = VouchingCosigner
    accused = False
    _confirmed: tuple[Leaf, Answer] | None = None
    """What another replica signed against the worker."""

    def __init__(self, grudge: Grudge, *arguments: Any) -> None:
        """``arguments``: those of a ``Seat``."""
        super().__init__(*arguments)
        self.grudge = grudge
        assert isinstance(self.cosigner, VouchingCosigner)
        self.cosigner.slot = grudge.slot
        self._drive = self.driver.drive
        self.driver.drive = self._drive_and_plot  # type: ignore[method-assign]

    def _frames(self, step: int) -> list[Leaf]:
        """Of the worker, where its time has come."""
        if self.grudge.attack != "frame" or self.accused or step < self.grudge.onset:
            return []
        return [one for one in self.driver.leaves.values() if one.answer.slot == self.grudge.slot]

    async def _drive_and_plot(self) -> None:
        await self._drive()
        forwards = (leaf for leaf in self._frames(self.step) if leaf.answer.operation == pb.FORWARD)
        if (leaf := next(forwards, None)) is not None:
            self._confirmed = await self._confirmation(leaf)

    async def _confirmation(self, leaf: Leaf) -> tuple[Leaf, Answer] | None:
        """The falsified answer of the first replica that gives one."""
        answer, slot = leaf.answer, leaf.answer.slot
        for session in self.driver.choice.live(answer.stage):
            if session.slot.slot == slot:
                continue
            with suppress(PeerGone, ProtocolError):
                replay = await self.driver.ask(session, answer.stage, leaf.held, pb.FORWARD, LIE)
                if refuted_by(answer.against(replay, self.context.tolerance)) is not None:
                    log.warning("slot %d confirms that slot %d lied", session.slot.slot, slot)
                    return leaf, replay
        return None

    def _commit(self, decided: pb.Decided, after: JobState) -> None:
        step = self.step
        super()._commit(decided, after)
        frames = self._frames(step)
        if not frames:
            return
        offence = self._agreed(step) or false_offence(frames[0], self.context.tolerance)
        self.accused = True
        log.warning("step %d: accusing slot %d of what it did not do", step, self.grudge.slot)
        self.accusations.on_offence(offence)

    def _agreed(self, step: int) -> Offence | None:
        """The offence that a right frame would be, were the other replica's answer true."""
        if self._confirmed is None:
            return None
        leaf, replay = self._confirmed
        assert replay.output is not None, "a forward has one"
        forged = Recomputed(replay.output)
        refuted = refuted_by(leaf.answer.against(forged, self.context.tolerance))
        assert refuted is not None, "so it was chosen"
        signed, found = refuted
        history = (
            Happened(Event.AUDIT),
            Happened(Event.REPLAY_DISAGREES, replay.slot, found),
            Happened(Event.RECOMPUTE_DISAGREES, comparison=found),
        )
        reason = decide([one.event for one in history]).reason
        return Offence(
            leaf.answer, signed, leaf.held, forged, found, None, reason, step, history=history, replays=(replay,)
        )


def false_offence(leaf: Leaf, tolerance: Tolerance) -> Offence:
    """The offence that a right frame would be, were the true result 3 % larger."""
    answer = leaf.answer
    output, gradient, sketch = (
        None if one is None else 1.03 * one for one in (answer.output, answer.gradient, answer.sketch)
    )
    forged = Recomputed(torch.empty(0) if output is None else output, gradient, sketch)
    refuted = refuted_by(answer.against(forged, tolerance))
    assert refuted is not None, "3 % are beyond every tolerance"
    signed, found = refuted
    return Offence(answer, signed, leaf.held, forged, found, None, "the recompute disagrees", signed.message.step)
