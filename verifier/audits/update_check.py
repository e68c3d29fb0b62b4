"""When two keepers sign different results, every seat computes the update to find the liar."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from sentinel_market.agreement.entries import update_of
from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.domain.messages import AggregateCommitment
from sentinel_market.evidence.update import UpdateBundle, judge_update
from sentinel_market.models.jobs import optimizer_config
from sentinel_market.wire import relay_pb2 as pb
from verifier.agreement.blocks import check_update
from verifier.context import SeatContext
from verifier.work.updates import Updater


async def evidence_against(context: SeatContext, updater: Updater, aggregate: pb.Aggregate) -> UpdateBundle | None:
    """None unless the signed inputs give another result than the signed one. Raises PeerGone, ProtocolError, and
    ValueError for sums that cannot be added up."""
    m = update_of(aggregate)
    check_update(context, m.verifier, m.step, aggregate)
    source = context.index_of(m.verifier)
    inputs = await updater.inputs(m.step, m.stage, m.old_weights, m.old_state, aggregate.sums, source)
    bundle = UpdateBundle(
        domain=context.domain,
        model=context.config,
        num_stages=context.num_stages,
        rule=context.spec.verification.aggregation,
        optimizer=optimizer_config(context.spec),
        commitment=context.from_seat(m.verifier, aggregate.signed, AggregateCommitment),
        entries=inputs.entries,
        sums=inputs.sums,
        m=inputs.m,
        v=inputs.v,
        weights=inputs.weights,
        verdict=Verdict(VerdictKind.SUSPECT, "another keeper has another result"),
    )
    verdict = await asyncio.to_thread(judge_update, bundle)
    return replace(bundle, verdict=verdict) if verdict.kind is VerdictKind.VIOLATION else None
