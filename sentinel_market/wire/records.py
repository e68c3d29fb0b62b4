"""A step record that a quorum signed, with all that it binds: its body and the pay of every account."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from sentinel_market.chain.eip712 import Domain, keccak256
from sentinel_market.chain.signing import checksum_address
from sentinel_market.domain.cheque import Cheque, pack_leaves, unpack_leaves
from sentinel_market.domain.merkle import pay_tree
from sentinel_market.domain.messages import StepRecord
from sentinel_market.domain.step_record import StepBody, WorkDone
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import from_wire


def make_record(
    job_id: int, step: int, body: StepBody, amounts: Mapping[str, int], *, last: bool = False
) -> StepRecord:
    """What the seats sign. ``amounts``: base units that each account has earned so far."""
    root = pay_tree(job_id, amounts, keccak256).root
    return StepRecord(job_id, step, 0, root, sum(amounts.values()), last, body.digest())


def signed_record(signed: Iterable[bytes], body: StepBody, amounts: Mapping[str, int]) -> pb.SignedRecord:
    """For ``check_quorum``. ``signed``: the record as each seat signed it, in wire form."""
    return pb.SignedRecord(
        signed=signed,
        leaves=[leaf.to_bytes(32) for leaf in pack_leaves(amounts)],
        previous=body.previous,
        block=body.block,
        work=[pb.WorkDone(account=one.account, slot=one.slot, microbatches=one.microbatches) for one in body.work],
        new_weights=body.new_weights,
        new_states=body.new_states,
        checkpoint=body.checkpoint,
    )


def body_of(signed: pb.SignedRecord) -> StepBody:
    """To be trusted only after ``check_quorum``."""
    return StepBody(
        previous=signed.previous,
        block=signed.block,
        work=tuple(WorkDone(one.account, one.slot, tuple(one.microbatches)) for one in signed.work),
        new_weights=tuple(signed.new_weights),
        new_states=tuple(signed.new_states),
        checkpoint=signed.checkpoint,
    )


def check_quorum(domain: Domain, job_id: int, signed: pb.SignedRecord, hot_keys: Sequence[str], quorum: int) -> Cheque:
    """The cheque, as the escrow takes it. ``hot_keys``: in seat order.

    Raises ProtocolError("record") unless ``quorum`` seats signed one record of the job, with this body and this pay."""
    signers: dict[StepRecord, dict[int, bytes]] = {}
    for data in signed.signed:
        with suppress(ProtocolError):  # a malformed signature is one that is missing; it must not spoil the others
            one = from_wire(domain, data, StepRecord)
            if one.signer in hot_keys:
                signers.setdefault(one.message, {})[hot_keys.index(one.signer)] = one.signature
    record, good = max(signers.items(), key=lambda one: len(one[1]), default=(None, {}))
    if record is None or len(good) < quorum:
        raise ProtocolError("record", f"a step record is signed by {len(good)} seats, {quorum} are needed")
    if record.job_id != job_id:
        raise ProtocolError("record", f"a step record of job {record.job_id}, not of job {job_id}")
    if body_of(signed).digest() != record.rest:
        raise ProtocolError("record", f"the weights or the work listed with step {record.step} were not signed")
    # The escrow refuses a record with a leaf for the zero address.
    leaves = unpack_leaves(int.from_bytes(leaf) for leaf in signed.leaves if len(leaf) == 32 and any(leaf[:20]))
    amounts = {checksum_address(account): amount for account, amount in leaves.items()}
    if (pay_tree(job_id, amounts, keccak256).root, sum(amounts.values())) != (record.pay_root, record.total):
        raise ProtocolError("record", f"the pay listed with step {record.step} was not signed")
    return Cheque(record, amounts, good)
