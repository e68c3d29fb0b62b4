"""Looks again at a frame that another seat accepted.

A driver first shows what the frame was made from; the auditor recomputes, signs a proof of that, and only for the proof
gets what the worker returned. What does not come, or does not hold together, is the driver's fault; what holds together
and is wrong is a case against the worker.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial

import torch

from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.domain.cross_audit import Draw, Outcome
from sentinel_market.domain.ids import BACKWARD
from sentinel_market.domain.messages import FrameCommitment, Signed
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.evidence.bundle import Bundle
from sentinel_market.evidence.dispatch import signing_slots
from sentinel_market.evidence.recompute import FrameContent, judge
from sentinel_market.evidence.replay import Known, admissibility
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.tensors import decode
from verifier.audits.work_proof import proof_of, sign_proof
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.work.recompute import Recomputer
from verifier.work.stage_gradient import read_frame
from verifier.work.weights import WeightsStore

log = logging.getLogger("verifier")

SERVE_SECONDS = 20.0
"""T_serve: how long an accused seat has for each of an auditor's questions."""


@dataclass(frozen=True)
class AuditOffence:
    """A frame that another seat accepted and that this seat's own recompute refuted, with all that proves it."""

    signed: Signed[FrameCommitment]
    bundle: Bundle

    @property
    def step(self) -> int:
        """In which the frame was made."""
        return self.signed.message.step


@dataclass(frozen=True)
class Found:
    """What came of a draw. ``offence``: against the worker, when a frame is wrong. ``truth``: this seat's own recompute
    of the frame."""

    outcome: Outcome
    reason: str
    offence: AuditOffence | None = None
    truth: FrameContent | None = None
    precise: Callable[[], Awaitable[FrameContent]] | None = None
    """Computes ``truth`` again in fp64."""


class Auditor:
    """One a seat. It keeps no state."""

    def __init__(
        self,
        context: SeatContext,
        peers: PeerClient,
        weights: WeightsStore,
        recomputer: Recomputer,
        data_hashes: Callable[[int, int], frozenset[bytes]],
    ) -> None:
        """``data_hashes`` as in ``Cosigner``."""
        self.context = context
        self._peers = peers
        self._weights = weights
        self._recomputer = recomputer
        self._data_hashes = data_hashes

    async def look(self, draw: Draw) -> Found:
        """The whole audit of a draw, whoever was drawn for it. Never raises for what others did."""
        try:
            return await self._frame(draw)
        except (PeerGone, ProtocolError, ValueError, RuntimeError, IndexError) as error:
            if getattr(error, "code", "") in ("held", "weights") and draw.step not in self._weights.hashes:
                return _too_late(draw)
            return Found(Outcome.UNSERVED, f"seat {draw.accused}: {error}"[:300])

    async def _frame(self, draw: Draw) -> Found:
        c, hashes = self.context, self._weights.hashes.get(draw.step)
        if hashes is None:
            return _too_late(draw)
        shown = await self._ask(draw, pb.AuditQuery(step=draw.step, commitment=draw.subject))
        bundle = self._shown(draw, shown)
        message = bundle.commitment.message
        if message.weights_hash != hashes[bundle.stage]:
            raise ProtocolError("audit", "the frame was made from other weights than the record's")
        try:
            bundle = replace(bundle, weights=await self._weights.flat(draw.step, bundle.stage))
            self._hold(bundle, "output hash")
            truth = await self._recompute(bundle)
        except PeerGone as error:  # the stage's keepers should serve weights, not the accused
            return Found(Outcome.UNCLEAR, f"the weights of step {draw.step} cannot be got: {error}"[:300])
        if draw.step not in self._weights.hashes:
            return _too_late(draw)
        work, signed = sign_proof(c, draw.step, draw.subject, proof_of(truth, c.account, draw.subject))
        query = pb.AuditQuery(step=draw.step, commitment=draw.subject, work=work, signature=signed)
        bundle = self._returned(bundle, await self._ask(draw, query))
        self._hold(bundle, "")
        claimed = FrameContent(bundle.output, bundle.sketch)
        precise = partial(self._recompute, bundle, precise=True)
        verdict, _ = judge(claimed, truth, c.tolerance)
        if verdict.kind is VerdictKind.VIOLATION:
            verdict, _ = judge(claimed, truth, c.tolerance, await precise())
        if verdict.kind is VerdictKind.ACCEPT:
            return Found(Outcome.AGREES, verdict.reason, truth=truth, precise=precise)
        if verdict.kind is VerdictKind.INCONCLUSIVE:
            return Found(Outcome.UNCLEAR, verdict.reason, truth=truth)
        reason = f"cross-audit of a frame that seat {draw.accused} accepted: {verdict.reason}"[:500]
        bundle = replace(
            bundle,
            verdict=Verdict(VerdictKind.VIOLATION, reason),
            recompute=truth.output,
            recompute_sketch=truth.sketch,
        )
        return Found(Outcome.WRONG, reason, AuditOffence(bundle.commitment, bundle), truth)

    async def _ask(self, draw: Draw, query: pb.AuditQuery) -> pb.AuditAnswer:
        message = pb.SeatMessage(audit_query=query)
        return (await self._peers.insist(draw.accused, message, SERVE_SECONDS)).audit_answer

    def _shown(self, draw: Draw, shown: pb.AuditAnswer) -> Bundle:
        """The frame without what was returned. ProtocolError when it is not the one that was drawn."""
        c = self.context
        commitment = read_frame(c, shown.frame)
        message = commitment.message
        stage = c.stage_of(message.slot)
        if commitment.digest != draw.subject:
            raise ProtocolError("audit", "another frame than the one asked for")
        if message.verifier != draw.accused or message.step != draw.step:
            raise ProtocolError("audit", f"a frame for seat {message.verifier} in step {message.step}")
        last = c.num_stages - 1
        backward = message.direction == BACKWARD
        upstream = [] if stage == 0 else [read_frame(c, shown.upstream)]
        incoming = None
        if backward or stage == last:
            shape = c.shapes.tokens if stage == last else c.shapes.activation
            incoming = decode(shown.incoming, shape=shape, dtype=torch.int64 if stage == last else torch.float32)
        if backward and stage < last:
            upstream.append(read_frame(c, shown.downstream))
        first = stage == 0
        return Bundle(
            domain=c.domain,
            model=c.config,
            num_stages=c.num_stages,
            num_replicas=c.num_replicas,
            commitment=commitment,
            upstream=tuple(upstream),
            incoming_sketch_hash=shown.sketch_hash if backward and stage < last else None,
            policy=c.policy,
            tolerance=c.tolerance,
            screening=Verdict(VerdictKind.ACCEPT, "accepted by its driver"),
            verdict=Verdict(VerdictKind.ACCEPT, "drawn for a cross-audit"),
            input=decode(
                shown.input,
                shape=c.shapes.tokens if first else c.shapes.stage_input,
                dtype=torch.int64 if first else torch.float32,
            ),
            incoming=incoming,
        )

    def _returned(self, bundle: Bundle, answer: pb.AuditAnswer) -> Bundle:
        c = self.context
        backward = bundle.commitment.message.direction == BACKWARD
        shape = c.shapes.tokens if bundle.stage == c.num_stages - 1 and not backward else c.shapes.activation
        output = None
        if not (backward and bundle.stage == 0):
            output = decode(answer.output, shape=shape, dtype=torch.float32)
        sketch = decode(answer.sketch, shape=(64,), dtype=torch.float32) if backward else None
        return replace(bundle, output=output, sketch=sketch)

    def _hold(self, bundle: Bundle, without: str) -> None:
        """Raises ProtocolError unless everything holds together; ``without``: the check that cannot be made yet."""
        message = bundle.commitment.message
        known = Known(
            domain=self.context.domain,
            signers={slot: self.context.hot_key_of(slot, nonce) for slot, nonce in signing_slots(bundle)},
            data_hashes=self._data_hashes(message.step, message.microbatch),
        )
        failed = [one for one in admissibility(bundle, known) if not one.ok and one.name != without]
        if failed:
            raise ProtocolError("audit", "; ".join(f"{one.name}: {one.text}" for one in failed)[:300])

    async def _recompute(self, bundle: Bundle, *, precise: bool = False) -> FrameContent:
        message = bundle.commitment.message
        # With the weights that are in hand: the store may have dropped them meanwhile.
        found = await self._recomputer.run(
            message.step, bundle.stage, bundle.input, bundle.incoming, bundle.weights, precise
        )
        return found.frame(message.direction)


def _too_late(draw: Draw) -> Found:
    """This seat is steps behind with its audits. By now the accused may have dropped, too, what it is asked for."""
    return Found(Outcome.UNCLEAR, f"the weights of step {draw.step} are gone")
