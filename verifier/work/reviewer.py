"""Judges again what another seat has driven. So f + 1 seats have accepted each frame behind an update.

A reviewer gets only the workers' signed results from the driver. It makes all inputs itself, from the job's data and
from the results that it has accepted. So a driver can neither give a worker false inputs nor hide a false result.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from sentinel_market.check import audit
from sentinel_market.check.engine import Engine
from sentinel_market.check.judge import Judge, Rules
from sentinel_market.check.verdict import VerdictKind
from sentinel_market.domain.cross_audit import CROSS_AUDIT_DIVISOR
from sentinel_market.domain.ids import FORWARD
from sentinel_market.domain.messages import FrameCommitment
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.commit import SessionKey
from sentinel_market.wire.signed import message_of, to_wire
from sentinel_market.wire.tensors import encode
from verifier.work.accepted_work import accepted_sets
from verifier.work.answers import Accepted, Answer, Held, open_answer

if TYPE_CHECKING:
    from verifier.seat import Seat


@dataclass
class ReviewedWork:
    """What a reviewer has accepted of the seat ``driver`` in one round."""

    driver: int
    held: dict[int, Held] = field(default_factory=dict)
    """By microbatch."""
    answers: dict[bytes, Answer] = field(default_factory=dict)
    """By the digest of each commitment."""


class Reviewer:
    """Lives for the whole run; ``begin`` starts a round. It works beside this seat's driver."""

    def __init__(self, seat: Seat) -> None:
        c = self._context = seat.context
        self._seat = seat
        # Baselines of its own: a lying driver must not shape those by which this seat drives. A policy without
        # audits, so that it watches no worker and draws nothing: ``_judge`` makes a smaller draw.
        self.engine = Engine(replace(c.policy, name="screen+confirm"), c.num_stages, c.spec.seed)
        self._step = -1
        self.backwards: dict[bytes, tuple[Accepted, Held]] = {}
        """Those accepted in this round, by digest, each with what it was made from. Keepers may ask for them."""

    def begin(self, step: int) -> None:
        """After ``Driver.begin``."""
        self._step, self.backwards = step, {}
        self.engine.begin_step(step)

    async def review(self, work: ReviewedWork, done: pb.Done) -> None:
        """Judge what is new in a Done. A worker whose result is false is accused.

        Raises ProtocolError if the Done must not count, and PeerGone."""
        account = self._context.seats[work.driver].account
        while wanted := [one for one in done.leaf_digests if one not in work.answers]:
            query = pb.SeatMessage(review_query=pb.ReviewQuery(step=self._step, commitments=wanted))
            for one in (await self._seat.peers.insist(account, query)).review_answer.accepted:
                await self._take(work, done, one)
            if wanted[0] not in work.answers:
                raise ProtocolError("review", f"seat {work.driver} does not show a frame that it accepted")
        summed = [work.answers[one] for part in done.sets for one in part.commitments]
        if any(one.backward is None for one in summed) or accepted_sets(map(Accepted.of, summed)) != list(done.sets):
            raise ProtocolError("review", f"seat {work.driver} lists other work than its frames show")

    async def _take(self, work: ReviewedWork, done: pb.Done, shown: pb.ReviewAnswer.Accepted) -> None:
        held, answer = await self._open(work, done, shown.result)
        if answer.digest in work.answers or answer.digest not in done.leaf_digests:
            raise ProtocolError("review", f"seat {work.driver} shows a frame that was not asked for")
        await self._judge(held, answer)
        work.answers.update((one.digest, answer) for one in answer.commitments)
        if answer.backward is not None:  # a copy, because a liar can pass on another result later
            self.backwards[answer.backward.digest] = Accepted.of(answer), held.copy()
        if shown.passed_on and answer.operation == pb.FORWARD:
            held.go_up(answer.stage, answer, packed=self._context.shapes.packed)
        elif shown.passed_on and answer.stage > 0:
            held.go_down(answer.stage, answer)

    async def _open(self, work: ReviewedWork, done: pb.Done, result: pb.Result) -> tuple[Held, Answer]:
        """Tie a result to the task that an honest driver would have given. Raises ProtocolError."""
        c, seat, step = self._context, self._seat, self._step
        m = message_of(next(iter(result.commitments), b""), FrameCommitment)
        if m.slot not in c.slots or m.microbatch not in c.microbatches(work.driver, list(done.team)):
            raise ProtocolError("review", f"seat {work.driver} shows a frame of no slot, or of another's microbatch")
        await seat.holders.wait_for_holder(m.slot, m.nonce)
        stage = c.stage_of(m.slot)
        operation = pb.LOSS if stage == c.num_stages - 1 else pb.FORWARD if m.direction == FORWARD else pb.BACKWARD
        if m.microbatch not in work.held:
            work.held[m.microbatch] = Held.of(m.microbatch, *seat.batches.batch(step, m.microbatch), c.num_stages)
        held = work.held[m.microbatch]
        if stage not in held.inputs or (operation != pb.FORWARD and stage not in held.incoming):
            raise ProtocolError("review", f"seat {work.driver} shows a frame before those that it was made from")
        key = SessionKey(c.job_id, m.slot, m.nonce, c.seats[work.driver].account, m.session)
        task = pb.Task(
            sequence=m.sequence,
            step=step,
            microbatch=m.microbatch,
            operation=operation,
            weights_hash=seat.weights.hashes[step][stage],
        )
        with seat.meter.section("crypto"):
            return held, open_answer(c, key, held, task, result)

    async def _judge(self, held: Held, answer: Answer) -> None:
        """As a driver does, but with fewer audits. Raises ProtocolError unless the answer is accepted."""
        c, driver = self._context, self._seat.driver
        rules = Rules(
            engine=self.engine,
            tolerance=c.tolerance,
            secret=driver.secret,
            in_warmup=driver.in_warmup,
            convict=lambda slot, _: self.engine.convict(slot),
        )
        judge = Judge(rules, answer)
        wide_fences = rules.in_warmup or self.engine.has_moved(answer.stage)
        share = audit.audit_share_ppm(c.policy, in_warmup=wide_fences) // CROSS_AUDIT_DIVISOR
        # Whoever has left its slot, or is convicted already, has nothing to lose by a lie.
        holder = answer.slot, answer.commitments[0].message.nonce
        nothing_to_lose = not c.is_present(*holder) or holder in self._seat.accusations.recorded
        with self._seat.meter.section("check"):
            judge.screen(driver.frames(held, answer), held.microbatch, answer.sketch)
            judge.draw = audit.Sampling(audited=nothing_to_lose or audit.is_audited(rules.secret, answer.digest, share))
            if not judge.in_doubt:
                judge.accept()
                return
        await driver.final_verdict(judge, held, answer, may_replay=False)  # a replay would be in no driver's set
        if judge.verdict.kind is not VerdictKind.ACCEPT:
            await self._seat.accusations.settled()  # the next round should begin without that worker
            raise ProtocolError("review", f"a result of slot {answer.slot} is not accepted: {judge.verdict.reason}")

    async def wait_for_reviews(self, driver: str, commitment: bytes) -> list[str]:
        """Wait until a driver's reviewers have accepted this commitment. Returns their accounts.

        The wait delays nothing, because the block needs these reviews too."""
        c, round_ = self._context, self._seat.round
        assert round_ is not None, "sums are judged only in a round"
        state, seat = round_.state, c.index_of(driver)
        reviewers = c.reviewers(seat, state.team)

        def reviewed() -> bool:
            dones = [
                state.done_hashes[seat, at] for at, one in state.dones[seat].items() if commitment in one.leaf_digests
            ]
            return all(any((one, done) in state.reviews for done in dones) for one in reviewers)

        await state.signal.until(reviewed)
        return [c.seats[one].account for one in reviewers]

    def show(self, sender: str, query: pb.ReviewQuery) -> pb.ReviewAnswer:
        """The other side: what this seat's driver has accepted. Raises ProtocolError("held")."""
        c, round_ = self._context, self._seat.round
        # Only reviewers may see results. An auditor that had seen one could fake its proof of work.
        if round_ is None or c.index_of(sender) not in c.reviewers(c.me, round_.state.team):
            raise ProtocolError("held", f"{sender} is no reviewer of this seat now")
        shown, digests, room = pb.ReviewAnswer(), set[bytes](), c.shapes.max_message_bytes
        for commitment in query.commitments:
            leaf = self._seat.audits.material.leaf(query.step, commitment)
            if leaf.answer.digest in digests:  # at the last stage one answer has two commitments
                continue
            digests.add(leaf.answer.digest)
            result = _result_of(leaf.answer)
            if (room := room - result.ByteSize()) < 0:
                break
            shown.accepted.add(result=result, passed_on=leaf.held.passed_on(leaf.answer))
        return shown


def _result_of(answer: Answer) -> pb.Result:
    """As its worker sent it."""
    return pb.Result(
        commitments=map(to_wire, answer.commitments),
        output=answer.output_bytes,
        gradient=answer.gradient_bytes,
        sketch=b"" if answer.sketch is None else encode(answer.sketch),
    )
