"""A keeper's work at one stage: get the replicas' sums, judge them, and have the update computed.

Every keeper judges for itself, so no single seat can let a false sum through. A sum is recomputed whole if it
contradicts its sketches, if the screen suspects it, or if it is drawn for an audit. Only a recompute convicts.
A sum that does not come is left out, and other workers repeat its work.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

from sentinel_market.chain.eip712 import number
from sentinel_market.chain.signing import check
from sentinel_market.check import audit
from sentinel_market.check.frame_screen import Screening
from sentinel_market.check.tolerance import compare_sketch
from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.domain import step_record
from sentinel_market.domain.messages import Signed, StageGradient
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.models.sketch import Sketch
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import from_wire, to_wire
from sentinel_market.wire.tensors import all_finite, decode, encoded_hash
from verifier.agreement.blocks import check_inputs, check_sums, dones_behind, parts_of, sessions_in
from verifier.agreement.round_state import SlotSession
from verifier.links.worker_server import WorkerSession
from verifier.work.stage_gradient import GradientOffence, Whole
from verifier.work.updates import Update

if TYPE_CHECKING:
    from verifier.round import Round

log = logging.getLogger("verifier")

SUM_SECONDS = 20.0


@dataclass(frozen=True)
class ReplicaSum:
    """A replica's sum, tied to its signature; not judged yet. ``problem``: how it contradicts itself, or ""."""

    entry: pb.StageSum
    flat: torch.Tensor
    signed: Signed[StageGradient]
    parts: tuple[tuple[str, pb.AcceptedSet], ...]
    problem: str

    @property
    def slot(self) -> int:
        """Whose sum it is."""
        return self.signed.message.slot

    @property
    def key(self) -> SlotSession:
        """(slot, session)."""
        return self.slot, self.signed.message.session

    @property
    def content(self) -> tuple[int, int, bytes, bytes]:
        """The same whenever the same replica hands in the same sum of the same set."""
        return *self.key, self.signed.message.accepted_set, self.signed.message.gradient_hash


@dataclass(frozen=True)
class Doubt:
    """A sum that is to be recomputed. ``screened`` is an ACCEPT where it was only drawn for an audit."""

    replica_sum: ReplicaSum
    screened: Verdict

    @property
    def suspect(self) -> bool:
        return self.screened.kind is not VerdictKind.ACCEPT


class Reducer:
    """Of one stage in one round."""

    def __init__(self, round_: Round, stage: int) -> None:
        self.context, self.stage = round_.context, stage
        self._round, self._seat, self._state = round_, round_.seat, round_.state
        self._keepers = self.context.keepers(stage, self._state.team)
        self._weights_hash = round_.job_state.weights[stage]
        self._sketch = Sketch(self.context.job_id, self._state.step)
        self._cleared_sums: set[tuple[int, int, bytes, bytes]] = set()
        """By ``ReplicaSum.content``."""
        self._screenings: dict[int, Screening] = {}

    async def reduce(self) -> Update:
        """As the primary: wait for every driver, ask every replica, drop what fails and wait again, then update."""
        state = self._state
        while True:
            while (revisions := self._agreed()) is None:
                await state.signal.wait()
            dones = {one: state.dones[one][revision] for one, revision in zip(state.team, revisions, strict=True)}
            wanted = sessions_in(self.context, dones, self.stage)
            found = await asyncio.gather(*(self._sum(dones, key) for key in wanted))
            for key, one in zip(wanted, found, strict=True):
                if isinstance(one, str):
                    self._drop(key, one)
            sums = [one for one in found if isinstance(one, ReplicaSum)]
            if len(sums) < len(wanted):
                continue
            doubted = self._screen(sums)
            # A sum that contradicts itself will be dropped, so nobody else needs to look at it.
            if (
                any(one.suspect for one in doubted)
                and not any(one.problem for one in sums)
                and self.stage not in state.suspected
            ):
                self._round.say(
                    pb.EntryBody(suspected=pb.Aggregate(sums=[one.entry for one in sums], revisions=revisions))
                )
            if await self._judge_all(doubted) and self._agreed() == revisions:
                return await self._update(sums, revisions)

    async def repeat(self) -> Update:
        """As a further keeper: judge the sums that the primary has chosen, and compute the same update.

        Raises ProtocolError if one of them must not count, and PeerGone."""
        state, primary = self._state, self._keepers[0]
        await state.signal.until(lambda: (self.stage, primary) in state.updates or self.stage in state.suspected)
        if (self.stage, primary) not in state.updates:
            with suppress(PeerGone, ProtocolError):  # only the sums of the update count
                await self._recompute_ahead(state.suspected[self.stage])
        await state.signal.until(lambda: (self.stage, primary) in state.updates)
        given = state.updates[self.stage, primary]
        await state.signal.until(lambda: dones_behind(state, given) is not None)
        check_inputs(self.context, self._round.job_state, state, given)
        sums = await self._from_primary(given)
        if not await self._judge_all(self._screen(sums)):
            raise ProtocolError("aggregate", f"seat {primary} has accepted a sum that this seat refuses")
        return await self._update(sums, given.revisions)

    async def _recompute_ahead(self, given: pb.Aggregate) -> None:
        """Recompute suspects while the primary does, to save time. A false sum is left to the primary."""
        state, update = self._state, (self.stage, self._keepers[0])
        await state.signal.until(lambda: dones_behind(state, given) is not None or update in state.updates)
        check_sums(self.context, self._round.job_state, state, self.stage, given)
        for one in self._screen(await self._from_primary(given)):
            # No audits yet: the primary would see which sums are drawn, and could still replace them.
            if one.suspect and (await self._recompute(one)).verdict.kind is not VerdictKind.ACCEPT:
                return

    async def _from_primary(self, given: pb.Aggregate) -> list[ReplicaSum]:
        """Fetch sums that have passed ``check_sums``."""
        seat, step, dones, sums = self._seat, self._state.step, dones_behind(self._state, given), []
        assert dones is not None
        for entry in given.sums:
            await seat.holders.account_of(step, entry)
            seat.holders.require_recent(entry)
            signed = from_wire(self.context.domain, entry.signed, StageGradient)
            data = await seat.weights.fetch(signed.message.gradient_hash, step, self._keepers[:1])
            sums.append(self._with_parts(dones, signed, seat.weights.as_flat(self.stage, data)))
        return sums

    async def _update(self, sums: list[ReplicaSum], revisions: Sequence[int]) -> Update:
        seat, entries = self._seat, [one.entry for one in sums]
        update = await seat.updater.update(self._round.job_state, self.stage, entries, revisions, self._keepers[0])
        with seat.meter.section("check"):
            for slot, screening in self._screenings.items():
                seat.driver.engine.accept_gradient(self.stage, slot, screening, update.gradient)
        return update

    def _drop(self, key: SlotSession, reason: str, driver: str = "") -> None:
        """Only the primary can drop a sum for all seats. Another keeper gives up, and the round fails. It blames the
        primary, unless the account of a ``driver`` is at fault."""
        c, state, (slot, session) = self.context, self._state, key
        log.info("step %d: the sum of slot %d is refused: %s", state.step, slot, reason)
        if c.me != self._keepers[0]:
            self._round.say(pb.EntryBody(give_up=c.index_of(driver) if driver else self._keepers[0]))
        elif state.exclude(slot, session, reason):
            self._round.say(pb.EntryBody(exclude=pb.SlotSession(slot=slot, session=session, reason=reason)))

    def _agreed(self) -> list[int] | None:
        """The newest revision of each driver's Done, once none of them counts on work that this stage has lost."""
        state, dones = self._state, self._state.newest_dones()
        if not dones.keys() >= set(state.team):
            return None
        if any(state.void(*key) for key in sessions_in(self.context, dones, self.stage)):
            return None
        return [max(state.dones[seat]) for seat in state.team]

    async def _sum(self, dones: dict[int, pb.Done], key: SlotSession) -> ReplicaSum | str:
        """One replica's sum, or why there is none."""
        slot, session_id = key
        parts = parts_of(dones, *key)
        commitments = [c for _, part in parts for c in part.commitments]
        session = self._seat.worker_server.sessions.get(slot)
        if session is None or session.closed or session.session != session_id:
            return "the worker is gone, and its sum with it"
        if any(part.nonce != session.slot.nonce for _, part in parts):
            return "the slot has changed hands"
        request = pb.SumRequest(step=self._state.step, commitments=commitments, weights_hash=self._weights_hash)
        try:
            # A worker computes its sum again where a microbatch must be left out.
            answer = await session.gradient(request, SUM_SECONDS + self.context.pace.step + self.context.pace.transfer)
            with self._seat.meter.section("crypto"):
                signed, flat = self._open(answer, session)
        except (PeerGone, ProtocolError, ValueError) as error:
            return str(error)[:200]
        message = signed.message
        if number(message) != (*session.key, request.sequence) or message.step != self._state.step:
            return f"a stage gradient numbered {message.sequence} of step {message.step}"
        due = (step_record.accepted_set_digest(commitments), len(commitments), self._weights_hash)
        if (message.accepted_set, message.count, message.weights_hash) != due:
            return "a signed sum over another set, or from other weights, than asked for"
        return self._with_parts(dones, signed, flat)

    def _with_parts(self, dones: dict[int, pb.Done], signed: Signed[StageGradient], flat: torch.Tensor) -> ReplicaSum:
        """A sum beside what the drivers accepted of its worker."""
        found = parts_of(dones, signed.message.slot, signed.message.session)
        parts = tuple((self.context.seats[seat].account, part) for seat, part in found)
        entry = pb.StageSum(signed=to_wire(signed), microbatches=[m for _, part in parts for m in part.microbatches])
        with self._seat.meter.section("check"):
            problem = self._problem(flat, [part.sketch for _, part in parts])
        return ReplicaSum(entry, flat, signed, parts, problem)

    def _open(self, answer: pb.GradientSum, session: WorkerSession) -> tuple[Signed[StageGradient], torch.Tensor]:
        data = answer.gradient  # each access is a copy
        signed = from_wire(self.context.domain, answer.signed, StageGradient)
        check(signed, session.slot.hot_key)
        if encoded_hash(data) != signed.message.gradient_hash:
            raise ProtocolError("digest", "the stage gradient is not the signed one")
        store = self._seat.weights
        store.as_flat(self.stage, data)
        digest = store.tensors.put(data, self._state.step, signed.message.gradient_hash)  # for the other keepers
        return signed, store.as_flat(self.stage, store.tensors.get(digest) or data)

    # ---- judging

    def _screen(self, sums: list[ReplicaSum]) -> list[Doubt]:
        """Screen the sums. Returns those that are suspect or drawn for an audit, and not cleared yet. The worst comes
        first: when it is out, the others' mean says more about the rest."""
        policy = self.context.policy
        if not policy.confirms:
            return [Doubt(one, Verdict(VerdictKind.SUSPECT, one.problem)) for one in sums if one.problem]
        with self._seat.meter.section("check"):
            by_slot = {one.slot: (one.flat, one.signed.message.count) for one in sums}
            self._screenings = self._seat.driver.engine.screen_gradients(self.stage, by_slot)
        share = audit.gradient_share_ppm(policy, in_warmup=self.context.in_warmup(self._state.step))
        share //= len(self._keepers)  # each draws with its own secret
        found = []
        for one in sorted(sums, key=self._order):
            verdict = self._screenings[one.slot].verdict
            doubt = Doubt(one, Verdict(VerdictKind.SUSPECT, one.problem, verdict.scores) if one.problem else verdict)
            drawn = audit.is_gradient_audited(self._seat.driver.secret, one.signed.digest, share)
            if (doubt.suspect or drawn) and one.content not in self._cleared_sums:
                found.append(doubt)
        return found

    async def _judge_all(self, doubted: list[Doubt]) -> bool:
        """Whether every sum may be added up. If not, at least one of them has been dropped."""
        if not self.context.policy.confirms:  # nobody recomputes: what contradicts itself is left out
            for one in doubted:
                self._drop(one.replica_sum.key, one.screened.reason)
            return not doubted
        for one in doubted:
            if not await self._judge_one(one):
                return False
        return True

    def _order(self, one: ReplicaSum) -> tuple[bool, bool, float, int]:
        """Sums that contradict themselves, then suspects by how far they lie outside their fences."""
        verdict = self._screenings[one.slot].verdict
        return not one.problem, verdict.kind is VerdictKind.ACCEPT, -_outside(verdict), one.slot

    async def _recompute(self, doubt: Doubt) -> Whole:
        one = doubt.replica_sum
        whole = await self._seat.stage_gradients.judge(one.signed, one.flat, one.parts)
        self._seat.reporter.gradient(one.slot, self.stage, self._state.step, doubt.screened, whole.verdict)
        if whole.verdict.kind is VerdictKind.ACCEPT:
            self._cleared_sums.add(one.content)
        return whole

    async def _judge_one(self, doubt: Doubt) -> bool:
        """Recompute a sum whole. False: it is dropped. It was wrong, or suspect and nobody could say, or its inputs
        were not shown. Without the last rule, a driver could call off each audit of a friend's sum."""
        whole = await self._recompute(doubt)
        if whole.verdict.kind is VerdictKind.VIOLATION:
            await self._convict(doubt.replica_sum, doubt.screened, whole)
            return False
        if whole.verdict.kind is VerdictKind.INCONCLUSIVE and (doubt.suspect or whole.unserved_by):
            self._drop(
                doubt.replica_sum.key, f"{doubt.screened.reason}; {whole.verdict.reason}"[:300], whole.unserved_by
            )
            return False
        return True

    async def _convict(self, one: ReplicaSum, screened: Verdict, whole: Whole) -> None:
        reason = whole.verdict.reason[:200]
        if whole.backwards is None:
            # Nobody else can be shown it, so nobody is accused; the lie is not paid.
            self._drop(one.key, f"{reason}; too large for evidence")
            return
        offence = GradientOffence(one.signed, whole.backwards, one.flat, screened, whole.verdict, self._state.step)
        if not await self._seat.accusations.charge(offence):
            self._drop(one.key, f"{reason}; no quorum agreed")

    def _problem(self, flat: torch.Tensor, accepted: list[bytes]) -> str:
        """A sum must be finite, and its sketch must be the sum of the ``accepted`` sketches."""
        try:
            sketches = [decode(one, shape=(64,), dtype=torch.float32) for one in accepted]
        except ProtocolError as error:
            return f"a driver gave no sketch: {error}"[:200]
        claimed = self._sketch.sketch(flat)
        # Each element is in one form, with weight +-1: one that is not finite makes that form not finite.
        if not all_finite(claimed) and not all_finite(flat):
            return "the stage gradient holds NaN or Inf"
        compared = compare_sketch(claimed, torch.stack(sketches).sum(0), self.context.tolerance)
        return "" if compared.agrees else f"the sum is not that of the accepted backwards: {compared.text()}"


def _outside(verdict: Verdict) -> float:
    """How far the worst score lies beyond its fence, in widths between its fences."""
    worst = 0.0
    for score in verdict.scores:
        if score.low_e6 is not None and score.high_e6 is not None:
            width = max(score.high_e6 - score.low_e6, 1)
            worst = max(worst, (score.low_e6 - score.value_e6) / width, (score.value_e6 - score.high_e6) / width)
    return worst
