"""The primary of a stage: collects the replicas' sums, judges them, steps the optimizer, commits to the new weights.

A sum that contradicts its sketches, one that the screen suspects and one that is drawn for an audit is recomputed
whole. Only that convicts; a sum that merely cannot be got is left out, and its work is done again elsewhere.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field

import torch

from sentinel_market.chain.eip712 import members, number
from sentinel_market.chain.signing import check
from sentinel_market.check import audit, robust
from sentinel_market.check.frame_screen import Screening
from sentinel_market.check.tolerance import compare_sketch
from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.data.job_start import first_moments, first_weights
from sentinel_market.domain import step_record
from sentinel_market.domain.messages import AggregateCommitment, Signed, StageGradient
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.heap import trimmed
from sentinel_market.models.jobs import optimizer_config
from sentinel_market.models.layout import layout
from sentinel_market.models.optimizer import decay_mask, step_
from sentinel_market.models.sketch import Sketch
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import from_wire, message_of, to_wire
from sentinel_market.wire.spill import spilled_flat
from sentinel_market.wire.tensors import all_finite, decode, encode, encoded_hash, pair_hash, tensor_hash
from verifier.agreement.step_state import SlotSession, StepState, parts_of, to_stage_sum, update_of
from verifier.audits.audit_material import KeptUpdate
from verifier.context import SeatContext
from verifier.links.worker_server import WorkerServer, WorkerSession
from verifier.reporting.reporter import Reporter
from verifier.work.cpu_meter import CpuMeter
from verifier.work.driver import Driver
from verifier.work.stage_gradient import GradientOffence, StageGradients, Whole

log = logging.getLogger("verifier")

SUM_SECONDS = 20.0


@dataclass
class StageState:
    """Canonical weights [N] and AdamW moments of one stage, as of the start of a step."""

    weights: torch.Tensor
    m: torch.Tensor
    v: torch.Tensor

    @property
    def hash(self) -> bytes:
        """H(H(m), H(v)): `oldState` and `newState` of an AggregateCommitment."""
        return pair_hash(tensor_hash(self.m), tensor_hash(self.v))

    def copy(self) -> StageState:
        return StageState(self.weights.clone(), self.m.clone(), self.v.clone())

    def spilled(self) -> StageState:
        return StageState(*map(spilled_flat, (self.weights, self.m, self.v)))


@dataclass(frozen=True)
class Update:
    """What a primary hands to the record: the message for the seats, the payload for the workers, and what both were
    made from, for whoever audits it."""

    aggregate: pb.Aggregate
    payload: bytes
    kept: KeptUpdate


@dataclass(frozen=True)
class Handed:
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
        """The same in every round in which the same replica hands in the same sum of the same set."""
        return *self.key, self.signed.message.accepted_set, self.signed.message.gradient_hash


@dataclass
class _Judged:
    """What is known of the sums of one step. ``cleared``: by ``Handed.content``."""

    cleared: set[tuple[int, int, bytes, bytes]] = field(default_factory=set)
    screenings: dict[int, Screening] = field(default_factory=dict)


class Reducer:
    """One a primary stage."""

    def __init__(
        self,
        context: SeatContext,
        worker_server: WorkerServer,
        stage: int,
        meter: CpuMeter,
        driver: Driver,
        whole: StageGradients,
        reporter: Reporter,
        exclude: Callable[[StepState, SlotSession, str], Awaitable[None]],
        charge: Callable[[GradientOffence], Awaitable[bool]],
    ) -> None:
        """``exclude(state, key, reason)`` drops a sum for everybody: it tells the other seats too. ``charge(offence)``
        accuses, and says whether a quorum agreed. ``driver``: this seat's, for its engine and its secret."""
        self.context = context
        self.stage = stage
        self._worker_server = worker_server
        self._meter = meter
        self._driver = driver
        self._whole = whole
        self._reporter = reporter
        self._exclude = exclude
        self._charge = charge
        self._judged = _Judged()
        weights = first_weights(context.spec, stage, context.start)
        self.state = StageState(weights, *first_moments(context.spec, stage, context.start)).spilled()
        self._config = optimizer_config(context.spec)
        self._mask = spilled_flat(decay_mask(layout(context.config, stage, context.num_stages)))
        self._state_hash = self.state.hash
        self._sketch: tuple[int, Sketch] | None = None
        self._weights_hash = encoded_hash(encode(weights))

    async def reduce(self, state: StepState) -> Update:
        """Waits for every driver, asks every replica, drops what fails and waits again, then steps."""
        self._judged = _Judged()
        while True:
            await state.until(lambda: self._agreed(state) is not None)
            dones = self._agreed(state)
            assert dones is not None
            wanted = sorted(
                {
                    (s.slot, s.session)
                    for d in dones.values()
                    for s in d.sets
                    if self.context.stage_of(s.slot) == self.stage
                }
            )
            round_ = sum(d.round for d in dones.values())  # rises whenever any driver's round does
            found = await asyncio.gather(*(self._sum(state, dones, round_, key) for key in wanted))
            lost = [(key, one) for key, one in zip(wanted, found, strict=True) if isinstance(one, str)]
            for key, one in lost:
                await self._exclude(state, key, one)
            if lost:
                continue
            handed = [one for one in found if isinstance(one, Handed)]
            if not await self._examined(state, handed):
                continue
            if self._agreed(state) is not dones and self._fingerprint(self._agreed(state)) != self._fingerprint(dones):
                continue
            update, aggregate = await asyncio.to_thread(
                self._step, state, dones, [(one.entry, one.flat) for one in handed]
            )
            with self._meter.section("check"):
                for slot, screening in self._judged.screenings.items():
                    self._driver.engine.accept_gradient(self.stage, slot, screening, aggregate)
            return update

    def _agreed(self, state: StepState) -> dict[str, pb.Done] | None:
        """The newest Done of each live seat, once all of them know of everything that this stage lost."""
        void = {key for key in state.excluded if self.context.stage_of(key[0]) == self.stage}
        barred = {slot for slot in state.barred if self.context.stage_of(slot) == self.stage}
        dones = {}
        for seat in self.context.seats:
            done = state.latest(seat.account)
            if done is None:
                return None
            if not void <= {(e.slot, e.session) for e in done.excluded}:
                return None
            if not barred <= {q.slot for q in done.quarantines}:
                return None
            if any(state.void(s.slot, s.session) for s in done.sets if self.context.stage_of(s.slot) == self.stage):
                return None
            dones[seat.account] = done
        return dones

    def _fingerprint(self, dones: dict[str, pb.Done] | None) -> list[tuple[str, int]] | None:
        return None if dones is None else sorted((account, done.round) for account, done in dones.items())

    async def _sum(self, state: StepState, dones: dict[str, pb.Done], round_: int, key: SlotSession) -> Handed | str:
        """One replica's sum, or why there is none."""
        slot, session_id = key
        parts = tuple(parts_of(self.context, dones, slot, session_id))
        commitments = [c for _, part in parts for c in part.commitments]
        session = self._worker_server.sessions.get(slot)
        if session is None or session.closed or session.session != session_id:
            return "the worker is gone, and its sum with it"
        if any(part.nonce != session.slot.nonce for _, part in parts):
            return "the slot has changed hands"
        request = pb.SumRequest(step=state.step, round=round_, commitments=commitments, weights_hash=self._weights_hash)
        try:
            # A worker computes its sum again where a microbatch must be left out.
            answer = await session.gradient(request, SUM_SECONDS + self.context.pace.step + self.context.pace.transfer)
            with self._meter.section("crypto"):
                signed, flat = self._open(answer, session)
            sketches = [decode(part.sketch, shape=(64,), dtype=torch.float32) for _, part in parts]
        except (PeerGone, ProtocolError, ValueError) as error:
            return str(error)[:200]
        message = signed.message
        if number(message) != (*session.key, request.sequence) or message.step != state.step:
            return f"a stage gradient numbered {message.sequence} of step {message.step}"
        due = (step_record.accepted_set_digest(commitments), len(commitments), self._weights_hash)
        if (message.accepted_set, message.count, message.weights_hash) != due:
            return "a signed sum over another set, or from other weights, than asked for"
        with self._meter.section("check"):
            problem = self._problem(state.step, flat, sketches)
        entry = pb.StageSum(signed=answer.signed, microbatches=[m for _, part in parts for m in part.microbatches])
        return Handed(entry, flat, signed, parts, problem)

    def _open(self, answer: pb.GradientSum, session: WorkerSession) -> tuple[Signed[StageGradient], torch.Tensor]:
        data = answer.gradient  # each access is a copy
        flat = decode(data, shape=self.state.weights.shape, dtype=torch.float32, shared=True)
        signed = from_wire(self.context.domain, answer.signed, StageGradient)
        check(signed, session.slot.hot_key)
        if encoded_hash(data) != signed.message.gradient_hash:
            raise ProtocolError("digest", "the stage gradient is not the signed one")
        return signed, spilled_flat(flat)

    # ---- judging

    async def _examined(self, state: StepState, handed: list[Handed]) -> bool:
        """Whether every sum may be added up. Else one of them is dropped by now, and the round begins anew."""
        policy = self.context.policy
        if not policy.confirms:
            # Nobody recomputes under this policy: what contradicts itself is left out.
            wrong = [one for one in handed if one.problem]
            for one in wrong:
                await self._exclude(state, one.key, one.problem)
            return not wrong
        with self._meter.section("check"):
            sums = {one.slot: (one.flat, one.signed.message.count) for one in handed}
            self._judged.screenings = self._driver.engine.screen_gradients(self.stage, sums)
        share = audit.gradient_share_ppm(policy, in_warmup=self.context.in_warmup(state.step))
        # The worst first: when it is out, the others' mean says more about the rest.
        for one in sorted(handed, key=self._order):
            verdict = self._judged.screenings[one.slot].verdict
            suspect = bool(one.problem) or verdict.kind is not VerdictKind.ACCEPT
            drawn = audit.is_gradient_audited(self._driver.secret, one.signed.digest, share)
            if one.content in self._judged.cleared or not (suspect or drawn):
                continue
            if not await self._cleared(state, one, verdict, suspect):
                return False
            self._judged.cleared.add(one.content)
        return True

    def _order(self, one: Handed) -> tuple[bool, bool, float, int]:
        """Sums that contradict themselves, then suspects by how far they lie outside their fences."""
        verdict = self._judged.screenings[one.slot].verdict
        return not one.problem, verdict.kind is VerdictKind.ACCEPT, -_outside(verdict), one.slot

    async def _cleared(self, state: StepState, one: Handed, screened: Verdict, suspect: bool) -> bool:
        """Recompute a sum whole. False: it was wrong, or suspect and nobody could say, and is dropped."""
        if one.problem:
            screened = Verdict(VerdictKind.SUSPECT, one.problem, screened.scores)
        whole = await self._whole.judge(one.signed, one.flat, one.parts)
        self._reporter.gradient(one.slot, self.stage, state.step, screened, whole.verdict)
        if whole.verdict.kind is VerdictKind.ACCEPT:
            return True
        if whole.verdict.kind is VerdictKind.INCONCLUSIVE:
            if suspect:
                await self._exclude(state, one.key, f"{screened.reason}; {whole.verdict.reason}"[:300])
            return not suspect
        await self._convict(state, one, screened, whole)
        return False

    async def _convict(self, state: StepState, one: Handed, screened: Verdict, whole: Whole) -> None:
        reason = whole.verdict.reason[:200]
        if whole.backwards is None:
            # Nobody else can be shown it, so nobody is accused; the lie is not paid.
            await self._exclude(state, one.key, f"{reason}; too large for evidence")
            return
        offence = GradientOffence(one.signed, whole.backwards, one.flat, screened, whole.verdict, state.step)
        if await self._charge(offence):
            self._driver.engine.convict(one.slot)
        else:
            await self._exclude(state, one.key, f"{reason}; no quorum agreed")

    def _problem(self, step: int, flat: torch.Tensor, sketches: list[torch.Tensor]) -> str:
        """Finite, and its sketch is the sum of the accepted sketches."""
        if self._sketch is None or self._sketch[0] != step:
            self._sketch = (step, Sketch(self.context.job_id, step))  # its signs are drawn once for all replicas
        claimed = self._sketch[1].sketch(flat)
        # Each element is in one form, with weight +-1: one that is not finite makes that form not finite.
        if not all_finite(claimed) and not all_finite(flat):
            return "the stage gradient holds NaN or Inf"
        compared = compare_sketch(claimed, torch.stack(sketches).sum(0), self.context.tolerance)
        return "" if compared.agrees else f"the sum is not that of the accepted backwards: {compared.text()}"

    def _step(
        self, state: StepState, dones: dict[str, pb.Done], sums: list[tuple[pb.StageSum, torch.Tensor]]
    ) -> tuple[Update, torch.Tensor]:
        """Aggregate in slot order, AdamW, commitment; the aggregate [N] too. Runs in a thread; the new state is adopted
        by ``adopt``."""
        with self._meter.section("reduce"), trimmed(self.state.weights.nbytes):
            entries = [to_stage_sum(entry) for entry, _ in sums]
            gradient = robust.aggregate(
                self.context.spec.verification.aggregation, [flat for _, flat in sums], [s.count for s in entries]
            )
            after = self.state.copy()
            step_(after.weights, gradient, after.m, after.v, state.step, self._config, self._mask)
            self._after = after = after.spilled()
            payload = encode(after.weights)
            self._after_hashes = (encoded_hash(payload), after.hash)
            gradient_set = step_record.gradient_set_digest(entries)
            message = AggregateCommitment(
                self.context.job_id,
                self.stage,
                state.step,
                self.context.account,
                gradient_set,
                tensor_hash(gradient),
                self._weights_hash,
                self._after_hashes[0],
                self._state_hash,
                self._after_hashes[1],
            )
            aggregate = pb.Aggregate(
                signed=to_wire(self.context.sign(message)),
                sums=[entry for entry, _ in sums],
                rounds=[pb.DriverRound(verifier=account, round=done.round) for account, done in dones.items()],
            )
            kept = KeptUpdate(tuple(flat for _, flat in sums), self.state.m, self.state.v)
            return Update(aggregate, payload, kept), gradient

    def checkpoint(self) -> Iterator[bytes]:
        """The blobs of the state after the last ``reduce``, as ``data.job_start`` reads them."""
        after = self._after
        yield from map(encode, (after.weights, after.m, after.v))
        yield tensor_hash(after.m) + tensor_hash(after.v)

    def adopt(self) -> None:
        """The step's record is final: its weights are canonical now."""
        self.state = self._after
        self._weights_hash, self._state_hash = self._after_hashes


def _outside(verdict: Verdict) -> float:
    """How far the worst score lies beyond its fence, in widths between its fences."""
    worst = 0.0
    for score in verdict.scores:
        if score.low_e6 is not None and score.high_e6 is not None:
            width = max(score.high_e6 - score.low_e6, 1)
            worst = max(worst, (score.low_e6 - score.value_e6) / width, (score.value_e6 - score.high_e6) / width)
    return worst


def check_aggregate(context: SeatContext, state: StepState, aggregate: pb.Aggregate) -> None:
    """What every seat checks before it signs a record: signature, and that each sum is over exactly the union of
    what the drivers say they accepted. Raises ProtocolError."""
    sums, stage = [to_stage_sum(s) for s in aggregate.sums], update_of(aggregate).stage
    primary = context.primary(stage).account
    message = context.from_seat(primary, aggregate.signed, AggregateCommitment).message
    due = (context.job_id, stage, state.step, primary, step_record.gradient_set_digest(sums))
    if members(message)[: len(due)] != due:
        raise ProtocolError("aggregate", f"stage {stage}: its primary signed other sums than it lists")
    rounds = {r.verifier: r.round for r in aggregate.rounds}
    dones = {account: state.dones.get(account, {}).get(rounds.get(account, -1)) for account in context.hot_keys}
    known = {account: done for account, done in dones.items() if done is not None}
    if len(known) != len(dones):
        raise ProtocolError("aggregate", f"stage {stage} was reduced from rounds that this seat has not")
    for entry, sent in zip(sums, aggregate.sums, strict=True):
        parts = [part for _, part in parts_of(context, known, entry.slot, entry.session)]
        if any(part.nonce != message_of(sent.signed, StageGradient).nonce for part in parts):
            raise ProtocolError("aggregate", f"slot {entry.slot}: the sum is of another holder than the drivers name")
        commitments = [c for part in parts for c in part.commitments]
        microbatches = tuple(m for part in parts for m in part.microbatches)
        if entry.accepted_set != step_record.accepted_set_digest(commitments) or entry.count != len(commitments):
            raise ProtocolError("aggregate", f"slot {entry.slot} was summed over another set than the drivers accepted")
        if entry.microbatches != microbatches:
            raise ProtocolError("aggregate", f"slot {entry.slot}: the listed microbatches are not the accepted ones")
    listed = {(s.slot, s.session) for s in sums}
    accepted = {(s.slot, s.session) for d in known.values() for s in d.sets if context.stage_of(s.slot) == stage}
    if listed != accepted:
        raise ProtocolError("aggregate", f"stage {stage} was reduced without {sorted(accepted - listed)}")
