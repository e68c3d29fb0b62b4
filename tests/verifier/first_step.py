"""Valid entries and blocks of step 0, signed with the real keys. Nothing is computed, so the hashes are made up."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from sentinel_market.agreement.entries import Entry, to_stage_sum
from sentinel_market.chain.signing import sign
from sentinel_market.domain.messages import AggregateCommitment, StageGradient
from sentinel_market.domain.step_record import accepted_set_digest, gradient_set_digest
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import to_wire
from tests.support.mesh import JOB_ID
from tests.verifier.rig import DOMAIN, small_mesh
from verifier.agreement.consensus import Consensus
from verifier.agreement.entry_pool import sign_entry
from verifier.agreement.log import Log

ALL = (0, 1, 2, 3)
WORD = b"w" * 32
SESSION = 9
Team = tuple[int, ...]


def commitment(stage: int, microbatch: int) -> bytes:
    return bytes([stage, microbatch]) * 16


class FirstStep:
    """Four seats, and two stages with one worker each. Seats 0 and 2 keep stage 0; seats 1 and 3 keep stage 1."""

    def __init__(self, home: Path) -> None:
        self.mesh = small_mesh(home, seats=4, replicas=1, microbatches=4)
        self.seats = [self.mesh.seat(index) for index in ALL]
        self.context, self.state = self.seats[3].context, self.seats[3].consensus.state

    def start(self, home: Path) -> Consensus:
        """A new process of seat 3, with the log in ``home``."""
        return Consensus(self.context, Log(home), self.state, self.seats[3].validator, lambda _: None)

    def entry(self, seat: int, round_: int = 0, *, step: int = 0, index: int = 0, **body: Any) -> Entry:
        return sign_entry(self.seats[seat].context, step, round_, index, pb.EntryBody(**body))

    def done(self, seat: int, team: Team = ALL) -> pb.Done:
        done, own = pb.Done(team=team, secret_hash=WORD, last_secret=WORD), self.context.microbatches(seat, team)
        for stage in (0, 1) if own else ():
            commitments = [commitment(stage, one) for one in own]
            done.sets.add(slot=stage, nonce=1, session=SESSION, commitments=commitments, microbatches=own)
            done.leaf_digests.extend(commitments)
        return done

    def stage_sum(self, stage: int, team: Team = ALL, **changes: Any) -> pb.StageSum:
        microbatches = [one for seat in team for one in self.context.microbatches(seat, team)]
        accepted = accepted_set_digest([commitment(stage, one) for one in microbatches])
        primary, weights = self.state.accounts[team[stage]], self.state.weights[stage]
        message = StageGradient(JOB_ID, stage, 1, primary, SESSION, 1, 0, accepted, 4, WORD, weights)
        signed = sign(self.mesh.roster.worker_keys[stage], DOMAIN, replace(message, **changes))
        return pb.StageSum(signed=to_wire(signed), microbatches=microbatches)

    def update(
        self, stage: int, seat: int, /, team: Team = ALL, sums: list[pb.StageSum] | None = None, **changes: Any
    ) -> pb.Aggregate:
        sums = [self.stage_sum(stage, team)] if sums is None else sums
        c, inputs = self.seats[seat].context, gradient_set_digest(map(to_stage_sum, sums))
        weights, moments = self.state.weights[stage], self.state.moments[stage]
        message = AggregateCommitment(JOB_ID, stage, 0, c.account, inputs, weights, WORD, moments, WORD)
        return pb.Aggregate(signed=to_wire(c.sign(replace(message, **changes))), sums=sums, revisions=[0] * len(team))

    def block(self, round_: int = 0, team: Team = ALL) -> pb.Block:
        """The Dones by seat, then the updates by stage, then the reviews by driver."""
        entries = [self.entry(seat, round_, done=self.done(seat, team)) for seat in team]
        for stage in (0, 1):
            for seat in self.context.keepers(stage, team):
                entries.append(self.entry(seat, round_, index=stage, update=self.update(stage, seat, team)))
        for done in entries[: len(team)]:
            entries += [
                self.entry(one, round_, review=done.head.content) for one in self.context.reviewers(done.seat, team)
            ]
        accounts = [one.account for one in self.mesh.holders.values()]
        return pb.Block(round=round_, team=team, entries=[one.wire for one in entries], accounts=accounts)
