"""Canonical weights: those of my own stages, and those of others on demand, checked against the final record."""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import MutableMapping
from typing import Any

import torch

from sentinel_market.check.compiled import COMPILED
from sentinel_market.data.job_start import first_weights
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.models.base import base_weight
from sentinel_market.models.layout import ParamSpec, flat_size, spec_of, table_names
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.spill import spilled
from sentinel_market.wire.tensors import HEADER_BYTES, Data, decode, encode, encoded_hash
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.work.weight_excerpt import CHUNK_BYTES, chunks_of, hash_of_whole, way_up

KEPT_STEPS = 4
AHEAD_SECONDS = 5.0


class WeightsStore:
    """``hashes[step][stage]`` is what step ``step`` starts from, as the final record of the step before says."""

    def __init__(self, context: SeatContext, peers: PeerClient) -> None:
        self.context = context
        self._peers = peers
        self.hashes: dict[int, list[bytes]] = {}
        self._payloads: OrderedDict[tuple[int, int], Data] = OrderedDict()
        self._locks: dict[tuple[int, int], asyncio.Lock] = {}
        self._flats: OrderedDict[tuple[int, int], torch.Tensor] = OrderedDict()
        self._matrices: dict[tuple[int, int], torch.Tensor] = {}
        """(step, stage) -> the embedding or the head, where the rest was not needed"""
        self._ways: dict[tuple[int, int], bytes] = {}

    def genesis(self) -> None:
        """Weights of step 0, which everybody makes or fetches alike."""
        c = self.context
        hashes = []
        for stage in range(c.num_stages):
            payload = encode(first_weights(c.spec, stage, c.start))
            hashes.append(encoded_hash(payload))
            self._payloads[0, stage] = spilled(payload)
        self.hashes[0] = hashes

    def advance(self, step: int, hashes: list[bytes]) -> None:
        """The record before ``step`` is final. Old steps are dropped, also by a seat that holds no stage."""
        self.hashes[step] = hashes
        self._forget(step - KEPT_STEPS)

    def put(self, step: int, stage: int, payload: bytes) -> None:
        """Keep the weights that ``step`` starts from; old steps are dropped."""
        self._payloads[step, stage] = spilled(payload)
        self._forget(step - KEPT_STEPS)

    def _forget(self, last: int) -> None:
        tables: tuple[MutableMapping[tuple[int, int], Any], ...] = (
            self._payloads,
            self._flats,
            self._locks,
            self._matrices,
            self._ways,
        )
        for table in tables:
            for key in [key for key in table if key[0] <= last]:
                del table[key]
        for old in [old for old in self.hashes if old <= last]:
            del self.hashes[old]

    def payload(self, step: int, stage: int) -> bytes | None:
        found = self._payloads.get((step, stage))
        return None if found is None else bytes(found)

    async def fetch(self, step: int, stage: int) -> Data:
        """The payload, from here or from the stage's primary; its hash is that of the record. Raises PeerGone."""
        async with self._lock(step, stage):
            found = self._payloads.get((step, stage))
            if found is not None:
                return found
            answer, expected = await self._ask(step, stage)
            payload = answer.payload
            if encoded_hash(payload) != expected:
                raise self._other_weights(stage)
            self.put(step, stage, payload)
            return self._payloads[step, stage]

    def _lock(self, step: int, stage: int) -> asyncio.Lock:
        return self._locks.setdefault((step, stage), asyncio.Lock())

    async def _ask(self, step: int, stage: int, name: str = "") -> tuple[pb.WeightsAnswer, bytes]:
        """What the stage's primary serves, and the hash that the record has of all of it. Raises PeerGone."""
        expected = self.hashes.get(step, [])
        if stage >= len(expected):
            raise PeerGone(f"the weights of stage {stage} for step {step} are not known here")
        query = pb.WeightsQuery(stage=stage, step=step, parameter=name)
        answer = await self._peers.insist(self.context.primary(stage).account, pb.SeatMessage(weights_query=query))
        return answer.weights_answer, expected[stage]

    def _other_weights(self, stage: int) -> ProtocolError:
        primary = self.context.primary(stage).account
        return ProtocolError("weights", f"seat {primary} served other weights than the record names")

    async def serve(self, query: pb.WeightsQuery, ahead: int) -> pb.WeightsAnswer:
        """For another seat. ``ahead``: the step after this seat's; a faster seat may have finished the step whose
        signatures this one is still collecting, so for that one it waits, and then lets it come again. Raises
        ProtocolError: busy, weights."""
        until = time.monotonic() + AHEAD_SECONDS
        while (payload := self.payload(query.step, query.stage)) is None and query.step == ahead:
            if time.monotonic() > until:
                raise ProtocolError("busy", f"step {query.step - 1} is not finished here")
            await asyncio.sleep(0.005)
        if payload is None:
            raise ProtocolError("weights", f"weights of stage {query.stage} for step {query.step} are not kept here")
        if not query.parameter:
            return pb.WeightsAnswer(payload=payload)
        spec = self._spec(query.stage, query.parameter)
        if spec is None or query.parameter != self._matrix_of(query.stage):
            raise ProtocolError("weights", f"{query.parameter[:80]!r} of stage {query.stage} is not served by itself")
        first, end = _chunks(spec)
        key = (query.step, query.stage)
        async with self._lock(*key):
            if key not in self._ways:
                self._ways[key] = await asyncio.to_thread(way_up, payload, first, end)
        return pb.WeightsAnswer(payload=payload[first * CHUNK_BYTES : end * CHUNK_BYTES], way=self._ways[key])

    async def flat(self, step: int, stage: int) -> torch.Tensor:
        """fp32 [N]; shared, do not write."""
        key = (step, stage)
        found = self._flats.get(key)
        if found is None:
            size = flat_size(self.context.config, stage, self.context.num_stages)
            found = decode(await self.fetch(step, stage), shape=(size,), dtype=torch.float32, shared=True)
            self._flats[key] = found
        return found

    async def embedding(self, step: int) -> torch.Tensor:
        """[V, D] of stage 0: its rows are what a screen treats as stage 0's input."""
        return await self._matrix(step, 0, table_names(self.context.config)[0])

    async def head(self, step: int) -> torch.Tensor:
        """[V, D] of the last stage."""
        return await self._matrix(step, self.context.num_stages - 1, table_names(self.context.config)[1])

    async def _matrix(self, step: int, stage: int, name: str) -> torch.Tensor:
        """One parameter. Every seat needs these two in every step, and of their stages nothing else: so it asks for
        them alone, and checks them against the hash of the whole."""
        key, spec = (step, stage), self._spec(stage, name)
        if spec is None:
            return base_weight(self.context.config, name)
        if key in self._payloads or not COMPILED or name != self._matrix_of(stage):
            return spec.of(await self.flat(step, stage))
        async with self._lock(step, stage):
            if key not in self._matrices:
                answer, expected = await self._ask(step, stage, name)
                part, (first, end) = answer.payload, _chunks(spec)
                whole = HEADER_BYTES + 4 * flat_size(self.context.config, stage, self.context.num_stages)
                if len(part) != min(end * CHUNK_BYTES, whole) - first * CHUNK_BYTES:
                    raise self._other_weights(stage)
                if await asyncio.to_thread(hash_of_whole, part, first, whole, answer.way) != expected:
                    raise self._other_weights(stage)
                offset = HEADER_BYTES + 4 * spec.offset - first * CHUNK_BYTES
                flat = torch.frombuffer(bytearray(part), dtype=torch.float32, count=spec.size, offset=offset)
                self._matrices[key] = flat.view(spec.shape)
                self._forget(step - KEPT_STEPS)
            return self._matrices[key]

    def _matrix_of(self, stage: int) -> str:
        """The parameter of this stage that is served by itself; "" for none."""
        embedding, head = table_names(self.context.config)
        return embedding if stage == 0 else head if stage == self.context.num_stages - 1 else ""

    def _spec(self, stage: int, name: str) -> ParamSpec | None:
        return spec_of(self.context.config, stage, self.context.num_stages, name)


def _chunks(spec: ParamSpec) -> tuple[int, int]:
    """Of a payload: those that hold this parameter."""
    start = HEADER_BYTES + 4 * spec.offset
    return chunks_of(start, start + 4 * spec.size)
