"""A mesh of four seats that are killed, cut off and started again. Each outage begins at an entry, never at a time."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any

from sentinel_market.agreement.entries import Entry
from sentinel_market.agreement.state import JobState
from sentinel_market.chain.eip712 import number
from sentinel_market.domain.quote import stage_prices
from sentinel_market.errors import Fatal, PeerGone, PeerSlow
from sentinel_market.wire import relay_pb2 as pb
from tests.support.mesh import Mesh, job_toml
from verifier.links.worker_server import listen
from verifier.seat import Seat

STEPS = 6


class Outages(Mesh):
    """With two replicas no work is replayed, so every run has the same losses, up to rounding."""

    def __init__(self, home: Path, **job: Any) -> None:
        usual = {"steps": STEPS, "stages": 2, "layers": 2, "replicas": 2, "microbatches": 4, "seats": 4}
        super().__init__(job_toml(**usual | job), home)
        self.runs: dict[int, asyncio.Task[None]] = {}
        self.errors: dict[int, str] = {}
        self.said: list[Entry] = []
        self.cut: dict[tuple[int, int], type[PeerGone]] = {}
        """(from, to) -> how calls fail."""
        self.on_entry: Callable[[Entry], None] = lambda _entry: None
        """Called when an entry is on its seat's disk, and not sent yet."""

    def play(self, story: Callable[[], Awaitable[None]] | None = None) -> None:
        """Until the story is told, and every seat that runs has ended."""

        async def run() -> None:
            try:
                await self.start_all()
                if story is not None:
                    await story()
                await asyncio.gather(*self.runs.values())
            finally:
                await self.close()

        asyncio.run(run())

    async def start_all(self) -> None:
        for index in range(self.spec.seats.num):
            await self.start(index)
        for slot in self.holders:
            self.start_worker(slot)

    async def start(self, index: int) -> Seat:
        """A new process of a seat, on another port."""
        seat = self.seat(index)
        self.seats[index : index + 1] = [seat]
        send, ask = seat.consensus.send, seat.peers.ask

        def noted(wire: pb.Entry) -> None:
            self.said.append(Entry.of(wire))
            self.on_entry(self.said[-1])
            send(wire)

        async def over_the_line(account: str, message: pb.SeatMessage, time_limit: float = 10.0) -> pb.SeatMessage:
            if failure := self.cut.get((index, seat.context.index_of(account))):
                raise failure("the line is cut")
            return await ask(account, message, time_limit)

        async def run() -> None:
            try:
                await seat.run()
            except Fatal as error:
                self.errors[index] = str(error)

        seat.consensus.send, seat.peers.ask = noted, over_the_line  # type: ignore[method-assign]
        server, port = listen("127.0.0.1", 0)
        await seat.start(server, port)
        self.endpoints[seat.context.account] = f"127.0.0.1:{port}"
        self.runs[index] = asyncio.create_task(run())
        return seat

    def cut_off(self, index: int, others: Iterable[int] = range(4), failure: type[PeerGone] = PeerSlow) -> None:
        for other in others:
            self.cut[index, other] = self.cut[other, index] = failure

    async def cut_at(self, index: int, kind: str, step: int, failure: type[PeerGone] = PeerSlow) -> None:
        """Returns when the seat has signed such an entry, in this step or later. The entry reaches nobody."""
        reached = asyncio.Event()

        def look(entry: Entry) -> None:
            if (entry.seat, entry.kind) == (index, kind) and entry.head.step >= step and not reached.is_set():
                self.cut_off(index, failure=failure)
                reached.set()

        self.on_entry = look
        await reached.wait()

    async def kill(self, *indexes: int) -> None:
        """Without a goodbye. Only the disk is left."""
        runs = [self.runs.pop(index) for index in indexes]
        for run in runs:
            run.cancel()
        await asyncio.gather(*runs, return_exceptions=True)
        await asyncio.gather(*(self.seats[index].close() for index in indexes))
        self.cut.clear()

    async def until(self, holds: Callable[[], object]) -> None:
        while not holds():
            assert not all(run.done() and not run.result() for run in self.runs.values()), self.errors
            await asyncio.sleep(0.01)

    @property
    def state(self) -> JobState:
        """Of the seat that is furthest."""
        return max((seat.consensus.state for seat in self.seats), key=lambda state: state.step)

    @property
    def losses(self) -> list[object]:
        told = {str(one["step"]): one["loss"] for events in self.events for one in events.steps if "loss" in one}
        return [told[str(step)] for step in range(self.state.trained)]

    def require_sound(self, liar: int | None = None) -> None:
        """The run has ended, all logs agree, no honest seat signed twice, and workers are paid once for each step."""
        state, contents = self.state, defaultdict(set)
        assert state.record is not None and state.record.last and self.errors.keys() <= {liar}, self.errors
        logs = [[one.block for one in self.records(index)] for index in range(self.spec.seats.num)]
        assert all(one == max(logs, key=len)[: len(one)] for one in logs)
        for entry in (one for one in self.said if one.seat != liar):
            contents[entry.seat, number(entry.head)].add(entry.head.content)
        assert all(len(one) == 1 for one in contents.values())
        assert {seat for _, seat in self.court.of_seats} <= {liar}
        paid = sum(amount for account, amount in state.pay.items() if account not in state.accounts)
        assert paid == state.trained * self.spec.training.microbatches * sum(stage_prices(self.spec))
