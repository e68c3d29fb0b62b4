"""What a judge needs of others, live: a replay by another replica, a recompute by this seat."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from sentinel_market.check.confirm import Event
from sentinel_market.check.judge import Judge, Need
from sentinel_market.check.tolerance import Comparison
from sentinel_market.domain.messages import FrameCommitment, Signed
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.evidence.recompute import against_sequence
from verifier.context import SeatContext
from verifier.links.worker_server import WorkerSession
from verifier.work.answers import Answer, Counters, Held
from verifier.work.recompute import Recomputed, Recomputer
from verifier.work.replica_choice import ReplicaChoice

log = logging.getLogger("verifier")

Work = Callable[[WorkerSession, int, Held, int, Answer | None], Awaitable[Answer]]
"""(who, stage, microbatch, operation, the forward before) -> the answer. Raises PeerGone, ProtocolError."""


class Confirmer:
    """One driver's."""

    def __init__(
        self,
        context: SeatContext,
        choice: ReplicaChoice,
        recomputer: Recomputer,
        work: Work,
        on_lost: Callable[[WorkerSession, Exception], None],
    ) -> None:
        """``work`` has a replica do a piece of work again; ``on_lost`` hears where it does not."""
        self.context = context
        self.replay_micros = 0
        """Compute time of all replays of the run."""
        self._choice = choice
        self._recomputer = recomputer
        self._work = work
        self._on_lost = on_lost

    async def confirm(
        self, judge: Judge[Signed[FrameCommitment]], held: Held, answer: Answer, counters: Counters
    ) -> tuple[Answer | None, Recomputed | None]:
        """Get the judge of ``answer`` what it needs, until its verdict is final. Returns the replay and the recompute,
        where there were any."""
        others: list[WorkerSession] = []
        replay: Answer | None = None
        reference: Recomputed | None = None
        for need in judge.needs():
            if need is Need.SPOT_CHECK:
                judge.spot_check = await self.spot_check(held, answer, judge.drawn_sequence(len(held.tokens)))
            elif need is Need.REPLICAS:
                counters.confirmations += 1
                others = [s for s in self._choice.live(answer.stage) if s.slot.slot != answer.slot]
                judge.replicas = len(others)
            elif need is Need.REPLAY:
                judge.replay = replay = await self.replay(held, answer, others)
            elif need is Need.RECOMPUTE:
                counters.recomputes += 1
                judge.reference = reference = await self.recompute(held, answer)
            else:
                judge.precise = await self.recompute(held, answer, precise=True)
        counters.audits += any(one.event is Event.AUDIT for one in judge.history)
        return replay, reference

    async def spot_check(self, held: Held, answer: Answer, sequence: int) -> Comparison | None:
        """One sequence of an answer against this seat's recompute of it; None where the weights are gone."""
        found = await self.recompute(held, answer, slice(sequence, sequence + 1))
        if found is None:
            return None
        return against_sequence(answer.output, answer.gradient, found, sequence, self.context.tolerance)

    async def replay(self, held: Held, answer: Answer, others: list[WorkerSession]) -> Answer | None:
        """The same work by one of ``others``; None where it is lost."""
        session = self._choice.draw(others)
        try:
            replay = await self._work(session, answer.stage, held, answer.operation, None)
        except (PeerGone, ProtocolError) as error:
            self._on_lost(session, error)
            return None
        self.replay_micros += replay.compute_micros
        return replay

    async def recompute(
        self, held: Held, answer: Answer, part: slice = slice(None), *, precise: bool = False
    ) -> Recomputed | None:
        """The same work by this seat, of these sequences; None where the weights are gone."""
        step, stage = answer.commitments[0].message.step, answer.stage
        x, incoming = held.given(stage, answer.operation, self.context.shapes)
        try:
            return await self._recomputer.run(
                step, stage, x[part], None if incoming is None else incoming[part], precise=precise
            )
        except (PeerGone, ProtocolError) as error:
            log.warning("step %d stage %d cannot be recomputed: %s", step, stage, error)
            return None
