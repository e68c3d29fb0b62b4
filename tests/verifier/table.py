"""Seats that talk to each other without a network, and frames to accuse each other's workers of."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

from sentinel_market.check import audit
from sentinel_market.domain.cross_audit import FaultKind
from sentinel_market.errors import PeerGone
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.tensors import decode, encode
from tests.verifier.rig import OneSeat, Reply, small_mesh, tamper
from verifier.links import timeouts
from verifier.seat import Seat
from verifier.work.answers import Answer, Leaf, Offence

LAST, FIRST = 3, 0
"""Slots whose workers computed the material: of stage 1, which is the last, and of stage 0."""
Fault = tuple[FaultKind, str, int, bytes, bytes]
Hear = Callable[[str, pb.SeatMessage], Awaitable[pb.SeatMessage]]


@dataclass
class Material:
    """Frames that a driver upheld by a recompute (a forward, a loss, a backward), and one that it refuted. Good at any
    table: keys and weights of step 0 are the same everywhere."""

    right: list[Leaf]
    offence: Offence


def material(home: Path) -> Material:
    async def make() -> Material:
        async with OneSeat(home) as one:
            await one.with_workers(FIRST, LAST)
            driver, sessions, held = one.seat.driver, one.seat.worker_server.sessions, one.held()
            leaves, offences = list[Leaf](), list[Offence]()
            driver._on_offence = offences.append

            async def judged(slot: int, stage: int, operation: int, forward: Answer | None = None) -> Answer:
                answer = await driver._work(sessions[slot], stage, held, operation, forward)
                await driver._judge(held, answer)
                leaves.append(Leaf(answer.commitments[0], answer, held))
                return answer

            below = await judged(FIRST, 0, pb.FORWARD)
            held.go_up(0, below, packed=False)
            held.go_down(1, await judged(LAST, 1, pb.LOSS))
            await judged(FIRST, 0, pb.BACKWARD, below)
            tamper(one.mesh.workers[LAST], _wrong)
            await judged(LAST, 1, pb.LOSS)
            (offence,) = offences
            return Material(leaves[:3], offence)

    never, always = (lambda *_: False), (lambda *_: True)
    with (  # all by the same way
        patch.object(audit, "goes_straight_to_recompute", never),
        patch.object(audit, "is_audited", always),
        patch.object(audit, "is_spot_checked", never),
    ):
        return asyncio.run(make())


def _wrong(worker: Any, link: Any, message: pb.ToSeat) -> list[Any]:
    if message.WhichOneof("kind") == "result":
        message.result.output = encode(decode(message.result.output) * 1.05)
        Reply(worker, link, message.result).resign()
    return [message]


@dataclass
class Table:
    """``said``: (from, to, kind of message), as it was asked; ``faults``: by the seat that raised them. What a seat
    hears goes through ``hears[index]`` if there is one; ``away`` are not there."""

    home: Path

    def __post_init__(self) -> None:
        self.mesh = small_mesh(self.home, seats=4)
        self.seats = [self.mesh.seat(index) for index in range(self.mesh.spec.seats.num)]
        self.said: list[tuple[int, int, str]] = []
        self.faults: list[list[Fault]] = [[] for _ in self.seats]
        self.hears: dict[int, Hear] = {}
        self.away: set[int] = set()
        for index, seat in enumerate(self.seats):
            self._seat(index, seat)

    def _seat(self, index: int, seat: Seat) -> None:
        def on_fault(*fault: Any) -> None:
            self.faults[index].append(fault)

        async def ask(account: str, message: pb.SeatMessage, time_limit: float = 10.0) -> pb.SeatMessage:
            to = self.accounts.index(account)
            self.said.append((index, to, str(message.WhichOneof("kind"))))
            if to in self.away:
                raise PeerGone(f"seat {to} is away")
            hear = self.hears.get(to, self.seats[to].seat_messages.hear)
            try:
                async with timeouts.patience(time_limit):
                    return await hear(seat.context.account, message)
            except TimeoutError:
                raise PeerGone(f"seat {to} is late") from None

        seat.cosigner._on_fault = on_fault
        seat.peers.ask = ask  # type: ignore[method-assign]

    @property
    def accounts(self) -> list[str]:
        return [seat.context.account for seat in self.seats]

    def accusation(self, offence: Offence) -> pb.Accuse:
        """By seat 0."""
        return asyncio.run(self.seats[0].accusations._accusation(offence, self.home / "bundle"))
