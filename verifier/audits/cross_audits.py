"""Cross-audits through a run: what this seat tells with each ``Done``, what it looks at when a record is final, what
it serves to the others.

The record of step t + 1 reveals the secrets of t, so the draws of t are looked at beside step t + 2; what is found
travels with the next ``Done``. Nothing here changes a step.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

import torch
from google.protobuf.message import DecodeError

from sentinel_market.check import audit
from sentinel_market.check.tolerance import compare_sketch
from sentinel_market.check.verdict import VerdictKind
from sentinel_market.domain.cross_audit import LAG, AuditRecord, Draw, Fault, FaultKind, Outcome, Said
from sentinel_market.errors import Fatal, PeerGone, ProtocolError
from sentinel_market.evidence.recompute import FrameContent, judge
from sentinel_market.wire import relay_pb2 as pb
from verifier.agreement.seat_equivocation import SignedNumbers
from verifier.audits.audit_material import AuditMaterial, content_of
from verifier.audits.auditor import AuditOffence, Auditor, Found
from verifier.audits.findings import MOST_AUDITED, MOST_FAULTS
from verifier.audits.seat_faults import SeatFaults
from verifier.audits.update_check import AgreedUpdate
from verifier.audits.work_proof import proof_of, read_proof
from verifier.cases.cosigner import Cosigner
from verifier.cases.seat_reports import SeatReports
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.tasks import Tasks
from verifier.work.answers import Leaf
from verifier.work.recompute import Recomputer
from verifier.work.weights import WeightsStore

log = logging.getLogger("verifier")

CLAIM_SECONDS = 10.0
"""How long a run that ends waits for what seats are just finding out about each other."""
LEDGER_SECONDS = 20.0
"""How long a claim waits for this seat to finish the step that draws what it is about."""


class CrossAudits:
    """One a seat, for the whole run."""

    def __init__(
        self,
        context: SeatContext,
        peers: PeerClient,
        weights: WeightsStore,
        recomputer: Recomputer,
        data_hashes: Callable[[int, int], frozenset[bytes]],
        cosigner: Cosigner,
        accuse: Callable[[AuditOffence], None],
        told: Callable[[Draw, Found], None],
        claimed: Callable[[Fault, str], None],
        recorded: Callable[[Fault, int], None],
        seat_reports: SeatReports,
        signed_numbers: SignedNumbers,
    ) -> None:
        """``accuse(offence)``: a frame that another driver accepted is wrong. ``told``, ``claimed``,
        ``recorded(fault, step)``: for those who watch. ``seat_reports`` hears of wrong updates."""
        self.context = context
        self._told = told
        self._accuse = accuse
        self._recorded = recorded
        self._seat_reports = seat_reports
        self._weights = weights
        self._recomputer = recomputer
        self.material = AuditMaterial(context)
        self.auditor = Auditor(context, peers, weights, recomputer, data_hashes, self._agreed)
        self.faults = SeatFaults(context, peers, self._verify, claimed)
        self.ledger = AuditRecord(
            context.job_id,
            tuple(seat.account for seat in context.seats),
            tuple(context.primary(stage).account for stage in range(context.num_stages)),
        )
        self.verifiers: dict[FaultKind, Callable[[Fault, bytes], Awaitable[bool]]] = {
            FaultKind.UNSERVED_FRAME: self._look_again,
            FaultKind.UNSERVED_UPDATE: self._look_again,
            FaultKind.WRONG_UPDATE: self._look_again,
            FaultKind.LAZY_AUDIT: self._was_lazy,
            FaultKind.RUBBER_STAMP: cosigner.is_rubber_stamp,
            FaultKind.EQUIVOCATION: partial(self._is_proved, signed_numbers.proves),
        }
        self._untold: dict[bytes, pb.Audited] = {}
        self._updates: dict[tuple[int, int], AgreedUpdate] = {}
        self._nonces = self._present_nonces()
        self._tasks = Tasks()

    def _present_nonces(self) -> dict[int, int]:
        return {slot.slot: slot.nonce for slot in self.context.slots.values()}

    # ---- what this seat says

    def findings(self, step: int, secrets: Sequence[bytes]) -> pb.Findings:
        """For the ``Done`` of a step. ``secrets``: of the step before, in seat order."""
        certified = self.faults.certified(self.ledger.faults)[:MOST_FAULTS]
        return pb.Findings(
            step=step, secrets=secrets, audited=list(self._untold.values())[:MOST_AUDITED], faults=certified
        )

    # ---- what the records say

    def close(self, step: int, said: Mapping[str, Said], aggregates: Mapping[int, pb.Aggregate]) -> None:
        """The record of ``step`` is final: look at what it draws of the step before."""
        c = self.context
        # Whose sum it is, is known only where the slot did not change hands within the step.
        before, self._nonces = self._nonces, self._present_nonces()
        nonces = {slot: nonce for slot, nonce in self._nonces.items() if nonce == before.get(slot)}
        for stage, aggregate in aggregates.items():
            self._updates[step, stage] = AgreedUpdate(aggregate, nonces)
        for key in [key for key in self._updates if key[0] < step - LAG]:
            del self._updates[key]
        mine = said[c.account]
        for _, subject, _ in mine.audited:
            self._untold.pop(subject, None)
        known = set(self.ledger.faults)
        draws = self.ledger.take(step, said, self._shares(step - 1))
        self.material.narrow(step - 1, {draw.subject for draw in draws if draw.accused == c.account})
        for fault in self.ledger.faults:
            if fault not in known:
                self._recorded(fault, step)
        self.faults.forget(step)
        for draw in draws:
            if draw.auditor == c.account:
                self._tasks.start(self._audit(draw))

    def _shares(self, step: int) -> tuple[int, int]:
        """x = p / 4 of the frames, p of the updates; the warm-up's share in warm-up."""
        policy = self.context.policy
        if not policy.audits:
            return 0, 0
        warm = self.context.in_warmup(step)
        return audit.gradient_share_ppm(policy, in_warmup=warm), policy.share_ppm(in_warmup=warm)

    def _agreed(self, step: int, stage: int) -> AgreedUpdate | None:
        return self._updates.get((step, stage))

    def check_seats(self) -> None:
        """Raises Fatal where the records say that a seat has lost its place."""
        lost = self.ledger.lost()
        if lost is not None:
            what = ", ".join(f"{fault.kind.name} in step {fault.step}" for fault in self.ledger.misses(lost))
            whose = "this seat has" if lost == self.context.account else f"seat {lost} has"
            raise Fatal(
                f"{whose} lost its place in job {self.context.job_id}: {what}. The run stops: nothing is lost, "
                "finished steps stay payable, the rest is refunded"
            )

    def awaits_case(self) -> bool:
        """Whether a quorum has found this seat at fault in what the court judges."""
        return any(fault.kind is FaultKind.WRONG_UPDATE for fault in self.ledger.misses(self.context.account))

    # ---- looking

    async def _audit(self, draw: Draw) -> None:
        found = await self.auditor.look(draw)
        self._untold[draw.subject] = pb.Audited(step=draw.step, subject=draw.subject, outcome=int(found.outcome))
        self._told(draw, found)
        self._follow(draw, found)

    def _follow(self, draw: Draw, found: Found) -> None:
        if found.offence is not None:
            self._accuse(found.offence)
        if found.update is not None:
            self._seat_reports.found(found.update)
        kind = _fault_of(draw, found)
        if kind is not None:
            log.warning("seat %s is at fault (%s): %s", draw.accused, kind.name, found.reason)
            self.faults.claim(Fault(kind, draw.accused, draw.step, draw.subject))

    async def _drawn(self, fault: Fault, subject: bytes) -> Draw | None:
        """What this seat knows as drawn under that name; waits for the step that draws it."""
        for _ in range(int(LEDGER_SECONDS / 0.1)):
            if self.ledger.step > fault.step:
                break
            await asyncio.sleep(0.1)
        return next((draw for draw in self.ledger.draws.get(fault.step, ()) if draw.subject == subject), None)

    async def _verify(self, fault: Fault, evidence: bytes) -> bool:
        verifier = self.verifiers.get(fault.kind)
        return verifier is not None and await verifier(fault, evidence)

    async def _look_again(self, fault: Fault, _evidence: bytes) -> bool:
        """An auditor says that it was not served, or served wrong: this seat asks for itself."""
        draw = await self._drawn(fault, fault.subject)
        if draw is None or draw.accused != fault.seat:
            return False
        found = await self.auditor.look(draw)
        if found.update is not None:
            self._seat_reports.found(found.update)
        if _fault_of(draw, found) is fault.kind:
            return True
        if found.offence is not None:
            self._accuse(found.offence)
        return False

    async def _is_proved(
        self, proves: Callable[[bytes, str], tuple[int, bytes]], fault: Fault, evidence: bytes
    ) -> bool:
        """``proves(evidence, accused)`` says what the evidence is about: step and subject."""
        try:
            return await asyncio.to_thread(proves, evidence, fault.seat) == (fault.step, fault.subject)
        except ProtocolError as error:
            log.info("the evidence against seat %s proves no %s: %s", fault.seat, fault.kind.name, error)
            return False

    # ---- serving

    def serve_frame(self, sender: str, query: pb.AuditQuery) -> pb.AuditAnswer:
        """Raises ProtocolError("held", "audit"). A proof of work that the accepted output does not bear out is looked
        into: either the frame is wrong, or the auditor did not recompute it."""
        if query.work:
            proof = self._proof(sender, query)
            leaf = self.material.leaf(query.step, query.commitment)
            mine = proof_of(content_of(leaf), sender, query.commitment)
            if not compare_sketch(proof, mine, self.context.tolerance).agrees:
                self._tasks.start(self._doubt(sender, query, leaf))
        return self.material.frame(query)

    def _proof(self, auditor: str, query: pb.AuditQuery) -> torch.Tensor:
        return read_proof(self.context, auditor, query.step, query.commitment, query.work, query.signature)

    async def _doubt(self, auditor: str, query: pb.AuditQuery, leaf: Leaf) -> None:
        fault = Fault(FaultKind.LAZY_AUDIT, auditor, query.step, query.commitment)
        message, stage = leaf.signed.message, leaf.answer.stage
        x, incoming = leaf.held.given(stage, leaf.answer.operation, self.context.shapes)
        try:
            truth = await self._recomputer.run(message.step, stage, x, incoming)
            precise = (await self._recomputer.run(message.step, stage, x, incoming, precise=True)).frame(
                message.direction
            )
        except (PeerGone, ProtocolError) as error:
            log.info("the proof of seat %s cannot be looked into: %s", auditor, error)
            return
        claim = truth.frame(message.direction)
        verdict, _ = judge(content_of(leaf), claim, self.context.tolerance, precise)
        if verdict.kind is VerdictKind.ACCEPT and self._unlike(claim, precise, auditor, query):
            log.warning("seat %s did not recompute what it was to audit in step %d", auditor, query.step)
            self.faults.claim(fault, query.SerializeToString())

    def _unlike(self, truth: FrameContent, precise: FrameContent, auditor: str, query: pb.AuditQuery) -> bool:
        """Whether rounding cannot explain the proof. As for a worker's frame, the recompute in fp64 decides."""
        rounded, exact = (proof_of(one, auditor, query.commitment) for one in (truth, precise))
        return not compare_sketch(self._proof(auditor, query), exact, self.context.tolerance, rounded).agrees

    async def _was_lazy(self, fault: Fault, evidence: bytes) -> bool:
        """A driver shows a proof of work that is none: this seat recomputes the frame itself."""
        try:
            query = pb.AuditQuery.FromString(evidence)
        except DecodeError:
            return False
        if (query.step, query.commitment) != (fault.step, fault.subject):
            return False
        draw = await self._drawn(fault, fault.subject)
        if draw is None or draw.auditor != fault.seat:
            return False
        found = await self.auditor.look(draw)
        try:
            return (
                found.outcome is Outcome.AGREES
                and found.truth is not None
                and found.precise is not None
                and self._unlike(found.truth, await found.precise(), fault.seat, query)
            )
        except (PeerGone, ProtocolError):
            return False

    # ---- life

    async def settled(self) -> None:
        """Wait until nothing is being looked at, or claimed."""
        await self._tasks.ended()
        await self.faults.settled()

    async def ended(self) -> None:
        """At the end of a run, also of one that stops for what a seat did: stay until that seat is slashed, if that
        is soon."""
        pace = self.context.pace
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.faults.settled(), CLAIM_SECONDS + pace.microbatch + pace.transfer)
        await self._seat_reports.ended()

    def cancel(self) -> None:
        self._tasks.cancel()
        self.faults.cancel()
        self._seat_reports.cancel()


def _fault_of(draw: Draw, found: Found) -> FaultKind | None:
    if found.outcome is Outcome.UNSERVED:
        return FaultKind.UNSERVED_FRAME if draw.stage is None else FaultKind.UNSERVED_UPDATE
    return FaultKind.WRONG_UPDATE if found.outcome is Outcome.WRONG and draw.stage is not None else None
