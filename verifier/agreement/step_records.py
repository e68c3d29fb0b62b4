"""The step record as a pure function of what all seats said: every seat builds the same one, or they disagree."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from sentinel_market.domain import step_record
from sentinel_market.domain.cross_audit import Said
from sentinel_market.domain.messages import Signed, StepRecord
from sentinel_market.domain.step_record import StepBody, WorkDone
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from verifier.agreement import checkpoints
from verifier.agreement.step_state import StepState, root_of, update_of
from verifier.audits.findings import said_of
from verifier.context import SeatContext

log = logging.getLogger("verifier")


@dataclass(frozen=True)
class FinalRecord:
    """A record that a quorum signed."""

    step: int
    digest: bytes
    signed: pb.SignedRecord


@dataclass(frozen=True)
class BuiltRecord:
    """A record before it is signed. ``manifest``: the checkpoint's, at the end of an epoch."""

    body: StepBody
    manifest: bytes | None
    quarantines: dict[tuple[int, int], pb.Quarantine]


def rounds_known(context: SeatContext, state: StepState) -> bool:
    """Whether this seat holds every aggregate, and every Done that some aggregate was made from."""
    return (
        all(r.round in state.dones.get(r.verifier, {}) for a in state.aggregates.values() for r in a.rounds)
        and len(state.aggregates) == context.num_stages
    )


def final_dones(context: SeatContext, state: StepState) -> dict[str, pb.Done]:
    """For each seat the newest Done that any aggregate used: the same for everybody."""
    newest: dict[str, int] = {}
    for aggregate in state.aggregates.values():
        for used in aggregate.rounds:
            newest[used.verifier] = max(newest.get(used.verifier, 0), used.round)
    return {seat.account: state.dones[seat.account][newest[seat.account]] for seat in context.seats}


def _convictions(certificates: Iterable[pb.Quarantine]) -> dict[tuple[int, int], pb.Quarantine]:
    """Several drivers may have convicted one worker at once: all seats must name the same case. Each seat passes a
    certificate on with the signatures that it likes, so those of all count."""
    chosen: dict[tuple[int, int], pb.Quarantine] = {}
    for one in sorted(certificates, key=_report_of):
        held = chosen.setdefault((one.slot, one.nonce), pb.Quarantine())
        if not held.signatures:
            held.CopyFrom(one)
        elif _report_of(held) == _report_of(one):
            held.signatures.extend(signature for signature in one.signatures if signature not in held.signatures)
    return chosen


def _report_of(certificate: pb.Quarantine) -> tuple[bytes, bytes, int]:
    """What its signatures are under."""
    return certificate.commitment_hash, certificate.evidence_hash, certificate.deadline


def check_moments(context: SeatContext, state: StepState, last: pb.SignedRecord | None) -> None:
    """ProtocolError unless each update began with the moments of the last record, or of the job's checkpoint."""
    due = context.spec.start.states.split() if last is None else [one.hex() for one in last.new_states]
    for stage, digest in enumerate(due):
        if update_of(state.aggregates[stage]).old_state.hex() != digest:
            raise ProtocolError("aggregate", f"stage {stage} began step {state.step} with other moments than agreed")


def build(
    context: SeatContext,
    state: StepState,
    dones: dict[str, pb.Done],
    previous: bytes,
    old_weights: list[bytes],
    work: Iterable[WorkDone],
) -> BuiltRecord:
    """``previous``: hash of the record before. Raises ProtocolError."""
    chosen = _convictions(quarantine for done in dones.values() for quarantine in done.quarantines)
    aggregates = [state.aggregates[stage] for stage in range(context.num_stages)]
    updates = [update_of(a) for a in aggregates]
    new_weights, new_states = [u.new_weights for u in updates], [u.new_state for u in updates]
    if [u.old_weights for u in updates] != old_weights:
        raise ProtocolError("aggregate", f"step {state.step} was reduced from other weights than the last record's")
    manifest = None
    if context.ends_epoch(state.step):
        epoch = state.step // context.spec.training.epoch_steps + 1
        manifest = checkpoints.manifest(context.job_id, state.step, epoch, new_weights)
    body = StepBody(
        previous=previous,
        live_seats=step_record.live_seats_digest(seat.account for seat in context.seats),
        driver_roots=step_record.driver_roots_digest(
            (root.verifier, root.root, root.leaves, root.next_secret_hash, said_of(done).digest())
            for root, done in ((root_of(done), done) for done in dones.values())
        ),
        work=tuple(work),
        new_weights=tuple(new_weights),
        new_states=tuple(new_states),
        quarantines=step_record.quarantines_digest(
            (q.slot, q.nonce, int(q.keep), q.commitment_hash, q.evidence_hash) for q in chosen.values()
        ),
        checkpoint=checkpoints.manifest_hash(manifest) if manifest is not None else step_record.NONE,
    )
    return BuiltRecord(body, manifest, chosen)


def without_work(said: Mapping[str, Said], last: FinalRecord) -> StepBody:
    """The body of a record after the last step: it binds what the seats have found since."""
    found = sorted((account, one.digest()) for account, one in said.items())
    return StepBody(previous=last.digest, driver_roots=step_record.digest_rows("findings", found))


def signed_alike(context: SeatContext, state: StepState, record: StepRecord) -> dict[int, Signed[StepRecord]]:
    """The signatures under exactly this record, by seat."""
    alike = {}
    for seat in (seat for seat in context.seats if seat.account in state.record_signatures):
        try:
            theirs = context.from_seat(seat.account, state.record_signatures[seat.account].record, StepRecord)
            if theirs.message != record:
                raise ProtocolError("record", f"seat {seat.account} signed another record of step {state.step}")
            alike[seat.index] = theirs
        except ProtocolError as error:
            log.warning("%s", error)
    return alike
