"""What becomes of a conviction after the quorum: each seat can bring it to court, serve its evidence, and end it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path

from sentinel_market.chain.duties import attempt
from sentinel_market.domain.messages import FrameCommitment, StageGradient
from sentinel_market.errors import Fatal, Rejected, SentinelError
from sentinel_market.evidence import bundle_digest, find_bundle, publish
from sentinel_market.ports import BlobStore, CaseInfo, Court, SignedReport
from sentinel_market.waiting import until_async
from sentinel_market.wire import relay_pb2 as pb
from verifier.cases.case_progress import POLL_SECONDS, Told, report_alone, see_through, taken
from verifier.cases.cosigner import BAD_COMPUTE
from verifier.context import SeatContext

log = logging.getLogger("verifier")

Work = FrameCommitment | StageGradient
TURN_SECONDS = 60.0
"""How long a seat waits for the one before it to do what is due."""


def bundle_name(message: Work, commitment_hash: bytes) -> str:
    """The folder of an own accusation."""
    return f"step{message.step}-slot{message.slot}-{commitment_hash.hex()[:12]}"


class Prosecution:
    """One a seat."""

    def __init__(self, context: SeatContext, court: Court, evidence_dir: Path, blobs: BlobStore) -> None:
        self._context, self._court, self._dir, self._blobs = context, court, evidence_dir, blobs

    async def serve(self, evidence_hash: bytes) -> bool:
        """Put this seat's copy of a bundle where accused and arbitrators look for it. False where that was not
        possible: who owes evidence has to try again."""
        try:
            await asyncio.to_thread(self._publish, evidence_hash)
        except (SentinelError, OSError) as error:
            log.error("the evidence %s is not served: %s", evidence_hash.hex(), error)
            return False
        return True

    def _publish(self, evidence_hash: bytes) -> None:
        directory = find_bundle(self._dir, evidence_hash)
        if directory is not None:
            publish(directory, self._dir / "weights", self._blobs)

    async def escalate(self, message: Work, commitment_hash: bytes) -> None:
        """Report an offence that no quorum signed, and ask the arbitrators to decide. The bond for that is the slash
        asked for plus the arbitrators' fee."""
        c, court = self._context, self._court
        evidence_hash = await asyncio.to_thread(bundle_digest, self._dir / bundle_name(message, commitment_hash))
        await self.serve(evidence_hash)
        accused = (c.job_id, message.slot, message.nonce, BAD_COMPUTE, commitment_hash)

        def send(own: SignedReport) -> str:
            attempt(court.report, *accused, [own])
            return court.escalate(court.case_id(*accused))

        async def told(event: str, transaction: str) -> None:
            log.warning("slot %d, accused before the arbitrators: %s (%s)", message.slot, event, transaction)

        await report_alone(c, court, accused, evidence_hash, send, told, partial(self.serve, evidence_hash))

    async def prosecute(self, quarantine: pb.Quarantine, told: Told) -> CaseInfo:
        """Bring a conviction to court and follow the case to its end. The case's id gives the order of the seats; those
        that did not sign come last. Each waits for those before it, and does what they left undone. ``told(event,
        transaction)`` hears of each transaction of this seat. Raises Fatal where nobody could report."""
        c, court = self._context, self._court
        accused = (c.job_id, quarantine.slot, quarantine.nonce, BAD_COMPUTE, quarantine.commitment_hash)
        case_id = await asyncio.to_thread(court.case_id, *accused)
        signatures = {one.verifier: one.signature for one in quarantine.signatures}
        first = int.from_bytes(case_id, "big") % len(c.seats)
        turns = sorted((*c.seats[first:], *c.seats[:first]), key=lambda seat: seat.account not in signatures)
        before = turns.index(c.seats[c.me])

        async def has_quorum() -> bool:
            return (await asyncio.to_thread(court.case, case_id)).state not in {"none", "collecting"}

        serve = partial(self.serve, quarantine.evidence_hash)
        if not await until_async(has_quorum, POLL_SECONDS, seconds=before * TURN_SECONDS):
            await serve()
            votes = [
                SignedReport(
                    seat=seat.index,
                    evidence_hash=quarantine.evidence_hash,
                    deadline=quarantine.deadline,
                    signature=signatures[seat.account],
                )
                for seat in turns
                if seat.account in signatures
            ]
            await self._report(partial(court.report, *accused), votes, told)
            left = len(turns) - before
            if not await until_async(has_quorum, POLL_SECONDS, seconds=left * TURN_SECONDS):
                raise Fatal(f"the court took no quorum of the {len(votes)} votes that were signed")
        # Without the evidence the reporters lose their bonds.
        return await see_through(court, case_id, c.me, told, serve, before * TURN_SECONDS)

    async def slashed(self, quarantine: pb.Quarantine) -> int | None:
        """Base units that the case of a conviction took. None while the chain is away: a ban is told all the same."""
        accused = (self._context.job_id, quarantine.slot, quarantine.nonce, BAD_COMPUTE, quarantine.commitment_hash)
        try:
            return await asyncio.to_thread(lambda: self._court.case(self._court.case_id(*accused)).slashed)
        except SentinelError:
            return None

    async def _report(self, report: Callable[..., str], votes: list[SignedReport], told: Told) -> None:
        """Send as many votes as a quorum needs. If the court refuses them, drop the vote that its error names (or else
        the first) and add the next one: one signer without free stake must not stop the case."""
        c = self._context
        while len(votes) >= c.quorum:
            try:
                transaction = await taken(report, votes[: c.quorum])
            except Rejected as error:
                log.warning("%s", error)
                named = {error.values.get("seat"), error.values.get("account")}
                refused = (one for one in votes[: c.quorum] if named & {one.seat, c.seats[one.seat].account})
                votes.remove(next(refused, votes[0]))
            else:
                await told("reported", transaction)
                return
