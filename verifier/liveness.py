"""What a run waits for and what ends it from outside: workers, a seat that falls silent. And which of several errors
it was."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from sentinel_market.errors import Fatal, PeerGone, ProtocolError
from sentinel_market.ports import SeatInfo
from sentinel_market.wire import relay_pb2 as pb
from verifier.context import SeatContext
from verifier.links import timeouts
from verifier.links.peer_client import PeerClient, Silence
from verifier.links.worker_server import WorkerServer

E = TypeVar("E", bound=Exception)
LOOK_SECONDS = 2.0
AGAIN_SECONDS = 0.5
"""After a seat did not answer."""
PING_SECONDS = 3.0
FIRST_SECONDS = 120.0
"""How long a seat may be silent before it was ever heard."""


async def watch_others(context: SeatContext, peers: PeerClient, ping: Callable[[], pb.SeatMessage]) -> None:
    """Ping the others; one that is dead stops the run within ten seconds, one that is silent within a good minute:
    Fatal names it and its stages. Each is watched by itself, so that one which answers slowly makes no other look
    silent."""
    async with asyncio.TaskGroup() as group:
        for seat in context.others:
            group.create_task(_watch(context, peers, ping, seat))
        await asyncio.Event().wait()  # a seat alone has nobody to watch, and its run goes on all the same


async def _watch(context: SeatContext, peers: PeerClient, ping: Callable[[], pb.SeatMessage], seat: SeatInfo) -> None:
    silence = Silence(FIRST_SECONDS)
    while True:
        try:
            await peers.ask(seat.account, ping(), time_limit=PING_SECONDS)
            silence, pause = Silence(), LOOK_SECONDS
        except (PeerGone, ProtocolError) as error:
            if silence.is_over(error):
                stages = ", ".join(map(str, context.stages_of(seat.index))) or "none"
                raise Fatal(
                    f"seat {seat.index} ({seat.account}) stopped answering ({error}); it held stages {stages}. "
                    "The run stops: the last signed record is paid, the rest is refunded"
                ) from error
            pause = AGAIN_SECONDS
        await asyncio.sleep(pause)


async def workers_ready(context: SeatContext, worker_server: WorkerServer) -> None:
    """Until every claimed slot is ready here, or each stage has one and the others had time to start."""
    covered_since = 0.0
    while True:
        ready = [session for session in worker_server.sessions.values() if session.ready is not None]
        claimed = sum(int(slot.hot_key, 16) != 0 for slot in context.slots.values())
        now = timeouts.now()
        if len({session.stage for session in ready}) == context.num_stages:
            covered_since = covered_since or now
            if len(ready) >= claimed or now - covered_since > 10.0 + context.pace.start:
                return
        await asyncio.sleep(0.05)


def is_peer_gone(task: asyncio.Task[None]) -> bool:
    """Whether a call to another seat is what ended it."""
    error = None if task.cancelled() else task.exception()
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return isinstance(error, PeerGone)


def first_of(group: BaseExceptionGroup[E]) -> E:
    """The first error of a group of groups."""
    for error in group.exceptions:
        return first_of(error) if isinstance(error, BaseExceptionGroup) else error
    raise AssertionError("an exception group is never empty")
