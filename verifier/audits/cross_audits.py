"""Cross-audits through a run: what this seat tells with each ``Done``, what it looks at when a record is final, what
it serves to the others.

The record of step t + 1 reveals the secrets of t, so the draws of t are looked at beside step t + 2; what is found
travels with the next ``Done``. Nothing here changes a step.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable

import torch
from google.protobuf.message import DecodeError

from sentinel_market.agreement.entries import update_of
from sentinel_market.check.tolerance import compare_sketch
from sentinel_market.check.verdict import VerdictKind
from sentinel_market.domain.cross_audit import AuditRecord, Draw, Fault, FaultKind, Outcome, secret_hash
from sentinel_market.domain.messages import AggregateCommitment
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.evidence.recompute import FrameContent, judge
from sentinel_market.wire import relay_pb2 as pb
from verifier.agreement.blocks import MOST_AUDITED, MOST_FAULTS
from verifier.agreement.entry_pool import Equivocation
from verifier.audits.audit_material import AuditMaterial, content_of
from verifier.audits.auditor import AuditOffence, Auditor, Found
from verifier.audits.seat_faults import SeatFaults
from verifier.audits.update_check import evidence_against
from verifier.audits.work_proof import proof_of, read_proof
from verifier.cases.cosigner import Cosigner
from verifier.cases.seat_reports import SeatReports
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.tasks import Tasks
from verifier.work.answers import Leaf
from verifier.work.recompute import Recomputer
from verifier.work.updates import Updater
from verifier.work.weights import WeightsStore

log = logging.getLogger("verifier")

CLAIM_SECONDS = 10.0
"""How long a run that ends waits for what seats are just finding out about each other."""
RECORD_SECONDS = 20.0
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
        updater: Updater,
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
        self.auditor = Auditor(context, peers, weights, recomputer, data_hashes)
        self.faults = SeatFaults(context, peers, self._verify, claimed)
        self._updater = updater
        self.record = AuditRecord(context.job_id)
        """That of the job's state."""
        self._checks: dict[FaultKind, Callable[[Fault, bytes], Awaitable[bool]]] = {
            FaultKind.UNSERVED_FRAME: self._look_again,
            FaultKind.WRONG_UPDATE: self._is_wrong_update,
            FaultKind.LAZY_AUDIT: self._was_lazy,
            FaultKind.RUBBER_STAMP: cosigner.is_rubber_stamp,
            FaultKind.EQUIVOCATION: self._is_equivocation,
        }
        self._untold: dict[bytes, pb.Audited] = {}
        self._tasks = Tasks()

    def add_findings(self, step: int, done: pb.Done) -> None:
        """Put this seat's secrets, audits and certified faults into its Done of a step."""
        done.secret_hash, done.last_secret = secret_hash(self.context.secret(step)), self.context.secret(step - 1)
        done.audited.extend(list(self._untold.values())[:MOST_AUDITED])
        done.faults.extend(self.faults.certified(self.record.faults)[:MOST_FAULTS])

    def advance(self, record: AuditRecord) -> None:
        """One more record is final: look at what it draws of the step before."""
        c, step, known, self.record = self.context, record.step, self.record.faults, record
        # A finding is repeated for as long as it can count, because a block may lack this seat's Done.
        self._untold = {subject: one for subject, one in self._untold.items() if one.step in record.draws}
        draws = record.draws[step - 1]
        self.material.narrow(step - 1, {draw.subject for draw in draws if draw.accused == c.account})
        for fault in record.faults.keys() - known.keys():
            self._recorded(fault, step)
        self.faults.forget(step)
        for draw in draws:
            if draw.auditor == c.account:
                self._tasks.start(self._audit(draw))

    def dispute(self, update: pb.Aggregate) -> None:
        """Another keeper has signed another update than this seat. If it is wrong, the others hear of it."""
        sums = [pb.StageSum(signed=one.signed) for one in update.sums]  # the rest may be too large for a claim
        message, evidence = update_of(update), pb.Aggregate(signed=update.signed, sums=sums).SerializeToString()
        subject = self.context.from_seat(message.verifier, update.signed, AggregateCommitment).digest
        self.faults.look_into(Fault(FaultKind.WRONG_UPDATE, message.verifier, message.step, subject), evidence)

    # ---- looking

    async def _audit(self, draw: Draw) -> None:
        found = await self.auditor.look(draw)
        self._untold[draw.subject] = pb.Audited(step=draw.step, subject=draw.subject, outcome=int(found.outcome))
        self._told(draw, found)
        if found.offence is not None:
            self._accuse(found.offence)
        if found.outcome is Outcome.UNSERVED:
            log.warning("seat %s did not serve a frame: %s", draw.accused, found.reason)
            self.faults.claim(Fault(FaultKind.UNSERVED_FRAME, draw.accused, draw.step, draw.subject))

    async def _drawn(self, fault: Fault) -> list[Draw]:
        """The draws of its subject; waits for the step that draws it. A liar can list another seat's frame too."""
        for _ in range(int(RECORD_SECONDS / 0.1)):
            if self.record.step > fault.step:
                break
            await asyncio.sleep(0.1)
        return [draw for draw in self.record.draws.get(fault.step, ()) if draw.subject == fault.subject]

    async def _verify(self, fault: Fault, evidence: bytes) -> bool:
        check = self._checks.get(fault.kind)
        try:
            return check is not None and await check(fault, evidence)
        except (PeerGone, ProtocolError, DecodeError, ValueError) as error:
            log.info("the evidence against seat %s proves no %s: %s", fault.seat, fault.kind.name, error)
            return False

    async def _look_again(self, fault: Fault, _evidence: bytes) -> bool:
        """An auditor says that it was not served, or served wrong: this seat asks for itself."""
        draw = next((one for one in await self._drawn(fault) if one.accused == fault.seat), None)
        if draw is None:
            return False
        found = await self.auditor.look(draw)
        if found.offence is not None:
            self._accuse(found.offence)
        return found.outcome is Outcome.UNSERVED

    async def _is_wrong_update(self, fault: Fault, evidence: bytes) -> bool:
        update = pb.Aggregate.FromString(evidence)
        signed = self.context.from_seat(fault.seat, update.signed, AggregateCommitment)
        if (signed.message.step, signed.digest) != (fault.step, fault.subject):
            return False
        if bundle := await evidence_against(self.context, self._updater, update):
            self._seat_reports.found(bundle)
        return bundle is not None

    async def _is_equivocation(self, fault: Fault, evidence: bytes) -> bool:
        found = Equivocation.of(self.context, fault.seat, pb.Equivocation.FromString(evidence))
        self._seat_reports.equivocated(found)
        return (found.first.message.step, found.subject) == (fault.step, fault.subject)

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
        query = pb.AuditQuery.FromString(evidence)
        if (query.step, query.commitment) != (fault.step, fault.subject):
            return False
        draw = next((one for one in await self._drawn(fault) if one.auditor == fault.seat), None)
        if draw is None:
            return False
        found = await self.auditor.look(draw)
        return (
            found.outcome is Outcome.AGREES
            and found.truth is not None
            and found.precise is not None
            and self._unlike(found.truth, await found.precise(), fault.seat, query)
        )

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
