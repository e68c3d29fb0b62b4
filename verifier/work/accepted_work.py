"""What a driver says when its microbatches are through: everything that it accepted."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.tensors import encode
from verifier.work.answers import Accepted
from verifier.work.driver import Driver


def accepted_sets(accepted: Iterable[Accepted]) -> list[pb.AcceptedSet]:
    """One set for each worker's session, with the sum of its sketches."""
    sets: dict[tuple[int, int, int], pb.AcceptedSet] = {}
    sketches: dict[tuple[int, int, int], torch.Tensor] = {}
    for entry in accepted:
        nonce = entry.signed.message.nonce
        key = (entry.slot, nonce, entry.session)
        if key not in sets:
            sets[key] = pb.AcceptedSet(slot=entry.slot, nonce=nonce, session=entry.session)
            sketches[key] = torch.zeros(64)
        sets[key].commitments.append(entry.digest)
        sets[key].microbatches.append(entry.microbatch)
        sketches[key] = sketches[key] + entry.sketch
    for key, one in sets.items():
        one.sketch = encode(sketches[key])
    return [sets[key] for key in sorted(sets)]


def accepted_work(driver: Driver) -> pb.Done:
    """The part of a Done that is about the work."""
    loss = sum(held.loss for held in driver.held)
    return pb.Done(
        sets=accepted_sets(driver.valid()),
        leaf_digests=list(driver.leaves),
        loss_sum_e6=round(max(0.0, min(1e12, loss)) * 1e6),  # a loss that diverges must still fit
        suspects=driver.counters.suspects,
        confirmations=driver.counters.confirmations,
        audits=driver.counters.audits,
    )
