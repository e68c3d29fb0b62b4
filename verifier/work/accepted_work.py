"""What a driver says when its microbatches are through: everything that it accepted, signed."""

from __future__ import annotations

import torch

from sentinel_market.chain.eip712 import keccak256
from sentinel_market.domain import merkle, step_record
from sentinel_market.domain.cross_audit import secret_hash
from sentinel_market.domain.messages import DriverDone, DriverRoot
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import to_wire
from sentinel_market.wire.tensors import encode
from verifier.agreement.step_state import StepState, sets_of
from verifier.context import SeatContext
from verifier.work.driver import Driver


def accepted_done(
    context: SeatContext, driver: Driver, state: StepState, round_: int, secrets: tuple[bytes, bytes]
) -> pb.Done:
    """A Done of round ``round_``, without findings and checkpoint. ``secrets``: of this step and of the next."""
    sets: dict[tuple[int, int, int], pb.AcceptedSet] = {}
    sketches: dict[tuple[int, int, int], torch.Tensor] = {}
    for entry in driver.valid():
        nonce = entry.signed.message.nonce
        key = (entry.slot, nonce, entry.session)
        if key not in sets:
            sets[key] = pb.AcceptedSet(slot=entry.slot, nonce=nonce, session=entry.session)
            sketches[key] = torch.zeros(64)
        sets[key].commitments.append(entry.digest)
        sets[key].microbatches.append(entry.microbatch)
        sketches[key] = sketches[key] + entry.sketch
    for key, accepted in sets.items():
        accepted.sketch = encode(sketches[key])
    done = pb.Done(
        step=state.step,
        round=round_,
        sets=[sets[key] for key in sorted(sets)],
        excluded=[pb.SlotSession(slot=s, session=n, reason=why) for (s, n), why in sorted(state.excluded.items())],
        quarantines=[state.quarantines[holder] for holder in sorted(state.quarantines)],
        leaf_digests=list(driver.leaves),
        secret_hash=secret_hash(secrets[0]),
        loss_sum_e6=round(sum(held.loss for held in driver.held) * 1e6),
        suspects=driver.counters.suspects,
        confirmations=driver.counters.confirmations,
        audits=driver.counters.audits,
    )
    account, hashed = context.account, step_record.sets_digest(sets_of(done))
    done.signature = context.sign(DriverDone(context.job_id, done.step, done.round, account, hashed)).signature
    root, next_secret = merkle.root(list(driver.leaves), keccak256), secret_hash(secrets[1])
    message = DriverRoot(context.job_id, done.step, done.round, account, root, len(driver.leaves), next_secret)
    done.root = to_wire(context.sign(message))
    return done
