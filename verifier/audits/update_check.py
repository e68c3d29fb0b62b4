"""A primary's update, computed again from the sums that it was made from."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from sentinel_market.chain.signing import check
from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.domain.messages import AggregateCommitment, StageGradient
from sentinel_market.errors import ProtocolError
from sentinel_market.evidence.update import UpdateBundle, judge_update
from sentinel_market.models.jobs import optimizer_config
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import from_wire
from sentinel_market.wire.tensors import Data, decode, encoded_hash, pair_hash, tensor_hash
from verifier.agreement.step_state import to_stage_sum, update_of
from verifier.context import SeatContext


@dataclass(frozen=True)
class AgreedUpdate:
    """What all seats have of an update: the primary's signed aggregate, and slot -> nonce at the time."""

    aggregate: pb.Aggregate
    nonces: dict[int, int]


def served_update(
    context: SeatContext, agreed: AgreedUpdate, before: torch.Tensor, after: torch.Tensor, served: list[Data]
) -> UpdateBundle:
    """What the primary served, as evidence, judged. ``before``, ``after``: the weights [N] that the records name.
    ``served``: the sums, then the two moments.

    Raises ProtocolError where what was served is not what was signed: that is unserved, not wrong.
    """
    aggregate, size = agreed.aggregate, before.shape
    signed = context.from_seat(
        context.primary(update_of(aggregate).stage).account, aggregate.signed, AggregateCommitment
    )
    if len(served) - 2 != len(aggregate.sums):
        raise ProtocolError("audit", f"{len(served) - 2} sums were served, {len(aggregate.sums)} were signed")
    sums = [_sum(context, agreed, entry, data, size) for entry, data in zip(aggregate.sums, served[:-2], strict=True)]
    m = decode(served[-2], shape=size, dtype=torch.float32, shared=True)
    v = decode(served[-1], shape=size, dtype=torch.float32, shared=True)
    if pair_hash(tensor_hash(m), tensor_hash(v)) != signed.message.old_state:
        raise ProtocolError("audit", "the served optimizer state is not the one that the aggregate names")
    return UpdateBundle(
        domain=context.domain,
        model=context.config,
        num_stages=context.num_stages,
        rule=context.spec.verification.aggregation,
        optimizer=optimizer_config(context.spec),
        commitment=signed,
        entries=tuple(to_stage_sum(entry) for entry in aggregate.sums),
        sums=tuple(sums),
        m=m,
        v=v,
        weights=before,
        after=after,
        verdict=Verdict(VerdictKind.VIOLATION, "drawn for a cross-audit"),
    )


def judged(bundle: UpdateBundle) -> tuple[Verdict, str]:
    """The verdict on the new weights; and what else is wrong, which the weights do not show."""
    verdict, _ = judge_update(bundle)
    weights, state = bundle.remade
    same = tensor_hash(weights) == bundle.commitment.message.new_weights
    if same and state != bundle.commitment.message.new_state:
        # The moments are not streamed to anybody: equal weights from other moments would be a lie about the next step.
        return verdict, "the optimizer's moments after the step are others"
    return verdict, ""


def _sum(context: SeatContext, agreed: AgreedUpdate, entry: pb.StageSum, data: Data, size: torch.Size) -> torch.Tensor:
    signed = from_wire(context.domain, entry.signed, StageGradient)
    slot, update = context.slots[signed.message.slot], update_of(agreed.aggregate)
    if encoded_hash(data) != signed.message.gradient_hash:
        raise ProtocolError("audit", f"the sum of slot {slot.slot} is not the one that was signed")
    if slot.nonce == agreed.nonces.get(slot.slot):
        check(signed, slot.hot_key)
        if (signed.message.step, signed.message.weights_hash) != (update.step, update.old_weights):
            raise ProtocolError("audit", f"the sum of slot {slot.slot} is of another step")
    return decode(data, shape=size, dtype=torch.float32, shared=True)
