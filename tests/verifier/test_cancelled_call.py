"""gRPC can turn a cancellation into an error of the call. A loop that tries again would then never end."""

from __future__ import annotations

import asyncio
from pathlib import Path

from sentinel_market.chain.local import free_port
from sentinel_market.wire import relay_pb2 as pb
from tests.verifier.rig import small_mesh


def test_a_call_to_a_dead_seat_can_be_cancelled_at_any_moment(tmp_path: Path) -> None:
    mesh = small_mesh(tmp_path, seats=4)
    seat = mesh.seat(0)
    dead = seat.context.seats[1].account
    mesh.endpoints[dead] = f"127.0.0.1:{free_port()}"

    async def story() -> None:
        for attempt in range(150):
            call = asyncio.create_task(seat.peers.ask(dead, pb.SeatMessage(sync=pb.Sync())))
            for _ in range(attempt % 30):
                await asyncio.sleep(0)
            in_time = call.cancel()
            await asyncio.gather(call, return_exceptions=True)
            assert call.cancelled() == in_time
        await seat.close()

    asyncio.run(story())
