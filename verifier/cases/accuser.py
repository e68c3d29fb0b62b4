"""From a confirmed violation to a conviction: evidence, the other seats' own recomputes, the certificate."""

from __future__ import annotations

import asyncio
import logging
import re
from dataclasses import replace
from pathlib import Path

import torch

from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.domain.ids import BACKWARD
from sentinel_market.domain.messages import ViolationReport
from sentinel_market.domain.verdict_text import confirmed, with_numbers
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.evidence import (
    Bundle,
    GradientBundle,
    SignedReplay,
    pack,
    read_manifest,
    write_bundle,
    write_gradient_bundle,
)
from sentinel_market.evidence.findings import frame_finding
from sentinel_market.ports import Court
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.tensors import decode
from verifier.audits.auditor import AuditOffence
from verifier.cases.case_progress import REPORT_SECONDS
from verifier.cases.cosigner import Cosigner
from verifier.cases.prosecution import accused_worker
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.work.answers import Offence
from verifier.work.cpu_meter import CpuMeter
from verifier.work.stage_gradient import GradientOffence
from verifier.work.weights import WeightsStore

log = logging.getLogger("verifier")

CERTIFICATE_BYTES = 8 << 10
JUDGE_SECONDS = 30.0
"""How long another seat may take over its own recompute of one frame."""


AnyOffence = Offence | GradientOffence | AuditOffence
"""A violation that this seat's own recompute confirmed: of a frame that it drives, of a sum that it reduces, of a frame
that another seat accepted."""


class Accuser:
    """Builds bundles, has them judged by the others, collects their signatures."""

    def __init__(
        self,
        context: SeatContext,
        peers: PeerClient,
        weights: WeightsStore,
        court: Court,
        meter: CpuMeter,
        evidence_dir: Path,
        cosigner: Cosigner,
    ) -> None:
        self.context = context
        self._peers = peers
        self._weights = weights
        self._court = court
        self._meter = meter
        self._dir = evidence_dir
        self._cosigner = cosigner

    # ---- accusing

    async def accuse(self, offence: AnyOffence) -> pb.Quarantine | None:
        """Ask every seat, this one too. Returns a certificate that is in no step yet, or None without a quorum."""
        context, message = self.context, offence.signed.message
        patience = self._patience(len(offence.backwards) if isinstance(offence, GradientOffence) else 1)
        directory = self._dir / f"step{message.step}-slot{message.slot}-{offence.signed.digest.hex()[:12]}"
        accuse = await self._accusation(offence, directory)
        keep = self._cosigner.report_of(accuse, context.account).keep
        signatures = await self._signatures(accuse, patience)
        if len(signatures) < context.quorum:
            log.warning("no quorum of signatures against slot %d in step %d", message.slot, message.step)
            return None
        stated = Verdict.from_json(read_manifest(directory)["verdict"])
        return pb.Quarantine(
            keep=str(keep),
            slot=message.slot,
            nonce=message.nonce,
            commitment_hash=offence.signed.digest,
            evidence_hash=accuse.evidence_hash,
            deadline=accuse.deadline,
            signatures=[pb.SeatSignature(verifier=a, signature=s) for a, s in sorted(signatures.items())],
            reason=confirmed(stated.reason, len(signatures)),
        )

    def _patience(self, frames: int) -> float:
        """Seconds for another seat's recomputes: in fp32, then in fp64 at a quarter of the speed. A silent seat must
        not make the others' signatures expire."""
        return min(frames * (JUDGE_SECONDS + 5 * self.context.pace.microbatch), REPORT_SECONDS / 2)

    async def _accusation(self, offence: AnyOffence, directory: Path) -> pb.Accuse:
        """The question to the seats. The bundle is written to ``directory``."""
        message = offence.signed.message
        flat = await self._weights.flat(offence.step, self.context.stage_of(message.slot))
        evidence_hash, packed = await asyncio.to_thread(self._write, directory, self._dir / "weights", offence, flat)
        return pb.Accuse(
            step=message.step,
            slot=message.slot,
            nonce=message.nonce,
            bundle=packed,
            commitment_hash=offence.signed.digest,
            evidence_hash=evidence_hash,
            deadline=await asyncio.to_thread(self._court.now) + REPORT_SECONDS,
        )

    async def _signatures(self, accuse: pb.Accuse, patience: float) -> dict[str, bytes]:
        """The votes of the seats whose recompute convicts, by account."""
        c, question = self.context, pb.SeatMessage(accuse=accuse)

        async def ask(account: str) -> pb.Cosignature | None:
            try:
                if account == c.account:
                    return await self._cosigner.cosign(account, accuse)
                return (await self._peers.ask(account, question, time_limit=patience)).cosignature
            except (PeerGone, ProtocolError) as error:
                log.warning("seat %s does not sign: %.300s", account, error)
                return None

        # Proofs are checked after all have answered. Only then can each seat judge the claim that one is wrong.
        signatures = {}
        for account, given in zip(c.hot_keys, await asyncio.gather(*map(ask, c.hot_keys)), strict=True):
            try:
                if given is not None:
                    self._cosigner.check(account, accuse, given)
                    signatures[account] = given.signature
            except ProtocolError as error:
                log.warning("the vote of seat %s does not count: %s", account, error)
        return signatures

    def _write(self, directory: Path, shared: Path, offence: AnyOffence, flat: torch.Tensor) -> tuple[bytes, bytes]:
        with self._meter.section("evidence"):
            if isinstance(offence, GradientOffence):
                whole = self._gradient_bundle(offence, flat)
                hashed = write_gradient_bundle(directory, whole, weights_directory=shared)
            else:
                frame = offence.bundle if isinstance(offence, AuditOffence) else self._bundle(offence, flat)
                reason = with_numbers(frame_finding(frame), frame.verdict.reason)
                frame = replace(frame, verdict=replace(frame.verdict, reason=reason))
                hashed = write_bundle(directory, frame, weights_directory=shared)
            return hashed, pack(directory, weights_directory=shared)

    def _gradient_bundle(self, offence: GradientOffence, flat: torch.Tensor) -> GradientBundle:
        c = self.context
        return GradientBundle(
            domain=c.domain,
            model=c.config,
            num_stages=c.num_stages,
            num_replicas=c.num_replicas,
            commitment=offence.signed,
            backwards=offence.backwards,
            submitted=offence.submitted,
            policy=c.policy,
            tolerance=c.tolerance,
            screening=offence.screening,
            verdict=replace(offence.verdict, reason=offence.reason),
            weights=flat,
        )

    def _bundle(self, offence: Offence, flat: torch.Tensor) -> Bundle:
        c, answer, held = self.context, offence.answer, offence.held
        last = c.num_stages - 1
        backward = offence.signed.message.direction == BACKWARD
        upstream = []
        sketch_hash = None
        if answer.stage > 0:
            upstream.append(held.upstream[answer.stage])
        if backward and answer.stage < last:
            below = held.downstream[answer.stage]
            upstream.append(below.signed)
            sketch_hash = below.sketch_hash
        incoming: torch.Tensor | None = None
        if answer.stage == last:
            incoming = held.targets
        elif backward:
            incoming = decode(held.incoming[answer.stage], shape=c.shapes.activation)
        found, baseline = offence.screening, None
        if offence.screened is not None:
            found, baseline = offence.screened.verdict, offence.screened.baseline
        screening = found or Verdict(VerdictKind.ACCEPT, "no screen looked at this frame")
        replays = []
        for answer_again in offence.replays:
            signed = answer_again.backward if backward else answer_again.forward
            if signed is not None:
                output = answer_again.gradient if backward else answer_again.output
                sketch = answer_again.sketch if backward else None
                replays.append(SignedReplay(commitment=signed, output=output, sketch=sketch))
        recomputed = offence.recomputed
        return Bundle(
            domain=c.domain,
            model=c.config,
            num_stages=c.num_stages,
            num_replicas=c.num_replicas,
            commitment=offence.signed,
            upstream=tuple(upstream),
            incoming_sketch_hash=sketch_hash,
            replays=tuple(replays),
            policy=c.policy,
            tolerance=c.tolerance,
            screening=screening,
            baseline=baseline,
            history=offence.history,
            verdict=Verdict(VerdictKind.VIOLATION, _reason(offence), screening.scores),
            input=held.tokens if answer.stage == 0 else decode(held.inputs[answer.stage], shape=c.shapes.stage_input),
            incoming=incoming,
            output=answer.gradient if backward else answer.output,
            sketch=answer.sketch if backward else None,
            recompute=recomputed.gradient if backward else recomputed.output,
            recompute_sketch=recomputed.sketch if backward else None,
            weights=flat,
        )

    # ---- certificates

    def check_certificate(self, quarantine: pb.Quarantine) -> None:
        """Raises ProtocolError unless q distinct seats signed the report behind it."""
        c, keep = self.context, quarantine.keep
        if not re.fullmatch(r"0|[1-9][0-9]{0,28}", keep):
            raise ProtocolError("quarantine", f"keep is {keep!r:.40}, which is no amount")
        if quarantine.ByteSize() > CERTIFICATE_BYTES:  # every seat repeats it in its own entries, which have a limit
            raise ProtocolError("quarantine", f"a certificate of {quarantine.ByteSize()} bytes")
        case_id = self._court.case_id(*accused_worker(c.job_id, quarantine))
        good = set()
        for entry in quarantine.signatures:
            report = ViolationReport(case_id, entry.verifier, int(keep), quarantine.evidence_hash, quarantine.deadline)
            c.check_seat(entry.verifier, report, entry.signature)
            good.add(entry.verifier)
        if len(good) < c.quorum:
            raise ProtocolError("quorum", f"a quarantine of slot {quarantine.slot} with {len(good)} signatures")


def _reason(offence: Offence) -> str:
    way = "backward" if offence.signed.message.direction == BACKWARD else "forward"
    found = offence.screening
    crossed = [] if found is None else [score.text() for score in found.scores if score.crossed]
    screen = "; ".join(crossed) or ("audit" if found is None else found.reason)
    return f"{way} of step {offence.step}: {screen}; recompute: {offence.comparison.text()}"[:500]
