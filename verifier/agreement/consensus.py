"""One seat's part in the agreement: it signs entries, votes, and keeps the log (docs/agreement.md).

``sentinel_market.agreement`` has the rules. This module adds signatures, timers and the disk.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress

from google.protobuf.message import DecodeError

from sentinel_market.agreement.entries import Entry
from sentinel_market.agreement.rounds import NIL, NO_ROUND, Message, Phase, Rounds
from sentinel_market.agreement.state import JobState, apply, block_hash
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.messages import RoundMessage, Signed, StepRecord
from sentinel_market.domain.step_record import NONE
from sentinel_market.errors import Fatal, ProtocolError, SentinelError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.records import body_of, check_quorum, signed_record
from sentinel_market.wire.signed import SIGNATURE_BYTES, message_of, to_wire
from verifier.agreement.blocks import Validator
from verifier.agreement.entry_pool import EntryPool, Equivocation, limits_of, name_of, open_entry, sign_entry
from verifier.agreement.log import Log
from verifier.context import SeatContext
from verifier.links import timeouts
from verifier.tasks import Signal, Tasks

log = logging.getLogger("verifier")

ROUNDS_AHEAD = 4
"""Entries of later rounds are not kept. A seat that is further behind gets there in several pulls."""
VOTE_SECONDS = 2.0
"""How long a seat waits for the last votes when a quorum has voted, but not alike. Each round adds as much."""


class NoHonestQuorum(Fatal):
    """More than f seats lie, so the job cannot go on."""


class Consensus:
    """``state`` is that of the log. ``signal`` fires whenever anything here changes."""

    def __init__(
        self,
        context: SeatContext,
        log_: Log,
        first_state: JobState,
        validator: Validator,
        on_equivocation: Callable[[Equivocation], None],
    ) -> None:
        """Reads the log. Raises as ``Log`` does."""
        self._context, self.log, self._validator, self._on_equivocation = context, log_, validator, on_equivocation
        self.signal = Signal()
        self.send: Callable[[pb.Entry], None] = lambda _entry: None
        """Set by the gossip."""
        self.state = first_state
        self.last: pb.SignedRecord | None = None
        """The newest record, as a quorum signed it."""
        self.checkpoint_at_start: tuple[JobState, pb.SignedRecord] | None = None
        """The newest one in the log when this process started."""
        for decided in log_.decided():
            self.state, self.last = apply(self.state, block_of(decided)), decided.record
            if self.state.body.checkpoint != NONE:
                self.checkpoint_at_start = self.state, decided.record
        self.votes_from = log_.complete_from()
        self._pools: dict[int, EntryPool] = defaultdict(EntryPool)
        self._fetched: dict[int, pb.Decided] = {}
        """Steps that others have decided, and this seat not yet."""
        self._validations = Tasks()
        self._begin_step()
        for wire in log_.entries():
            self.pool.add(Entry.of(wire))
        self._stored = len(self.pool.entries)

    def _begin_step(self) -> None:
        c, step = self._context, self.state.step
        self._pools.pop(step - 2, None)
        self.pool = self._pools[step]
        self.rounds = Rounds(self.state.proposers, c.quorum, c.me)
        self._valid: dict[bytes, tuple[Entry, JobState]] = {}
        """Hash of a valid block -> its proposal, and the state after it."""
        self._deadlines: dict[tuple[Phase, int], float] = {}
        self._stored = self._counted = 0
        """How many entries of the pool are on disk, and how many ``rounds`` has seen."""

    @property
    def abstains(self) -> bool:
        """Whether this seat must sign nothing in this step, because it may have signed before it lost its log."""
        return self.votes_from is None or self.state.step < self.votes_from

    def vote_from(self, step: int) -> None:
        """End the silence of a seat that has lost its log."""
        self.log.set_complete_from(step)
        self.votes_from = step
        self.signal.fire()

    # ---- what this seat says

    def say(self, round_: int, body: pb.EntryBody) -> None:
        """Sign an entry of this step, store it, and send it. Nothing else signs entries, so no number is used twice."""
        kind = body.WhichOneof("kind") or ""
        index = len(self.pool.find(kind, round_, self._context.me))
        if self.abstains or index >= limits_of(self._context, kind)[0]:
            return
        entry = sign_entry(self._context, self.state.step, round_, index, body)
        try:
            self._validator.check_entry(open_entry(self._context, entry.wire))
        except ProtocolError as error:  # whoever serves such an entry counts as dead until the step ends
            log.error("step %d: this seat's %s is not valid, and is not sent: %s", self.state.step, kind, error)
            return
        # The others' entries are stored too: after a restart they prove why this seat is locked.
        self.log.add(self.state.step, [one.wire for one in (*self.pool.entries[self._stored :], entry)])
        self.pool.add(entry)
        self._stored = len(self.pool.entries)
        self.send(entry.wire)
        self.signal.fire()

    def propose(self, round_: int, block: bytes, valid_round: int = NO_ROUND) -> None:
        """As the proposer of that round."""
        self.say(round_, pb.EntryBody(proposal=pb.Proposal(block=block, valid_round=valid_round)))

    def stop_waiting(self, round_: int) -> None:
        """No valid proposal is expected in this round any more."""
        self.rounds.expire(Phase.PROPOSAL, round_)
        self.signal.fire()

    # ---- what others say

    def receive(self, wire: pb.Entry) -> None:
        """An entry of any seat, from any seat. Raises ProtocolError for one that no honest seat passes on."""
        head, step = message_of(wire.signed, RoundMessage), self.state.step
        if abs(head.step - step) <= 1 and head.round <= ROUNDS_AHEAD + (self.rounds.round if head.step == step else 0):
            self._admit(head.step, wire)

    def _admit(self, step: int, wire: pb.Entry) -> None:
        c, pool = self._context, self._pools[step]
        known = pool.by_name.get(name_of(wire))
        if known is not None and known.wire == wire:
            return
        entry = open_entry(c, wire)
        if entry.head.step != step:
            raise ProtocolError("entry", f"an entry of step {entry.head.step} in step {step}")
        self._validator.check_entry(entry)
        if (earlier := pool.add(entry)) is not None and entry.seat != c.me:
            proof = pb.Equivocation(first=earlier.wire.signed, second=wire.signed)
            self._on_equivocation(Equivocation.of(c, c.seats[entry.seat].account, proof))
        self.signal.fire()

    def receive_decided(self, step: int, decided: pb.Decided) -> None:
        """A line of another seat's log. Raises ProtocolError unless a quorum signed it."""
        if step < self.state.step or step in self._fetched:
            return
        c, record = self._context, decided.record
        cheque = self.cheque_of(record)
        if cheque.record.step != step or block_hash(block_of(decided)) != record.block:
            raise ProtocolError("record", f"this is not the block of step {step}")
        proposal = open_entry(c, decided.proposal).wire
        self.receive(proposal)  # its proposer may have sent another one here
        # Built anew from what was checked: whatever else came with it would go into the log, and to every worker.
        signatures = [to_wire(Signed(cheque.record, b"", one, "")) for _, one in sorted(cheque.signatures.items())]
        checked = signed_record(signatures, body_of(record), cheque.amounts)
        self._fetched[step] = pb.Decided(proposal=proposal, record=checked)
        self.signal.fire()

    def cheque_of(self, record: pb.SignedRecord) -> Cheque:
        """Raises ProtocolError unless a quorum signed it."""
        c = self._context
        return check_quorum(c.domain, c.job_id, record, [seat.hot_key for seat in c.seats], c.quorum)

    # ---- deciding

    def advance(self) -> tuple[pb.Decided, JobState] | None:
        """Cast the votes that are due. Call it after each ``signal``, and a few times a second for the timers.

        Returns what ``commit`` takes, once a quorum has signed this step's record."""
        if fetched := self._fetched.get(self.state.step):
            return fetched, apply(self.state, block_of(fetched))
        self._count_votes()
        self._run_timers()
        while not self.abstains and (vote := self.rounds.next_vote()):
            prevote = vote.phase is Phase.PREVOTE
            self.say(vote.round, pb.EntryBody(prevote=vote.value) if prevote else pb.EntryBody(precommit=vote.value))
            self._count_votes()
        valid_round, value = self.rounds.to_repeat()
        if value != NIL and self.rounds.proposer(self.rounds.round) == self._context.me:
            self.propose(self.rounds.round, self._valid[value][0].body.proposal.block, valid_round)
        decision = self.rounds.decision()
        return None if decision is None else self._sign_record(*self._valid[decision])

    def _count_votes(self) -> None:
        for entry in self.pool.entries[self._counted :]:
            round_, body = entry.head.round, entry.body
            if entry.kind == "prevote":
                self.rounds.add(Message(Phase.PREVOTE, round_, entry.seat, body.prevote))
            elif entry.kind == "precommit":
                self.rounds.add(Message(Phase.PRECOMMIT, round_, entry.seat, body.precommit))
            elif entry.kind == "proposal" and entry.seat == self.rounds.proposer(round_):
                self._validations.start(self._validate(entry))
        self._counted = len(self.pool.entries)

    def _run_timers(self) -> None:
        """Those of the votes. That of the proposal depends on the work, so ``verifier.round`` runs it."""
        round_, now = self.rounds.round, timeouts.now()
        for phase in set(self.rounds.timers()) - {Phase.PROPOSAL}:
            if now >= self._deadlines.setdefault((phase, round_), now + VOTE_SECONDS * (round_ + 1)):
                self.rounds.expire(phase, round_)

    async def _validate(self, entry: Entry) -> None:
        state, proposal, round_ = self.state, entry.body.proposal, entry.head.round
        value = block_hash(proposal.block)
        try:
            if value not in self._valid:
                block = pb.Block.FromString(proposal.block)
                for wire in block.entries:
                    if not message_of(wire.signed, RoundMessage).round == block.round <= round_:
                        raise ProtocolError("block", "it lists an entry of another round")
                    self._admit(state.step, wire)
                await self._validator.check_block(state, block)
                self._valid[value] = entry, apply(state, proposal.block)
        except (SentinelError, DecodeError) as error:
            log.warning("step %d: the proposal of seat %d is not valid: %s", state.step, entry.seat, error)
            self.stop_waiting(round_)
        else:
            self.rounds.add(Message(Phase.PROPOSAL, round_, entry.seat, value, proposal.valid_round))
            self.signal.fire()

    def _sign_record(self, proposal: Entry, after: JobState) -> tuple[pb.Decided, JobState] | None:
        """A record is signed only after the decision. So an honest seat signs one record a step, whatever others do."""
        assert after.record is not None
        own = to_wire(self._context.sign(after.record))
        self.say(0, pb.EntryBody(record=own))
        records = [(one.seat, one.body.record) for one in self.pool.find("record", 0)]
        alike = {seat: one for seat, one in sorted(records) if one[:-SIGNATURE_BYTES] == own[:-SIGNATURE_BYTES]}
        if len(alike) < self._context.quorum:
            return None
        return pb.Decided(proposal=proposal.wire, record=signed_record(alike.values(), after.body, after.pay)), after

    def commit(self, decided: pb.Decided, after: JobState) -> Cheque:
        """Append to the log, and go on to the next step. Raises NoHonestQuorum."""
        step, cheque = self.state.step, self.cheque_of(decided.record)
        signed_here = [message_of(one.body.record, StepRecord) for one in self.pool.find("record", 0, self._context.me)]
        if any(one != cheque.record for one in (after.record, *signed_here)):
            raise NoHonestQuorum(
                f"the seats disagree about step {step}: a quorum signed another record than this seat computes"
            )
        self.log.decide(step, decided)
        self.cancel()
        self._fetched.pop(step, None)
        self.state, self.last = after, decided.record
        self._begin_step()
        self.signal.fire()
        return cheque

    def cancel(self) -> None:
        self._validations.cancel()


def block_of(decided: pb.Decided) -> bytes:
    """The block of a line of the log; empty if it has none."""
    with suppress(DecodeError):
        return pb.EntryBody.FromString(decided.proposal.body).proposal.block
    return b""
