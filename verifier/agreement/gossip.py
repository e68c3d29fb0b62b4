"""Spreads entries and decided steps among the seats, and finds out which seats answer."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import TypeVar

from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.ports import SeatInfo
from sentinel_market.wire import relay_pb2 as pb
from verifier.agreement.consensus import Consensus
from verifier.context import SeatContext
from verifier.links import timeouts
from verifier.links.message_sizes import block_bytes
from verifier.links.peer_client import PeerClient, Silence
from verifier.tasks import Signal

log = logging.getLogger("verifier")

_M = TypeVar("_M", pb.Entry, pb.Decided)
PULL_SECONDS = 2.0
RETRY_SECONDS = 0.5
FIRST_SECONDS = 120.0
"""How long the first step waits for a seat that was never heard."""
FLUSH_SECONDS = 60.0
"""How long a seat that ends waits to send its last entries."""
STEPS_AT_ONCE = 256


class Gossip:
    """One loop for each other seat, so that a slow one delays nobody else."""

    def __init__(self, context: SeatContext, peers: PeerClient, consensus: Consensus) -> None:
        self._context, self._peers, self._consensus = context, peers, consensus
        self._unsent: dict[int, list[pb.Entry]] = {seat.index: [] for seat in context.others}
        self._signal = Signal()
        self._steps: dict[int, int] = {}
        """The step that each seat named in its last answer to a pull."""
        self._ahead: set[int] = set()
        """Seats that have shown a later step since the last pull."""
        self._abstaining: set[int] = set()
        consensus.send = self._send

    @property
    def missing(self) -> set[int]:
        """Seats that cannot take part now: they do not answer, or they do not vote."""
        return self._abstaining | {seat.index for seat in self._context.others if seat.account in self._peers.silent}

    async def run(self) -> None:
        """Until it is cancelled."""
        async with asyncio.TaskGroup() as group:
            for seat in self._context.others:
                group.create_task(self._talk_to(seat))

    async def flush(self) -> None:
        """Wait until all own entries are sent, or could not be."""
        with suppress(TimeoutError):  # a loop that has fetched steps waits for this seat to take them
            async with asyncio.timeout(FLUSH_SECONDS):
                await self._signal.until(
                    lambda: not any(self._unsent[one] for one in self._unsent.keys() - self.missing)
                )

    def answer(self, sender: int, question: pb.Sync) -> pb.Sync:
        """Take another seat's entries, and give it what it lacks. Raises ProtocolError."""
        consensus, step = self._consensus, self._consensus.state.step
        for wire in question.entries:
            consensus.receive(wire)
        answer = pb.Sync(step=step, abstains=consensus.abstains)
        if question.step > step + 1 or (question.step > step and consensus.rounds.decision() is None):
            self._ahead.add(sender)
            self._signal.fire()
        elif question.pull and question.step < step:
            answer.decided.extend(self._one_message(islice(consensus.log.decided(question.step), STEPS_AT_ONCE)))
        elif question.pull and question.step == step:
            held = set(question.held)
            lacking = [one for name, one in consensus.pool.by_name.items() if name not in held]
            # Small ones first: a liar's large entries must not keep the votes from getting through.
            answer.entries.extend(self._one_message(sorted((one.wire for one in lacking), key=pb.Entry.ByteSize)))
        return answer

    def _send(self, wire: pb.Entry) -> None:
        for unsent in self._unsent.values():
            unsent.append(wire)
        self._signal.fire()

    async def _talk_to(self, seat: SeatInfo) -> None:
        unsent, next_pull = self._unsent[seat.index], 0.0
        silence = Silence(FIRST_SECONDS if self._consensus.state.step == 0 else None)
        while True:
            pull = timeouts.now() >= next_pull or seat.index in self._ahead
            if not pull and not unsent:
                await self._signal.wait(next_pull - timeouts.now())
                continue
            entries = self._one_message(unsent)
            try:
                await self._exchange(seat, entries, pull=pull)
            except (PeerGone, ProtocolError) as error:
                unsent.clear()  # it pulls them when it is back
                self._peers.unreached.add(seat.account)
                if silence.is_over(error) and seat.account not in self._peers.silent:
                    log.warning("seat %d does not answer (%s)", seat.index, error)
                    self._peers.silent.add(seat.account)
                next_pull = 0.0
                await asyncio.sleep(RETRY_SECONDS)
            else:
                del unsent[: len(entries)]
                self._peers.unreached.discard(seat.account)
                self._peers.silent.discard(seat.account)
                silence, next_pull = Silence(), timeouts.now() + PULL_SECONDS if pull else next_pull
            self._signal.fire()

    async def _exchange(self, seat: SeatInfo, entries: list[pb.Entry], *, pull: bool) -> None:
        consensus, step = self._consensus, self._consensus.state.step
        self._ahead.discard(seat.index)
        question = pb.Sync(step=step, entries=entries, pull=pull, held=list(consensus.pool.by_name) if pull else [])
        answer = (await self._peers.ask(seat.account, pb.SeatMessage(sync=question))).sync
        (self._abstaining.add if answer.abstains else self._abstaining.discard)(seat.index)
        for wire in answer.entries:
            consensus.receive(wire)
        for number, decided in enumerate(answer.decided, step):
            consensus.receive_decided(number, decided)
        if answer.decided:
            await consensus.signal.until(lambda: consensus.state.step >= step + len(answer.decided))
            self._ahead.add(seat.index)
        if pull:
            self._steps[seat.index] = answer.step
            self._end_abstention()

    def _end_abstention(self) -> None:
        """A seat that has lost its log learns in which steps it can have signed.

        If it signed in step s, a quorum had reached step s - 1. Any quorum of the others includes an honest one of
        those. So when a quorum of the others is at step t or below, s is at most t + 1."""
        consensus, step = self._consensus, self._consensus.state.step
        if consensus.votes_from is None and sum(one <= step for one in self._steps.values()) >= self._context.quorum:
            consensus.vote_from(step + 2)

    def _one_message(self, items: Iterable[_M]) -> list[_M]:
        """As many as fit into one message, and at least one."""
        chosen: list[_M] = []
        size = 0
        for item in items:
            size += item.ByteSize()
            if chosen and size > block_bytes(self._context):
                break
            chosen.append(item)
        return chosen
