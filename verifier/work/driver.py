"""Drives this seat's microbatches through the stages, and judges every frame before it goes on.

Nothing unaccepted is ever passed on. What a worker returned without a final ACCEPT is made again by another
replica, in either pass, from the inputs and incoming gradients that are held here.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import replace

import torch

from sentinel_market.check import audit
from sentinel_market.check.confirm import Event
from sentinel_market.check.engine import Engine
from sentinel_market.check.frame import Frame
from sentinel_market.check.judge import Judge, Need, Rules
from sentinel_market.check.tolerance import Comparison, compare
from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.data.batches import Batches
from sentinel_market.domain.ids import FORWARD
from sentinel_market.domain.messages import FrameCommitment, Signed
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.evidence.recompute import against_sequence
from sentinel_market.evidence.screening import snapshot
from sentinel_market.wire import relay_pb2 as pb
from verifier.agreement.round_state import RoundState, SlotSession, TrainingStops
from verifier.context import SeatContext
from verifier.links.worker_server import WorkerServer, WorkerSession
from verifier.work.answers import (
    Accepted,
    Answer,
    Counters,
    Held,
    Leaf,
    Offence,
    Screened,
    frames_of,
    open_answer,
)
from verifier.work.cpu_meter import CpuMeter
from verifier.work.recompute import Recomputed, Recomputer
from verifier.work.replica_choice import ReplicaChoice
from verifier.work.weights import WeightsStore

log = logging.getLogger("verifier")


class Driver:
    """Lives for the whole run; ``begin`` starts a round."""

    def __init__(
        self,
        context: SeatContext,
        worker_server: WorkerServer,
        weights: WeightsStore,
        recomputer: Recomputer,
        meter: CpuMeter,
        batches: Batches,
        on_offence: Callable[[Offence], None],
        on_verdict: Callable[[int, Verdict, dict[str, object]], None],
        barred: Callable[[int], bool],
        on_ban: Callable[[int, str], None],
    ) -> None:
        """``on_offence`` starts an accusation.
        ``barred(slot)``: quarantined, in this step or before, or distrusted by this driver alone. ``on_ban(slot,
        reason)``: statistics alone condemn a worker (policy ``screen``): that binds this driver only."""
        self.context = context
        self._worker_server = worker_server
        self._weights = weights
        self._recomputer = recomputer
        self._meter = meter
        self._batches = batches
        self._mean_targets = 1.0
        self._on_offence = on_offence
        self._on_verdict = on_verdict
        self._barred = barred
        self._on_ban = on_ban
        self.engine = engine = Engine(context.policy, context.num_stages, context.spec.seed)
        self.secret = b""
        self._first_step = -1
        """The first that this process has driven."""
        self._rules: Rules
        self.choice = ReplicaChoice(
            context, worker_server, barred, engine.overloaded, engine.new_holder, self.time_limit
        )
        self.replay_micros = 0
        """Compute time of all replays of the run."""
        self._state = RoundState(-1)
        self._embedding = torch.empty(0)
        self._head: torch.Tensor | None = None
        self.held: list[Held] = []
        self.accepted: list[Accepted] = []
        self.leaves: dict[bytes, Leaf] = {}
        self.counters = Counters()

    @property
    def in_warmup(self) -> bool:
        """Whether the baselines are young. After a restart they are so again."""
        return self.context.in_warmup(self._state.step - self._first_step)

    # ---- one step

    async def begin(self, state: RoundState, secret: bytes) -> None:
        """Forget the step before and fetch what this one is screened against."""
        self._state, self.secret = state, secret
        if self._first_step < 0:
            self._first_step = state.step
        self.engine.begin_step(state.step)
        policy, in_warmup = self.context.policy, self.in_warmup
        frames = 2 * self.context.num_stages * len(self.context.microbatches(self.context.me, state.team))
        self._rules = Rules(
            engine=self.engine,
            tolerance=self.context.tolerance,
            secret=secret,
            in_warmup=in_warmup,
            convict=lambda slot, _: self.engine.convict(slot),
            replays_left=audit.most_backward_replays(policy, frames=frames, in_warmup=in_warmup),
        )
        self.held, self.accepted, self.leaves = [], [], {}
        self.counters = Counters()
        self._mean_targets = self._batches.mean_targets(state.step)
        if policy.screens and self.context.num_stages > 1:
            self._embedding, self._head = await asyncio.gather(
                self._weights.table(state.step, 0), self._weights.table(state.step, self.context.num_stages - 1)
            )

    async def drive(self) -> None:
        """All my microbatches, forward and backward, each frame judged; then whatever was dropped meanwhile."""
        async with asyncio.TaskGroup() as group:
            for microbatch in self.context.microbatches(self.context.me, self._state.team):
                group.create_task(self._microbatch(microbatch))
        await self.repair()

    async def repair(self) -> None:
        """Replay until every (stage, microbatch) of mine is in a sum that counts."""
        while missing := self._missing():
            async with asyncio.TaskGroup() as group:
                for stage, held in missing:
                    group.create_task(self._again(stage, held))

    def _missing(self) -> list[tuple[int, Held]]:
        covered = {(a.stage, a.microbatch) for a in self.valid()}
        return [
            (stage, held)
            for held in self.held
            for stage in range(self.context.num_stages)
            if (stage, held.microbatch) not in covered
        ]

    def valid(self) -> list[Accepted]:
        """What counts now: nothing of a worker that was dropped or barred since."""
        return [a for a in self.accepted if not self._state.void(a.slot, a.session) and not self._barred(a.slot)]

    async def _microbatch(self, microbatch: int) -> None:
        last = self.context.num_stages - 1
        held = Held.of(microbatch, *self._batches.batch(self._state.step, microbatch), self.context.num_stages)
        forwards: dict[int, Answer] = {}
        for stage in range(last):
            forwards[stage] = answer = await self._until_accepted(stage, held, pb.FORWARD)
            held.go_up(stage, answer, packed=self.context.shapes.packed)
        answer = await self._until_accepted(last, held, pb.LOSS)
        assert answer.output is not None
        held.loss = float(answer.output.sum()) / self._mean_targets
        for stage in reversed(range(last)):
            held.go_down(stage + 1, answer)
            answer = await self._until_accepted(stage, held, pb.BACKWARD, forwards[stage])
        self.held.append(held)

    async def _again(self, stage: int, held: Held) -> None:
        operation = pb.LOSS if stage == self.context.num_stages - 1 else pb.BACKWARD
        await self._until_accepted(stage, held, operation)

    async def _until_accepted(self, stage: int, held: Held, operation: int, forward: Answer | None = None) -> Answer:
        """One unit of work by whichever replica does it well. ``forward``: for a backward, the answer whose worker
        kept the graph; it is asked first. Raises TrainingStops."""
        avoid: set[SlotSession] = set()
        flagged = 0
        while True:
            prefer = None if forward is None else forward.session
            if prefer is not None and (prefer.id in avoid or not self.choice.usable(prefer)):
                prefer = None
            session = prefer or await self.choice.pick(stage, avoid)
            try:
                answer = await self._work(session, stage, held, operation, forward if prefer is not None else None)
            except (PeerGone, ProtocolError) as error:
                # If the worker's sum was dropped meanwhile, its open tasks went with it: that is no new failure.
                if not self._state.void(*session.id):
                    self._accident(session, error)
                avoid.add(session.id)
                continue
            final = await self._judge(held, answer, refused_twice=flagged > 1)
            if final is not None:
                return final
            if not answer.is_finite:
                await self.require_finite(self._state.step, held.microbatch)
            flagged += 1
            avoid.add(session.id)

    async def require_finite(self, step: int, microbatch: int) -> None:
        """Compute a microbatch here, through all stages. Raises TrainingStops if the model has diverged."""
        if await self._recomputer.diverges(step, *self._batches.batch(step, microbatch)):
            stop = pb.Stop(reason=pb.Stop.DIVERGED, microbatch=microbatch)
            raise TrainingStops(stop, f"microbatch {microbatch} gives NaN or Inf")

    def _accident(self, session: WorkerSession, error: Exception) -> None:
        """A failure, not a proven lie: it costs the unit of work, never stake. The worker rests for half a second."""
        log.info("step %d slot %d: %s", self._state.step, session.slot.slot, error)
        self.counters.accidents.append((session.slot.slot, str(error)[:200]))
        self.engine.inconclusive(session.slot.slot, session.stage)
        session.suspended_until = max(session.suspended_until, time.monotonic() + 0.5)

    # ---- asking

    def time_limit(self) -> float:
        """Seconds for one task: far above what workers have needed. In its first step nothing is measured yet, and a
        task may wait behind all others."""
        pace = self.context.pace
        work = pace.microbatch if self._state.step > self._first_step else pace.step
        return max(15.0 + pace.transfer + work, 50 * self._worker_server.usual_seconds)

    async def _work(
        self, session: WorkerSession, stage: int, held: Held, operation: int, forward: Answer | None
    ) -> Answer:
        if operation == pb.BACKWARD and forward is None:
            # This worker has no autograd graph of the microbatch: it must do the forward first.
            forward = await self.ask(session, stage, held, pb.FORWARD, 0)
            await self._judge_repeat(held, forward)
            answer = await self.ask(session, stage, held, pb.BACKWARD, forward.dispatch)
            return replace(answer, compute_micros=answer.compute_micros + forward.compute_micros)
        return await self.ask(session, stage, held, operation, 0 if forward is None else forward.dispatch)

    async def ask(
        self, session: WorkerSession, stage: int, held: Held, operation: int, forward_dispatch: int
    ) -> Answer:
        """One task for one worker. Its answer is tied to its signatures, and not judged."""
        step = self._state.step
        weights_hash = self._weights.hashes[step][stage]
        task = pb.Task(
            step=step,
            microbatch=held.microbatch,
            operation=operation,  # type: ignore[arg-type]
            weights_hash=weights_hash,
            forward=forward_dispatch,
        )
        if operation != pb.BACKWARD:
            task.input = held.inputs[stage]
        if operation != pb.FORWARD:
            task.incoming = held.incoming[stage]
        result = await session.task(task, self.time_limit())
        with self._meter.section("crypto"):
            return replace(open_answer(self.context, session.key, held, task, result), session=session)

    # ---- judging

    async def _judge_repeat(self, held: Held, forward: Answer) -> None:
        """A forward done again because its graph was elsewhere: it must agree with the one that was accepted, or a
        recompute says who is wrong. Raises ProtocolError when it is not accepted."""
        assert forward.output is not None
        known = held.activation(forward.stage + 1, self.context.shapes)
        compared = compare(forward.output, known, self.context.tolerance)
        if compared.agrees:
            self._accept(forward, held)
            return
        judge = Judge(self._rules, forward)
        judge.accuse(FORWARD, f"a repeated forward differs from the accepted one: {compared.text()}")
        if not self.context.policy.confirms or await self._accept_or_refuse(judge, held, forward) is not forward:
            raise ProtocolError("forward", f"the forward before this backward was not accepted: {compared.text()}")

    def frames(self, held: Held, answer: Answer) -> list[Frame]:
        """Everything in an answer of this step that can be screened."""
        return frames_of(self.context, answer, held, self._state.step, self._embedding, self._head)

    async def _judge(self, held: Held, answer: Answer, *, refused_twice: bool = False) -> Answer | None:
        """The final verdict on an answer. Returns the accepted answer, which may be that of a replica that replayed
        it, or None: then somebody else must do the work. ``refused_twice``: two other replicas' answers to the
        same work were refused before."""
        judge = Judge(self._rules, answer)
        with self._meter.section("check"):
            for ban in judge.screen(self.frames(held, answer), held.microbatch, answer.sketch):
                self._on_ban(ban.worker, ban.reason)
        for direction, screening in judge.screenings:
            if screening.verdict.scores or screening is judge.suspect:
                self._tell(answer, held, direction, screening.verdict)
        self.counters.suspects += judge.suspect is not None
        if judge.suspect is not None and not self.context.policy.confirms:
            return self._without_confirmation(judge, held, answer, refused_twice)
        if judge.in_doubt:
            return await self._accept_or_refuse(judge, held, answer)
        with self._meter.section("check"):
            judge.accept()
        self._accept(answer, held)
        return answer

    def _without_confirmation(
        self, judge: Judge[Signed[FrameCommitment]], held: Held, answer: Answer, refused_twice: bool
    ) -> Answer | None:
        """What happens to a suspect under a policy that never confirms: another replica does the work. If a third is
        flagged, too, honest values have changed: its frame is accepted, and the baseline learns the change from it. A
        frame with NaN or Inf is never passed on."""
        assert judge.suspect is not None and answer.session is not None
        if not answer.is_finite:
            self._accident(answer.session, ProtocolError("nonfinite", judge.suspect.verdict.reason))
            return None
        if not (refused_twice and self.context.policy.screens):
            return None
        judge.accept()
        self._accept(answer, held)
        return answer

    async def _accept_or_refuse(
        self, judge: Judge[Signed[FrameCommitment]], held: Held, answer: Answer
    ) -> Answer | None:
        """The final verdict on an answer in doubt, and what is accepted then. Returns as ``_judge``."""
        assert answer.session is not None
        replay = await self.final_verdict(judge, held, answer, may_replay=True)
        if judge.verdict.kind is VerdictKind.INCONCLUSIVE:
            # Nothing is proven: neither the answer nor its replay is used.
            self._accident(answer.session, ProtocolError("inconclusive", judge.verdict.reason))
            return None
        if replay is not None:
            self._accept(replay, held)
        if judge.refuted is not None:
            return replay
        self._accept(answer, held)
        return answer

    async def final_verdict(
        self, judge: Judge[Signed[FrameCommitment]], held: Held, answer: Answer, *, may_replay: bool
    ) -> Answer | None:
        """Bring ``judge`` to its final verdict, and accuse whom a recompute refutes. Returns the replay, if there was
        one and it stands."""
        step, baselines = self._state.step, judge.rules.engine.baselines
        # Copy the baselines before the first await: the frames were screened against this state of them.
        screened = {
            direction: Screened(one.verdict, snapshot(baselines[answer.stage, direction]))
            for direction, one in judge.screenings
            if one.values
        }
        replay, reference = await self._fetch_for(judge, held, answer, may_replay)
        final, history = judge.verdict, tuple(judge.history)
        self._tell(answer, held, answer.directions[-1], final, history=[one.to_json() for one in history])
        if judge.replay_refuted is not None:
            assert replay is not None and reference is not None
            signed, found = judge.replay_refuted
            reason = "its own replay fails the recompute"
            self._on_offence(Offence(replay, signed, held, reference, found, None, reason, step, history=history))
            replay = None
        if judge.refuted is not None:
            assert reference is not None
            signed, found = judge.refuted
            self._on_offence(
                Offence(
                    answer,
                    signed,
                    held,
                    reference,
                    found,
                    judge.suspect.verdict if judge.suspect else None,
                    final.reason,
                    step,
                    screened.get(signed.message.direction),
                    history,
                    () if replay is None else (replay,),
                )
            )
        return replay

    async def _fetch_for(
        self, judge: Judge[Signed[FrameCommitment]], held: Held, answer: Answer, may_replay: bool
    ) -> tuple[Answer | None, Recomputed | None]:
        """Get the judge of ``answer`` what it needs, until its verdict is final. Returns the replay and the recompute,
        where there were any."""
        others: list[WorkerSession] = []
        replay: Answer | None = None
        reference: Recomputed | None = None
        for need in judge.needs():
            if need is Need.SPOT_CHECK:
                judge.spot_check = await self._spot_check(held, answer, judge.drawn_sequence(len(held.tokens)))
            elif need is Need.REPLICAS:
                self.counters.confirmations += 1
                if may_replay:
                    others = [s for s in self.choice.live(answer.stage) if s.slot.slot != answer.slot]
                judge.replicas = len(others)
            elif need is Need.REPLAY:
                judge.replay = replay = await self.replay(held, answer, others)
            elif need is Need.RECOMPUTE:
                self.counters.recomputes += 1
                judge.reference = reference = await self.recompute(held, answer)
            else:
                judge.precise = await self.recompute(held, answer, precise=True)
        self.counters.audits += any(one.event is Event.AUDIT for one in judge.history)
        return replay, reference

    async def _spot_check(self, held: Held, answer: Answer, sequence: int) -> Comparison | None:
        """One sequence of an answer against this seat's recompute of it; None where the weights are gone."""
        found = await self.recompute(held, answer, slice(sequence, sequence + 1))
        if found is None:
            return None
        return against_sequence(answer.output, answer.gradient, found, sequence, self.context.tolerance)

    async def replay(self, held: Held, answer: Answer, others: list[WorkerSession]) -> Answer | None:
        """The same work by one of ``others``; None where it is lost."""
        session = self.choice.draw(others)
        try:
            replay = await self._work(session, answer.stage, held, answer.operation, None)
        except (PeerGone, ProtocolError) as error:
            self._accident(session, error)
            return None
        self.replay_micros += replay.compute_micros
        return replay

    async def recompute(
        self, held: Held, answer: Answer, part: slice = slice(None), *, precise: bool = False
    ) -> Recomputed | None:
        """The same work by this seat, of these sequences; None where the weights are gone."""
        step, stage = answer.commitments[0].message.step, answer.stage
        x, incoming = held.given(stage, answer.operation, self.context.shapes)
        try:
            return await self._recomputer.run(
                step, stage, x[part], None if incoming is None else incoming[part], precise=precise
            )
        except (PeerGone, ProtocolError) as error:
            log.warning("step %d stage %d cannot be recomputed: %s", step, stage, error)
            return None

    def _tell(self, answer: Answer, held: Held, direction: int, verdict: Verdict, **more: object) -> None:
        where = {"step": self._state.step, "direction": direction, "stage": answer.stage, "microbatch": held.microbatch}
        self._on_verdict(answer.slot, verdict, {**where, **more})

    def _accept(self, answer: Answer, held: Held) -> None:
        """It counts. Each of its commitments is a leaf that an auditor may ask for."""
        self.leaves.update((c.digest, Leaf(c, answer, held)) for c in answer.commitments)
        if answer.backward is not None:
            self.accepted.append(Accepted.of(answer))
