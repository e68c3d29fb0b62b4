"""What a seat does in one round of a step: drive, review, update, propose, and notice that the round fails."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable
from contextlib import suppress
from typing import TYPE_CHECKING

from sentinel_market.agreement.entries import Entry, RoundWork, update_of
from sentinel_market.domain import assignment
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from verifier.agreement import blocks
from verifier.agreement.round_state import RoundState, TrainingStops
from verifier.agreement.teams import choose_team, team_of
from verifier.links import timeouts
from verifier.tasks import first_of
from verifier.work.accepted_work import accepted_work
from verifier.work.reviewer import ReviewedWork
from verifier.work.updates import Update

if TYPE_CHECKING:
    from verifier.seat import Seat

log = logging.getLogger("verifier")

PAUSE_SECONDS = 1.0
"""The pause before working in a round that will probably fail."""


class Round:
    """The seat calls ``look`` whenever something has changed, and cancels ``run`` when the round is over."""

    def __init__(self, seat: Seat, number: int) -> None:
        self.seat, self.context, self.consensus = seat, seat.context, seat.consensus
        self.job_state = seat.consensus.state
        self.state = RoundState(self.job_state.step, number)
        self.proposer = seat.consensus.rounds.proposer(number)
        self._keeps_failing = number > len(self.context.seats)
        """Whether every seat has been the proposer of a failed round."""
        self.began = math.inf
        """When this seat was ready for work."""
        self._failed = False
        self._taken = 0
        """How many entries of the pool were looked at."""

    def say(self, body: pb.EntryBody) -> None:
        """Sign and send an entry of this round."""
        self.consensus.say(self.state.round, body)

    # ---- listening

    def look(self) -> None:
        """Take the new entries. Stop waiting for a proposal if none can be expected."""
        state, entries = self.state, self.consensus.pool.entries
        state.team = state.team or team_of(self.consensus, state.round)
        while state.team and self._taken < len(entries):
            self._taken += 1
            self._take(entries[self._taken - 1])
        state.signal.fire()
        if self.job_state.training and self.seat.cheques.job_closed and state.stops.keys() & set(state.team):
            self.say(pb.EntryBody(stop=pb.Stop(reason=pb.Stop.CLOSED)))
        if not self._failed and (why := self._why_it_fails()):
            log.warning("step %d, round %d fails: %s", state.step, state.round, why)
            self._failed = True
            self.consensus.stop_waiting(state.round)

    def _take(self, entry: Entry) -> None:
        c, state, body = self.context, self.state, entry.body
        for conviction in entry.quarantines:
            self.seat.accusations.take(conviction)
        if entry.head.round != state.round:
            return
        if entry.kind == "done" and blocks.fits_round(c, self.job_state, state.team, entry.seat, body.done):
            state.add(entry)
        elif not self.job_state.training:
            return
        elif entry.kind in ("stop", "review"):
            state.add(entry)
        elif entry.kind == "update" and entry.seat in c.keepers(update_of(body.update).stage, state.team):
            state.add(entry)
            self._compare_updates(update_of(body.update).stage)
        elif entry.kind == "suspected":
            stage = blocks.stage_of_sums(c, body.suspected)
            if entry.seat == assignment.primary_of(stage, state.team):
                state.suspected.setdefault(stage, body.suspected)
        elif entry.kind == "exclude" and entry.seat == assignment.primary_of(c.stage_of(body.exclude.slot), state.team):
            state.exclude(body.exclude.slot, body.exclude.session, body.exclude.reason[:300])
            self.seat.holders.let_begin_anew(state, (body.exclude.slot, body.exclude.session))

    def _compare_updates(self, stage: int) -> None:
        own = self.state.updates.get((stage, self.context.me))
        for seat in self.context.keepers(stage, self.state.team):
            if own and (other := self.state.updates.get((stage, seat))) and not blocks.same_update(own, other):
                self.seat.audits.dispute(other)
                self.say(pb.EntryBody(give_up=seat))

    def _why_it_fails(self) -> str:
        state, team = self.state, set(self.state.team)
        if unfit := self.seat.unfit & {self.proposer, *team}:
            return f"seat {min(unfit)} is missing, or has lied"
        if gave_up := team.intersection(one.seat for one in self.consensus.pool.find("give_up", state.round)):
            return f"seat {min(gave_up)} gave up"
        if state.round == 0 and len(team) < self.context.quorum:
            return "too many seats are away"
        limit = (state.round + 1) * self.seat.round_seconds()
        return f"it has taken {limit:.0f} s" if timeouts.now() > self.began + limit else ""

    # ---- working

    async def run(self) -> None:
        """Until it is cancelled."""
        self.seat.accusations.begin(self.state)
        self.seat.driver.choice.begin(self.state)
        await self.consensus.signal.until(lambda: not self.consensus.abstains)
        async with asyncio.TaskGroup() as group:
            if self.proposer == self.context.me:
                group.create_task(self._guarded(self._propose(), self.context.me))
            group.create_task(self._guarded(self._work(), self.context.me))
            for other in self.context.others:
                group.create_task(self._guarded(self._confirm_stop(other.index), self.context.me))

    async def _guarded(self, work: Awaitable[None], responsible: int) -> None:
        """Tell the others why ``work`` cannot be finished."""
        try:
            await work
        except* TrainingStops as group:
            found = first_of(group)
            log.warning("step %d: %s", self.state.step, found)
            self.say(pb.EntryBody(stop=found.stop))
        except* (PeerGone, ProtocolError) as group:
            log.warning("step %d, round %d: this seat gives up: %s", self.state.step, self.state.round, first_of(group))
            self.say(pb.EntryBody(give_up=responsible))

    async def _work(self) -> None:
        c, seat, state = self.context, self.seat, self.state
        if self.consensus.pool.find("done", state.round, c.me):
            self.began = timeouts.now()
            log.warning("step %d: the work of round %d was lost in the restart", state.step, state.round)
            self.say(pb.EntryBody(give_up=c.me))
            return
        try:
            await seat.ready_for_step()
        finally:
            self.began = timeouts.now()
        await state.signal.until(lambda: len(state.team) >= c.quorum)
        if self._failed or self._keeps_failing:
            await asyncio.sleep(PAUSE_SECONDS)  # if the others go on all the same, they need this seat's work
        if not self.job_state.training or c.me not in state.team:
            self._say_done(pb.Done())
            return
        await seat.driver.begin(state, c.secret(state.step))
        seat.reviewer.begin(state.step)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._drive())
            for driver in state.team:
                if c.me in c.reviewers(driver, state.team):
                    group.create_task(self._guarded(self._review(driver), driver))
            for stage in range(c.num_stages):
                primary, *others = c.keepers(stage, state.team)
                if c.me == primary:
                    group.create_task(self._reduce(stage))
                elif c.me in others:
                    group.create_task(self._guarded(self._repeat_update(stage), primary))

    async def _drive(self) -> None:
        """Say Done. Say it again whenever a worker's sum is dropped, after others have repeated that work."""
        seat, state = self.seat, self.state

        def dropped() -> int:
            return len(state.excluded) + len(state.quarantines)

        await seat.driver.drive()
        said = None
        while len(state.primary_updates()) < self.context.num_stages:
            await seat.accusations.settled()
            await seat.driver.repair()
            if not seat.accusations.open:
                known = dropped()
                now = [one.digest for one in seat.driver.valid()], len(state.quarantines)
                if now != said:
                    said = now
                    seat.audits.material.keep(state.step, seat.driver.leaves)
                    self._say_done(accepted_work(seat.driver))
                await state.signal.until(lambda: dropped() > known)  # noqa: B023

    def _say_done(self, done: pb.Done) -> None:
        done.team.extend(self.state.team)
        done.quarantines.extend(self.state.quarantines.values())
        self.seat.audits.add_findings(self.state.step, done)
        self.say(pb.EntryBody(done=done))

    async def _review(self, driver: int) -> None:
        """Judge the frames behind each Done of another seat, and say so."""
        state, work, reviewed = self.state, ReviewedWork(driver), set[int]()
        while True:
            await state.signal.until(lambda: bool(state.dones.get(driver, {}).keys() - reviewed))
            revision = min(state.dones[driver].keys() - reviewed)
            await self.seat.reviewer.review(work, state.dones[driver][revision])
            reviewed.add(revision)
            self.say(pb.EntryBody(review=state.done_hashes[driver, revision]))

    async def _reduce(self, stage: int) -> None:
        update = await self.seat.reducer_type(self, stage).reduce()
        if update.overflow != "moments":  # the other keepers must see for themselves that the weights overflow
            self.say(pb.EntryBody(update=update.aggregate))
        await self._require_finite(update)

    async def _repeat_update(self, stage: int) -> None:
        update = await self.seat.reducer_type(self, stage).repeat()
        await self._require_finite(update)
        self.say(pb.EntryBody(update=update.aggregate))

    async def _require_finite(self, update: Update) -> None:
        """AdamW's step is bounded, so only the job's settings make the weights overflow. But a liar can make the
        moments overflow with a huge gradient. So that counts as divergence only if the job's own data cause it."""
        if update.overflow == "weights":
            raise TrainingStops(pb.Stop(reason=pb.Stop.DIVERGED), "the update gives NaN or Inf")
        if update.overflow:
            for microbatch in range(self.context.spec.training.microbatches):
                await self.seat.driver.require_finite(self.state.step, microbatch)
            raise ProtocolError("aggregate", "the sums are far larger than the job's data give")

    async def _confirm_stop(self, claimant: int) -> None:
        """Only one driver may come upon a reason to stop. The others then look for themselves."""
        state, driver = self.state, self.seat.driver
        await state.signal.until(lambda: claimant in state.stops)
        stop = state.stops[claimant]
        if stop.reason == pb.Stop.DIVERGED and self.context.me not in state.stops:
            with suppress(PeerGone):  # a claim that cannot be checked is no reason to give up
                await driver.require_finite(state.step, stop.microbatch)
        elif stop.reason == pb.Stop.NO_WORKERS:
            await driver.choice.pick(stop.stage, ())

    # ---- proposing

    async def _propose(self) -> None:
        c, state = self.context, self.state
        if self.consensus.pool.find("proposal", state.round, c.me):
            return  # the block of an earlier round is proposed again
        if state.round > 0:
            if self._keeps_failing:
                await asyncio.sleep(PAUSE_SECONDS)
            self.say(pb.EntryBody(team=pb.Team(seats=choose_team(c, self.consensus, state.round, self.seat.unfit))))
        while (work := self._complete_work()) is None:
            await state.signal.wait()
        self.consensus.propose(state.round, await self.seat.validator.build_block(work))

    def _complete_work(self) -> RoundWork | None:
        """The entries of a valid block, if there are any yet."""
        c, state = self.context, self.state
        stops = state.agreed_stop(c.spec.seats) is not None
        work = RoundWork(state.step, state.round, state.team)
        dones, reviews = self._needed_dones(), blocks.due_reviews(c, state)
        for entry in state.entries:
            if entry.kind == "done":
                needed = (entry.seat, entry.head.index) in dones
            elif entry.kind == "review":
                needed = (review := (entry.seat, entry.body.review)) in reviews and review not in work.reviews
            else:
                needed = True
            if needed and (entry.kind == "stop") == stops:
                work.add(entry)
        try:
            blocks.check_work(c, self.job_state, work)
        except ProtocolError:
            return None
        return work

    def _needed_dones(self) -> set[tuple[int, int]]:
        """(seat, revision). For a seat of the team, the Dones that the updates used. For other seats, or without
        updates, the first Done."""
        state, used = self.state, self.state.used_dones()
        return used | {(seat, min(known)) for seat, known in state.dones.items() if not (used and seat in state.team)}
