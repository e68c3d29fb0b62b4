"""The optimizer's step of a stage. It is deterministic to the bit, so seats compare their results by hash."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import torch

from sentinel_market.agreement.entries import to_stage_sum
from sentinel_market.agreement.state import JobState
from sentinel_market.check import robust
from sentinel_market.domain.messages import AggregateCommitment
from sentinel_market.domain.step_record import StageSum, gradient_set_digest
from sentinel_market.errors import ProtocolError
from sentinel_market.heap import trimmed
from sentinel_market.models.jobs import optimizer_config
from sentinel_market.models.layout import layout
from sentinel_market.models.optimizer import decay_mask, step_
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import to_wire
from sentinel_market.wire.spill import spilled_flat
from sentinel_market.wire.tensors import all_finite, encode
from verifier.context import SeatContext
from verifier.work.cpu_meter import CpuMeter
from verifier.work.tensor_store import TensorStore
from verifier.work.weights import WeightsStore


@dataclass(frozen=True)
class Inputs:
    """What an update is made of. Tensors are fp32 [N]; ``m`` and ``v`` are AdamW's moments."""

    entries: tuple[StageSum, ...]
    sums: tuple[torch.Tensor, ...]
    weights: torch.Tensor
    m: torch.Tensor
    v: torch.Tensor


@dataclass(frozen=True)
class Update:
    """``gradient``: [N], what the sums give. ``overflow``: "moments" or "weights" if the new ones hold NaN or Inf."""

    aggregate: pb.Aggregate
    gradient: torch.Tensor
    overflow: str


def store_stage(tensors: TensorStore, step: int, *flats: torch.Tensor) -> tuple[bytes, bytes]:
    """Store weights, m and v [N] durably. Returns the hashes of the weights and of the moments.

    The hash of the moments is that of 64 bytes: the hash of m, then that of v."""
    weights, hash_of_m, hash_of_v = (tensors.put(encode(one), step) for one in flats)
    moments = tensors.put(hash_of_m + hash_of_v, step)
    tensors.make_durable(weights, hash_of_m, hash_of_v, moments)
    return weights, moments


class Updater:
    """It keeps nothing between steps, so any seat can take over any stage. Raises PeerGone, ProtocolError."""

    def __init__(self, context: SeatContext, weights: WeightsStore, meter: CpuMeter) -> None:
        self._context, self._weights, self._meter = context, weights, meter
        self._mask = cache(lambda stage: spilled_flat(decay_mask(layout(context.config, stage, context.num_stages))))

    async def inputs(
        self, step: int, stage: int, weights: bytes, moments: bytes, sums: Sequence[pb.StageSum], source: int
    ) -> Inputs:
        """Fetch what the hashes name. ``source``: the seat that has the sums."""
        store, keepers, entries = self._weights, self._weights.keepers(stage), tuple(map(to_stage_sum, sums))
        pair = bytes(await store.fetch(moments, step, keepers))
        before = [
            store.as_flat(stage, await store.fetch(one, step, keepers)) for one in (weights, pair[:32], pair[32:64])
        ]
        flats = [store.as_flat(stage, await store.fetch(one.gradient_hash, step, [source])) for one in entries]
        return Inputs(entries, tuple(flats), *before)

    async def update(
        self, state: JobState, stage: int, sums: Sequence[pb.StageSum], revisions: Sequence[int], primary: int
    ) -> Update:
        """Compute, store and sign. A signature promises that the result is on this seat's disk."""
        c, step, weights, moments = self._context, state.step, state.weights[stage], state.moments[stage]
        inputs = await self.inputs(step, stage, weights, moments, sums, primary)
        gradient, overflow, (new_weights, new_moments) = await asyncio.to_thread(self._step, step, stage, inputs)
        message = AggregateCommitment(
            job_id=c.job_id,
            stage=stage,
            step=step,
            verifier=c.account,
            gradient_set=gradient_set_digest(inputs.entries),
            old_weights=weights,
            new_weights=new_weights,
            old_state=moments,
            new_state=new_moments,
        )
        return Update(pb.Aggregate(signed=to_wire(c.sign(message)), sums=sums, revisions=revisions), gradient, overflow)

    def _step(self, step: int, stage: int, inputs: Inputs) -> tuple[torch.Tensor, str, tuple[bytes, bytes]]:
        spec, counts = self._context.spec, [one.count for one in inputs.entries]
        with self._meter.section("reduce"), trimmed(inputs.weights.nbytes):
            try:
                gradient = robust.aggregate(spec.verification.aggregation, inputs.sums, counts)
            except ValueError as error:
                raise ProtocolError("aggregate", str(error)) from error
            weights, m, v = after = [one.clone() for one in (inputs.weights, inputs.m, inputs.v)]
            step_(weights, gradient, m, v, step, optimizer_config(spec), self._mask(stage))
            overflow = "moments" if not all_finite(v) else "" if all_finite(weights) else "weights"
            return gradient, overflow, store_stage(self._weights.tensors, step + 1, *after)
