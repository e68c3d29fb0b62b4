"""Who is under accusation, in quarantine, before the court: from an offence of one driver to a ban or an acquittal."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from pathlib import Path
from typing import Any

from sentinel_market.check.verdict import Verdict
from sentinel_market.domain.verdict_text import confirmed, in_words, punishment
from sentinel_market.errors import PeerGone, ProtocolError, SentinelError
from sentinel_market.evidence import read_manifest
from sentinel_market.ports import Events
from sentinel_market.waiting import until_async
from sentinel_market.wire import relay_pb2 as pb
from verifier.agreement.round_state import RoundState
from verifier.cases.bundles import AnyOffence, write_evidence
from verifier.cases.case_progress import REPORT_SECONDS, RETRY_SECONDS, tell_verdict
from verifier.cases.cosigner import BAD_COMPUTE, Cosigner
from verifier.cases.prosecution import NoQuorum, Prosecution, accused_worker
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.tasks import Tasks
from verifier.work.cpu_meter import CpuMeter
from verifier.work.stage_gradient import GradientOffence
from verifier.work.weights import WeightsStore

log = logging.getLogger("verifier")

JUDGE_SECONDS = 30.0
"""How long another seat may take over its own recompute of one frame."""


class Accusations:
    """Quarantines bind every seat; distrust binds this driver only. Both are by (slot, nonce): by holder."""

    def __init__(
        self,
        context: SeatContext,
        peers: PeerClient,
        weights: WeightsStore,
        meter: CpuMeter,
        cosigner: Cosigner,
        prosecution: Prosecution,
        events: Events,
        announce: Callable[[pb.Quarantine], None],
        expel: Callable[[pb.Quarantine], None],
        series_of: Callable[[int], list[dict[str, object]]],
    ) -> None:
        """``announce(quarantine)`` tells the other seats. ``expel(quarantine)`` ends the worker's session.
        ``series_of(slot)``: its last screenings, for the report."""
        self.context, self._peers, self._weights, self._meter = context, peers, weights, meter
        self._cosigner, self._prosecution, self._events = cosigner, prosecution, events
        self._announce, self._expel, self._series_of = announce, expel, series_of
        self.acquitted: set[bytes] = set()
        """Commitments about which the court overturned a verdict: no old certificate binds anybody again."""
        self.quarantined: dict[tuple[int, int], pb.Quarantine] = {}
        self.recorded: set[tuple[int, int]] = set()
        """Those of ``quarantined`` that the log has."""
        self.distrusted: dict[tuple[int, int], bytes] = {}
        """With the commitment that this driver accused it of; empty where statistics alone speak against it."""
        self._expelled: dict[tuple[int, int], str] = {}
        """Workers that signed two things under one number: every seat knows by itself."""
        self.open, self._cases = Tasks(), Tasks()
        self._state = RoundState(-1)

    def begin(self, state: RoundState) -> None:
        """A new round. It begins with the quarantines that the log does not have yet."""
        self._state = state
        for quarantine in self.unrecorded():
            self.take(quarantine)

    def unrecorded(self) -> list[pb.Quarantine]:
        """Quarantines that the log does not have."""
        return [one for key, one in self.quarantined.items() if key not in self.recorded]

    # ---- asking

    def barred(self, slot: int) -> bool:
        """Whether this driver gives the present holder no work."""
        key = (slot, self.context.slots[slot].nonce)
        return key in self.distrusted or key in self.quarantined or key in self._expelled

    def turned_away(self, slot: int, nonce: int) -> str | None:
        """Why this holder gets no session, or None."""
        quarantine = self.quarantined.get((slot, nonce))
        return quarantine.reason if quarantine is not None else self._expelled.get((slot, nonce))

    def is_expelled(self, slot: int, nonce: int) -> bool:
        """Whether it signed two things under one number."""
        return (slot, nonce) in self._expelled

    def expel(self, slot: int, nonce: int, reason: str) -> None:
        """Send a worker away for good, on proof that needs no quorum."""
        if (slot, nonce) not in self._expelled:
            self._expelled[slot, nonce] = reason
            self._expel(pb.Quarantine(slot=slot, nonce=nonce, reason=reason))

    # ---- accusing

    async def charge(self, offence: GradientOffence) -> bool:
        """Accuse, and wait: whether a quorum agreed, so that the worker is in quarantine."""
        message = offence.signed.message
        self.on_offence(offence)
        await self.settled()
        return (message.slot, message.nonce) in self.quarantined

    def on_offence(self, offence: AnyOffence) -> None:
        """No more work for that worker from here; ask the others for their own recompute."""
        message = offence.signed.message
        key = (message.slot, message.nonce)
        if key in self.distrusted or key in self.quarantined:
            return
        self.distrusted[key] = offence.signed.digest
        self.open.start(self._accuse(offence))

    def on_ban(self, slot: int, reason: str) -> None:
        """Statistics alone condemn a worker (policy ``screen``). Nothing that a court could repeat stands
        behind it, so it gets no more work from this driver and keeps its stake."""
        nonce = self.context.slots[slot].nonce
        if (slot, nonce) in self.distrusted:
            return
        self.distrusted[slot, nonce] = b""
        me, step = self.context.account, self._state.step
        tell_verdict(self._events, "distrusted", slot, nonce, step, reason=reason, accuser=me)

    async def settled(self) -> None:
        """Wait until no accusation of this driver is open."""
        await self.open.ended()

    async def _accuse(self, offence: AnyOffence) -> None:
        message = offence.signed.message
        try:
            quarantine = await self.convict(offence)
        except SentinelError as error:
            log.warning("the accusation of slot %d failed: %s", message.slot, error)
            return
        if quarantine is None:
            # It binds this driver only, until the arbitrators decide.
            me, about = self.context.account, (message.slot, message.nonce)
            if about not in self.quarantined:
                accused = (self.context.job_id, *about, BAD_COMPUTE, offence.signed.digest)
                self.pursue(self._prosecution.complain(accused))
            tell_verdict(self._events, "false alarm", *about, message.step, accuser=me)
            return
        quarantine.step = self._state.step
        self.take(quarantine)
        self._announce(quarantine)

    async def convict(self, offence: AnyOffence) -> pb.Quarantine | None:
        """Ask every seat, this one too. Returns a certificate that is in no step yet, or None without a quorum."""
        context, message = self.context, offence.signed.message
        patience = self._patience(len(offence.backwards) if isinstance(offence, GradientOffence) else 1)
        directory = (
            self._prosecution.evidence_dir / f"step{message.step}-slot{message.slot}-{offence.signed.digest.hex()[:12]}"
        )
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

        def write() -> tuple[bytes, bytes]:
            with self._meter.section("evidence"):
                return write_evidence(self.context, offence, flat, directory)

        evidence_hash, packed = await asyncio.to_thread(write)
        return pb.Accuse(
            step=message.step,
            slot=message.slot,
            nonce=message.nonce,
            bundle=packed,
            commitment_hash=offence.signed.digest,
            evidence_hash=evidence_hash,
            deadline=await asyncio.to_thread(self._prosecution.court.now) + REPORT_SECONDS,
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

    def take(self, quarantine: pb.Quarantine) -> None:
        """A certificate of q seats, already checked: it binds this seat until a court overturns it."""
        key, state = (quarantine.slot, quarantine.nonce), self._state
        if quarantine.commitment_hash in self.acquitted or key in self.recorded:
            return
        if key not in self.quarantined:
            self.quarantined[key] = quarantine
            log.warning("slot %d is quarantined in step %d: %s", quarantine.slot, quarantine.step, quarantine.reason)
            self._expel(quarantine)
        state.quarantines.setdefault(key, quarantine)
        if self.context.is_present(*key):
            state.quarantined_slots.add(quarantine.slot)
        state.signal.fire()

    # ---- the court

    def prosecute(self, convictions: Iterable[pb.Quarantine]) -> None:
        """Bring convictions to court, or follow their cases after a restart. Who accused tells what led there."""
        for quarantine in convictions:
            slot, nonce = quarantine.slot, quarantine.nonce
            self.take(quarantine)
            self.quarantined[slot, nonce] = quarantine
            self.recorded.add((slot, nonce))
            held = self.context.holder(slot, nonce)
            account = "" if held is None else held.account
            self.pursue(self._prosecute(quarantine, account))
            if self.distrusted.get((slot, nonce)) != quarantine.commitment_hash:
                continue
            sentence, numbers = in_words("quarantine", quarantine.reason)
            tell_verdict(
                self._events,
                "quarantined",
                slot,
                nonce,
                quarantine.step,
                account=account,
                reason=sentence,
                numbers=numbers,
                accuser=self.context.account,
                signers=[one.verifier for one in quarantine.signatures],
                evidence=quarantine.evidence_hash.hex(),
                commitment=quarantine.commitment_hash.hex(),
                at=time.time(),
                series=self._series_of(slot),
            )

    def pursue(self, case: Coroutine[Any, Any, None]) -> None:
        """Something with the court, which has to end before the job does."""
        self._cases.start(case)

    async def _prosecute(self, quarantine: pb.Quarantine, account: str) -> None:
        async def told(event: str, transaction: str) -> None:
            more = {"account": account, "at_step": self._state.step, "transaction": transaction, "at": time.time()}
            if event == "executed":
                more |= {"reason": punishment(await self._prosecution.slashed(quarantine)), "numbers": transaction}
                log.warning("slot %d: %s", quarantine.slot, more["reason"])
            tell_verdict(self._events, event, quarantine.slot, quarantine.nonce, quarantine.step, **more)

        try:
            case = await until_async(partial(self._prosecution.prosecute, quarantine, told), RETRY_SECONDS)
        except SentinelError as error:
            log.error("the case against slot %d failed: %s", quarantine.slot, error)
            if isinstance(error, NoQuorum):
                await self._prosecution.complain(accused_worker(self.context.job_id, quarantine))
            return
        log.info("the case against slot %d ended: %s", quarantine.slot, case.outcome)
        if case.outcome == "overturned":
            self._acquit(quarantine)

    def _acquit(self, quarantine: pb.Quarantine) -> None:
        """It gets work and pay again, as if it had never been accused."""
        key = (quarantine.slot, quarantine.nonce)
        self.acquitted.add(quarantine.commitment_hash)
        if self.quarantined.get(key) is quarantine:
            del self.quarantined[key]
            self.recorded.discard(key)
        if self.distrusted.get(key) == quarantine.commitment_hash:
            del self.distrusted[key]

    async def cases_ended(self) -> None:
        """Wait for the end of every case."""
        await self._cases.ended()

    def cancel(self) -> None:
        self.open.cancel()
        self._cases.cancel()
