"""Tensors by their hash: from this seat's disk, or else from any seat that has them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from weakref import WeakValueDictionary

import torch

from sentinel_market.agreement.state import JobState
from sentinel_market.check.compiled import COMPILED
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.models.base import base_weight
from sentinel_market.models.layout import ParamSpec, flat_size, spec_of, table_names
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.tensors import HEADER_BYTES, Data, decode, encoded_hash
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.work.tensor_store import TensorStore
from verifier.work.weight_excerpt import CHUNK_BYTES, chunks_of, hash_of_whole, way_up

log = logging.getLogger("verifier")

KEPT_STEPS = 4


class WeightsStore:
    """``hashes[step][stage]`` is what a step starts from. What asks other seats raises PeerGone if none serves it."""

    def __init__(self, context: SeatContext, peers: PeerClient, tensors: TensorStore) -> None:
        self.context, self.tensors = context, tensors
        self._peers = peers
        self.hashes: dict[int, tuple[bytes, ...]] = {}
        self._team: tuple[int, ...] = ()
        self._locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self._ways: dict[tuple[bytes, int], bytes] = {}

    def advance(self, state: JobState) -> None:
        """A step is decided. What belongs to old steps is dropped."""
        last = state.trained - KEPT_STEPS
        self.hashes = {step: one for step, one in self.hashes.items() if step > last} | {state.trained: state.weights}
        self._team, self._ways = state.last_team, {}
        self.tensors.forget(last)

    def keepers(self, stage: int) -> tuple[int, ...]:
        """The seats that have the newest weights and moments of a stage."""
        return self.context.keepers(stage, self._team) if self._team else ()

    async def fetch(self, digest: bytes, step: int, first: Sequence[int]) -> Data:
        """Any tensor, encoded. What is fetched is kept for ``step``. ``first``: the seats to ask first."""
        lock = self._locks.setdefault(digest, asyncio.Lock())
        async with lock:
            if (found := self.tensors.get(digest)) is not None:
                return found
            query = pb.TensorQuery(digest=digest)
            payload = await self._ask(query, first, lambda payload, _way: encoded_hash(payload))
            await asyncio.to_thread(self.tensors.put, payload, step, digest)
            return self.tensors.get(digest) or payload

    async def payload(self, step: int, stage: int) -> Data:
        """The weights that a step starts from, encoded."""
        return await self.fetch(self._hash(step, stage), step, self.keepers(stage))

    async def flat(self, step: int, stage: int) -> torch.Tensor:
        """The same as fp32 [N]; do not write."""
        return self.as_flat(stage, await self.payload(step, stage))

    def as_flat(self, stage: int, data: Data) -> torch.Tensor:
        """fp32 [N]; do not write. ProtocolError for another shape than the stage's."""
        size = flat_size(self.context.config, stage, self.context.num_stages)
        return decode(data, shape=(size,), dtype=torch.float32, shared=True)

    async def table(self, step: int, stage: int) -> torch.Tensor:
        """[V, D]: the embedding of the first stage, or the head of the last. Every driver needs both in every step.
        So it asks for them alone, and checks them against the hash of the whole stage."""
        c, digest, spec = self.context, self._hash(step, stage), self._table_spec(stage)
        if spec is None:
            return base_weight(c.config, table_names(c.config)[stage > 0])
        if self.tensors.get(digest) is not None or not COMPILED:
            return spec.of(await self.flat(step, stage))
        (first, end), whole = _chunks(spec), HEADER_BYTES + 4 * flat_size(c.config, stage, c.num_stages)

        def hash_of(part: bytes, way: bytes) -> bytes | None:
            fits = len(part) == min(end * CHUNK_BYTES, whole) - first * CHUNK_BYTES
            return hash_of_whole(part, first, whole, way) if fits else None

        part = await self._ask(pb.TensorQuery(digest=digest, table_of_stage=stage), self.keepers(stage), hash_of)
        offset = HEADER_BYTES + 4 * spec.offset - first * CHUNK_BYTES
        return torch.frombuffer(bytearray(part), dtype=torch.float32, count=spec.size, offset=offset).view(spec.shape)

    async def serve(self, query: pb.TensorQuery) -> pb.TensorAnswer:
        """For another seat. Raises ProtocolError."""
        data, stage = self.tensors.get(query.digest), query.table_of_stage
        if data is None:
            raise ProtocolError("weights", f"the tensor {query.digest.hex()[:16]} is not kept here")
        if not query.HasField("table_of_stage"):
            return pb.TensorAnswer(payload=bytes(data))
        if stage not in (0, self.context.num_stages - 1) or (spec := self._table_spec(stage)) is None:
            raise ProtocolError("weights", f"stage {stage} trains neither embedding nor head")
        self.as_flat(stage, data)
        (first, end), key = _chunks(spec), (query.digest, stage)
        if (way := self._ways.get(key)) is None:
            self._ways[key] = way = await asyncio.to_thread(way_up, bytes(data), first, end)
        return pb.TensorAnswer(payload=bytes(data[first * CHUNK_BYTES : end * CHUNK_BYTES]), way=way)

    async def _ask(
        self, query: pb.TensorQuery, first: Sequence[int], hash_of: Callable[[bytes, bytes], bytes | None]
    ) -> bytes:
        for seat in sorted(self.context.others, key=lambda one: one.index not in first):
            try:
                answer = (await self._peers.ask(seat.account, pb.SeatMessage(tensor_query=query))).tensor_answer
                payload = answer.payload  # each access is a copy
                digest = await asyncio.to_thread(hash_of, payload, answer.way)
            except (PeerGone, ProtocolError) as error:
                log.info("seat %d does not serve a tensor: %s", seat.index, error)
                continue
            if digest == query.digest and payload:
                return payload
            log.warning("seat %d served another tensor than it was asked for", seat.index)
        raise PeerGone(f"no seat serves the tensor {query.digest.hex()[:16]}")

    def _hash(self, step: int, stage: int) -> bytes:
        if step not in self.hashes:
            raise PeerGone(f"the weights of step {step} are not known here")
        return self.hashes[step][stage]

    def _table_spec(self, stage: int) -> ParamSpec | None:
        """None where the table is frozen."""
        c = self.context
        return spec_of(c.config, stage, c.num_stages, table_names(c.config)[stage > 0])


def _chunks(spec: ParamSpec) -> tuple[int, int]:
    """Of a payload: those that hold this parameter."""
    start = HEADER_BYTES + 4 * spec.offset
    return chunks_of(start, start + 4 * spec.size)
