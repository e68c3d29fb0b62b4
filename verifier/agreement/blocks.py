"""Which entries and blocks are valid. Every honest seat comes to the same answer. All checks raise ProtocolError."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from sentinel_market.agreement.entries import Entry, RoundWork, to_stage_sum, update_of
from sentinel_market.agreement.state import JobState
from sentinel_market.domain import step_record
from sentinel_market.domain.cross_audit import Outcome
from sentinel_market.domain.messages import AggregateCommitment, StageGradient, StepRecord
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import message_of
from verifier.context import SeatContext
from verifier.links.message_sizes import block_bytes

MOST_AUDITED = 4096
MOST_FAULTS = 64
"""Rows of one Done."""
PROPOSAL_OVERHEAD = 32
"""The most bytes that an honest proposal adds to its block."""


@dataclass(frozen=True)
class Validator:
    """``account_of(step, sum)``: the worker that signed it, as the chain knows it."""

    context: SeatContext
    check_conviction: Callable[[pb.Quarantine], object]
    check_fault: Callable[[pb.Fault], object]
    account_of: Callable[[int, pb.StageSum], Awaitable[str]]

    def check_entry(self, entry: Entry) -> None:
        """What can be said of an entry by itself."""
        c, body, account = self.context, entry.body, self.context.seats[entry.seat].account
        try:
            if entry.kind == "done":
                check_done(c, entry.seat, body.done)
                for fault in body.done.faults:
                    self.check_fault(fault)
            for conviction in entry.quarantines:
                self.check_conviction(conviction)
        except (ValueError, TypeError, OverflowError) as error:  # a hash of 31 bytes, an address that is none
            raise ProtocolError("entry", str(error)[:200]) from error
        if entry.kind == "update":
            check_update(c, account, entry.head.step, body.update)
        elif entry.kind == "suspected":
            _require(0 < len(body.suspected.sums) <= c.num_replicas, "too few or too many sums")
            stage_of_sums(c, body.suspected)  # raises for a sum that cannot be read
        elif entry.kind == "proposal":
            _require(
                len(body.proposal.block) + PROPOSAL_OVERHEAD <= block_bytes(c), "it is too large to be proposed again"
            )
        elif entry.kind == "record":
            c.from_seat(account, body.record, StepRecord)
        elif entry.kind == "team":
            check_team(c, body.team.seats)
        elif entry.kind == "stop":
            known = body.stop.reason in pb.Stop.Reason.values() and body.stop.stage < c.num_stages
            _require(known and body.stop.microbatch < c.spec.training.microbatches, "a stop for no known reason")

    async def check_block(self, state: JobState, block: pb.Block) -> None:
        """Its entries are checked already."""
        work = RoundWork.of(state.step, block)
        check_work(self.context, state, work)
        _require(list(block.accounts) == await self._accounts(work), "it pays others than those who did the work")

    async def build_block(self, work: RoundWork) -> bytes:
        """Of work that passes ``check_work``."""
        entries, accounts = [one.wire for one in work.entries], await self._accounts(work)
        return pb.Block(round=work.round, team=work.team, entries=entries, accounts=accounts).SerializeToString()

    async def _accounts(self, work: RoundWork) -> list[str]:
        return [await self.account_of(work.step, one) for one in work.sums()]


def check_team(context: SeatContext, team: Sequence[int]) -> None:
    """A team is a quorum or more of the job's seats, in rising order."""
    in_order = list(team) == [seat.index for seat in context.seats if seat.index in team]
    _require(in_order and len(team) >= context.quorum, f"{list(team)[:40]} is no team")


def check_done(context: SeatContext, seat: int, done: pb.Done) -> None:
    """Its sets cover the seat's microbatches at every stage, or it has none."""
    check_team(context, done.team)
    leaves = set(done.leaf_digests)
    hashes = (*leaves, done.secret_hash, done.last_secret, *(one.subject for one in done.audited))
    _require(all(len(one) == 32 for one in hashes), "hashes and secrets have 32 bytes")
    _require(len(leaves) == len(done.leaf_digests), "a commitment is listed twice")
    _require(len(done.audited) <= MOST_AUDITED and len(done.faults) <= MOST_FAULTS, "too many audits or faults")
    _require(all(one.outcome <= max(Outcome) for one in done.audited), "an audit with no known outcome")
    for one in done.sets:
        _require(len(one.commitments) == len(one.microbatches) > 0, f"slot {one.slot}: one commitment a microbatch")
        _require(leaves.issuperset(one.commitments), f"a backward of slot {one.slot} is hidden from the audits")
    covered = Counter((context.stage_of(one.slot), microbatch) for one in done.sets for microbatch in one.microbatches)
    _require(max(covered.values(), default=0) <= 2, "a microbatch counts more often than with one replay")
    due = {(stage, one) for stage in range(context.num_stages) for one in context.microbatches(seat, list(done.team))}
    _require(not covered or covered.keys() == due, f"seat {seat} lists other microbatches than its own")


def check_update(context: SeatContext, account: str, step: int, aggregate: pb.Aggregate) -> None:
    """The account signed an update of this step, made of the sums that it lists."""
    m = context.from_seat(account, aggregate.signed, AggregateCommitment).message
    due = (context.job_id, step, account, step_record.gradient_set_digest(map(to_stage_sum, aggregate.sums)))
    _require((m.job_id, m.step, m.verifier, m.gradient_set) == due, "an update of another step, or of other sums")
    _require(m.stage < context.num_stages and len(aggregate.sums) > 0, f"an update of nothing at stage {m.stage}")
    _require(len(aggregate.sums) <= context.num_replicas, f"an update of {len(aggregate.sums)} sums")


def check_work(context: SeatContext, state: JobState, work: RoundWork) -> None:
    """Whether these entries complete the step."""
    if work.stops:
        agreed = work.agreed_stop(context.spec.seats) is not None
        only_stops = not (work.dones or work.reviews or work.updates)
        _require(agreed and state.training and only_stops, "too few seats say stop")
        return
    check_team(context, work.team)
    _require(work.round > 0 or work.team == state.team, "round 0 has the team that the log gives")
    _require(work.dones.keys() >= set(work.team), "a Done is missing")
    stages = range(context.num_stages if state.training else 0)
    keepers = {(stage, seat) for stage in stages for seat in context.keepers(stage, work.team)}
    _require(work.updates.keys() == keepers, "each keeper's update is needed, and no other")
    for seat, revisions in work.dones.items():
        for done in revisions.values():
            _require(fits_round(context, state, work.team, seat, done), f"seat {seat} worked in another team")
    aggregates = work.primary_updates()
    for (stage, seat), update in work.updates.items():
        _require(same_update(update, aggregates[stage]), f"seat {seat} has another result at stage {stage}")
    for aggregate in aggregates:
        check_inputs(context, state, work, aggregate)
    _require(work.reviews == due_reviews(context, work), "each review of the summed work is needed, and no other")


def due_reviews(context: SeatContext, work: RoundWork) -> set[tuple[int, bytes]]:
    """(reviewer, hash of a Done) for each review that a block needs."""
    used = ((key[0], work.done_hashes[key]) for key in work.used_dones() & work.done_hashes.keys())
    return {(reviewer, done) for driver, done in used for reviewer in context.reviewers(driver, work.team)}


def fits_round(context: SeatContext, state: JobState, team: tuple[int, ...], seat: int, done: pb.Done) -> bool:
    """Whether a Done is for this team, and has work exactly if the seat has any to do."""
    works = state.training and bool(context.microbatches(seat, team))
    return tuple(done.team) == team and bool(done.sets) == bool(done.leaf_digests) == works


def same_update(one: pb.Aggregate, other: pb.Aggregate) -> bool:
    """Equal inputs and equal results, whoever signed."""
    return replace(update_of(one), verifier="") == replace(update_of(other), verifier="")


def dones_behind(work: RoundWork, aggregate: pb.Aggregate) -> dict[int, pb.Done] | None:
    """The revisions that an update follows, by seat. None while one is missing."""
    try:
        return {seat: work.dones[seat][one] for seat, one in zip(work.team, aggregate.revisions, strict=True)}
    except (KeyError, ValueError):
        return None


def stage_of_sums(context: SeatContext, aggregate: pb.Aggregate) -> int:
    """By the first of its sums."""
    return context.stage_of(message_of(aggregate.sums[0].signed, StageGradient).slot)


def check_inputs(context: SeatContext, state: JobState, work: RoundWork, aggregate: pb.Aggregate) -> None:
    """An update begins with the agreed weights and moments, and sums exactly what the drivers accepted."""
    m = update_of(aggregate)
    agreed = (state.weights[m.stage], state.moments[m.stage])
    _require((m.old_weights, m.old_state) == agreed, f"stage {m.stage} begins with other weights or moments")
    check_sums(context, state, work, m.stage, aggregate)


def check_sums(context: SeatContext, state: JobState, work: RoundWork, stage: int, aggregate: pb.Aggregate) -> None:
    """These are the sums of exactly the work that the drivers accepted at this stage."""
    dones, newest = dones_behind(work, aggregate), work.newest_dones()
    if dones is None:
        raise ProtocolError("block", f"a Done behind the update of stage {stage} is missing")
    sums = [message_of(one.signed, StageGradient) for one in aggregate.sums]
    listed = [(one.slot, one.session) for one in sums]
    _require(listed == sessions_in(context, dones, stage), f"stage {stage} sums other workers than were accepted")
    for signed, entry in zip(sums, aggregate.sums, strict=True):
        parts = parts_of(dones, signed.slot, signed.session)
        commitments = [one for _, part in parts for one in part.commitments]
        due = (step_record.accepted_set_digest(commitments), len(commitments), state.weights[stage])
        _require(
            (signed.accepted_set, signed.count, signed.weights_hash) == due
            and list(entry.microbatches) == [one for _, part in parts for one in part.microbatches]
            and all(part.nonce == signed.nonce for _, part in parts),
            f"the sum of slot {signed.slot} is not that of the accepted work",
        )
        audited = all(set(part.commitments) <= set(newest[seat].leaf_digests) for seat, part in parts)
        _require(audited, f"a backward of slot {signed.slot} is hidden from the audits")


def sessions_in(context: SeatContext, dones: Mapping[int, pb.Done], stage: int) -> list[tuple[int, int]]:
    """(slot, session) of each worker of a stage whose work was accepted, in the order in which sums are added."""
    sets = (one for done in dones.values() for one in done.sets)
    return sorted({(one.slot, one.session) for one in sets if context.stage_of(one.slot) == stage})


def parts_of(dones: Mapping[int, pb.Done], slot: int, session: int) -> list[tuple[int, pb.AcceptedSet]]:
    """What each driver accepted of one worker session, with the driver's seat, in seat order."""
    return [
        (seat, one) for seat in sorted(dones) for one in dones[seat].sets if (one.slot, one.session) == (slot, session)
    ]


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise ProtocolError("block", problem)
