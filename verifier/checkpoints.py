"""Checkpoints go to the coordinator beside the steps. So the run goes on while the coordinator is away."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from functools import partial
from typing import TYPE_CHECKING

from sentinel_market.agreement.state import JobState
from sentinel_market.errors import SentinelError
from sentinel_market.models.evaluate import evaluate
from sentinel_market.waiting import until_async
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.tensors import Data
from verifier.tasks import Tasks

if TYPE_CHECKING:
    from verifier.seat import Seat

log = logging.getLogger("verifier")

RETRY_SECONDS = 0.5
PATIENCE_SECONDS = 30.0
"""An upload is given up after this time if there is a newer checkpoint."""


class Checkpoints:
    """One a seat. ``pending``: the uploads and measurements that are under way."""

    def __init__(self, seat: Seat) -> None:
        self._seat = seat
        self.pending = Tasks()
        self._count = 0

    def publish(self, state: JobState, record: pb.SignedRecord) -> None:
        """``state`` is that after a record with a checkpoint. Each keeper uploads its stages, and each seat of the team
        announces the record, so no single seat can hide the result. They take turns to measure the held-out loss."""
        c, team, tensors = self._seat.context, state.last_team, self._seat.weights.tensors
        self._count += 1
        if c.me not in team:
            return
        blobs: list[Data] = [state.manifest]
        for stage in range(c.num_stages):
            if c.me in c.keepers(stage, team) and (pair := tensors.get(state.moments[stage])):
                digests = (state.moments[stage], bytes(pair[:32]), bytes(pair[32:]), state.weights[stage])
                blobs += filter(None, map(tensors.get, digests))
        self.pending.start(self._upload(self._count, state, record, blobs))
        # The last one matters most, so it is measured twice: one of the two may vanish.
        turn = (state.step - 1) // c.spec.training.epoch_steps
        if (team.index(c.me) - turn) % len(team) < (1 if state.training else 2):
            self.pending.start(self._measure_loss(state))

    async def _upload(self, number: int, state: JobState, record: pb.SignedRecord, blobs: list[Data]) -> None:
        store, events = self._seat.outside.blobs, self._seat.outside.events
        unread, patience = list(state.weights), time.monotonic() + PATIENCE_SECONDS + self._seat.context.pace.transfer

        def attempt() -> bool:
            if number < self._count and time.monotonic() > patience:
                return True
            while blobs:
                store.put(bytes(blobs[0]))
                del blobs[0]
            while unread:  # other keepers upload the other stages, the weights last
                store.get(unread[0].hex())
                del unread[0]
            digest = store.put(record.SerializeToString(deterministic=True))
            events.step({"step": state.step - 1, "checkpoint": record.checkpoint.hex(), "record": digest})
            return True

        await until_async(partial(asyncio.to_thread, attempt), RETRY_SECONDS, trouble=(SentinelError,))

    async def _measure_loss(self, state: JobState) -> None:
        seat = self._seat
        try:
            flats = [await seat.weights.flat(state.trained, stage) for stage in range(seat.context.num_stages)]
        except SentinelError as error:
            log.warning("the held-out loss of step %d is not measured: %s", state.step - 1, error)
            return

        def measure() -> float:
            with seat.meter.section("validation"):
                return evaluate(seat.context.config, flats, seat.batches.validation())

        if math.isfinite(loss := await asyncio.to_thread(measure)):
            seat.outside.events.step({"step": state.step - 1, "validation_loss": loss})
