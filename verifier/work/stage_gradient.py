"""Whole stage gradients: every backward of a replica's accepted set recomputed, added up, held against its sum."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

import torch

from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.domain.messages import FrameCommitment, Signed, StageGradient
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.evidence.gradient import (
    MAX_BACKWARDS,
    MAX_BUNDLE_BYTES,
    Facts,
    RunningSum,
    SummedBackward,
    judge_sum,
    problem_of,
)
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import from_wire, to_wire
from sentinel_market.wire.tensors import decode
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.work.answers import Accepted, Held
from verifier.work.driver import Driver
from verifier.work.recompute import Recomputer
from verifier.work.reviewer import Reviewer

log = logging.getLogger("verifier")


@dataclass(frozen=True)
class GradientOffence:
    """A stage gradient that this seat's own recompute of the whole sum refuted, and all that proves it."""

    signed: Signed[StageGradient]
    backwards: tuple[SummedBackward, ...]
    submitted: torch.Tensor
    screening: Verdict
    verdict: Verdict
    step: int

    @property
    def reason(self) -> str:
        """For people."""
        return f"{self.verdict.reason}; stage gradient of step {self.step}: {self.screening.reason}"[:500]


@dataclass(frozen=True)
class Whole:
    """What a whole recompute said. ``backwards`` None: more than a bundle holds, so nobody can be shown."""

    verdict: Verdict
    backwards: tuple[SummedBackward, ...] | None
    unserved_by: str = ""
    """The account of the driver whose inputs could not be recomputed."""


class StageGradients:
    """Asks drivers and reviewers for what they hold, and answers when others ask."""

    def __init__(
        self,
        context: SeatContext,
        peers: PeerClient,
        recomputer: Recomputer,
        driver: Driver,
        reviewer: Reviewer,
        data_hashes: Callable[[int, int], frozenset[bytes]],
    ) -> None:
        """``driver``, ``reviewer``: this seat's own. ``data_hashes`` as in ``Cosigner``."""
        self.context = context
        self._peers = peers
        self._recomputer = recomputer
        self._driver, self._reviewer = driver, reviewer
        self._data_hashes = data_hashes

    async def judge(
        self, signed: Signed[StageGradient], submitted: torch.Tensor, parts: Iterable[tuple[str, pb.AcceptedSet]]
    ) -> Whole:
        """Recompute the sum over ``parts``, (driver account, what it accepted), in the order of the accepted set.
        INCONCLUSIVE where neither a driver nor its reviewers serve inputs that hold together."""
        message = signed.message
        stage = self.context.stage_of(message.slot)
        total = RunningSum(submitted.numel())
        kept: list[SummedBackward] = []
        size = submitted.nbytes + submitted.nbytes  # the weights are as large
        for account, accepted in parts:
            for commitment in accepted.commitments:
                try:
                    one = await self._fetch(account, message, commitment)
                    await self._recomputer.add_gradient(message.step, stage, one.input, one.incoming, total)
                except (PeerGone, ProtocolError, ValueError, RuntimeError, IndexError) as error:
                    log.warning("step %d slot %d: seat %s: %s", message.step, message.slot, account, error)
                    reason = f"the whole sum cannot be recomputed: seat {account}: {error}"[:300]
                    return Whole(Verdict(VerdictKind.INCONCLUSIVE, reason), None, account)
                size += one.nbytes
                if size <= MAX_BUNDLE_BYTES:
                    kept.append(one)
        verdict, _ = judge_sum(submitted, total, self.context.tolerance)
        fits = size <= MAX_BUNDLE_BYTES and len(kept) <= MAX_BACKWARDS
        if verdict.kind is VerdictKind.VIOLATION and fits:
            precise = RunningSum(submitted.numel())
            for one in kept:
                await self._recomputer.add_gradient(message.step, stage, one.input, one.incoming, precise, precise=True)
            verdict, _ = judge_sum(submitted, total, self.context.tolerance, precise)
        return Whole(verdict, tuple(kept) if fits else None)

    async def _fetch(self, account: str, gradient: StageGradient, commitment: bytes) -> SummedBackward:
        """From the driver ``account``, or else from its reviewers: a liar must not be able to shield a friend's sum.
        Raises PeerGone, ProtocolError."""
        try:
            return await self._fetch_from(account, account, gradient, commitment)
        except (PeerGone, ProtocolError):
            for reviewer in await self._reviewer.wait_for_reviews(account, commitment):
                with suppress(PeerGone, ProtocolError):
                    return await self._fetch_from(reviewer, account, gradient, commitment)
            raise

    async def _fetch_from(self, source: str, driver: str, gradient: StageGradient, commitment: bytes) -> SummedBackward:
        """From the seat ``source``, which may be this one. Checked as a replay of the evidence would."""
        c, query = self.context, pb.HeldQuery(step=gradient.step, commitment=commitment)
        if source == c.account:
            answer = self.serve(query)
        else:
            answer = (await self._peers.ask(source, pb.SeatMessage(held_query=query))).held_answer
        one = self._open(answer, c.stage_of(gradient.slot))
        facts = Facts(
            c.domain,
            c.config.dim,
            c.num_stages,
            c.num_replicas,
            {slot.slot: slot.hot_key for slot in c.slots.values()},
            self._data_hashes(gradient.step, one.commitment.message.microbatch),
        )
        if one.commitment.message.verifier != driver:
            raise ProtocolError("held", f"a backward for {one.commitment.message.verifier}")
        problem = await asyncio.to_thread(problem_of, one, gradient, facts)
        if problem:
            raise ProtocolError("held", f"a backward that proves nothing: {problem}")
        if one.commitment.digest != commitment:
            raise ProtocolError("held", "another backward than the one asked for")
        return one

    def _open(self, answer: pb.HeldAnswer, stage: int) -> SummedBackward:
        c = self.context
        first, last = stage == 0, stage == c.num_stages - 1
        tokens, activation = c.shapes.tokens, c.shapes.activation
        return SummedBackward(
            commitment=read_frame(c, answer.backward),
            input=decode(
                answer.input,
                shape=tokens if first else c.shapes.stage_input,
                dtype=torch.int64 if first else torch.float32,
            ),
            incoming=decode(
                answer.incoming,
                shape=tokens if last else activation,
                dtype=torch.int64 if last else torch.float32,
            ),
            upstream=None if first else read_frame(c, answer.upstream),
            downstream=None if last else read_frame(c, answer.downstream),
            sketch_hash=None if last else answer.sketch_hash,
        )

    def serve(self, query: pb.HeldQuery) -> pb.HeldAnswer:
        """What this seat holds of a backward that it drove or reviewed. ProtocolError("held") when it does not."""
        entry, held = self._holding(query)
        answer = pb.HeldAnswer(
            backward=to_wire(entry.signed), input=held.inputs[entry.stage], incoming=held.incoming[entry.stage]
        )
        if entry.stage > 0:
            answer.upstream = to_wire(held.upstream[entry.stage])
        if entry.stage < self.context.num_stages - 1:
            below = held.downstream[entry.stage]
            answer.downstream = to_wire(below.signed)
            answer.sketch_hash = below.sketch_hash
        return answer

    def _holding(self, query: pb.HeldQuery) -> tuple[Accepted, Held]:
        """A backward that this seat accepted in this step, and what it was made from."""
        if reviewed := self._reviewer.backwards.get(query.commitment):
            return reviewed
        for entry in self._driver.accepted:
            if entry.digest == query.commitment and entry.signed.message.step == query.step:
                for held in self._driver.held:
                    if held.microbatch == entry.microbatch:
                        return entry, held
        name = query.commitment.hex()[:16]
        raise ProtocolError("held", f"commitment {name} of step {query.step} is not held here")


def read_frame(context: SeatContext, data: bytes) -> Signed[FrameCommitment]:
    """A commitment as seats show it to each other, signed by whomever: whose it should be is asked later. A slot that
    the job has not is ProtocolError("held")."""
    signed = from_wire(context.domain, data, FrameCommitment)
    if signed.message.slot not in context.slots:
        raise ProtocolError("held", f"job {context.job_id} has no slot {signed.message.slot}")
    return signed
