"""Brings an offence to court: as a report with the votes of a quorum, or else as this seat's own complaint."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from sentinel_market.domain.messages import ViolationReport
from sentinel_market.domain.violations import ViolationKind, accused_name
from sentinel_market.errors import Fatal, PeerGone, ProtocolError, Rejected, SentinelError
from sentinel_market.evidence import find_bundle, publish
from sentinel_market.ports import BlobStore, CaseInfo, Court, SeatInfo, SignedReport
from sentinel_market.waiting import until_async
from sentinel_market.wire import relay_pb2 as pb
from verifier.cases.case_progress import POLL_SECONDS, REPORT_SECONDS, Accused, Told, see_through, taken
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.tasks import Tasks

log = logging.getLogger("verifier")

TURN_SECONDS = 60.0
"""How long a seat waits for the one before it to do what is due."""
QUORUM_SECONDS = 60.0
"""How long a seat asks for votes. The time of an audit is added."""


class NoQuorum(Fatal):
    """Too few seats gave a vote that the court counts."""


@dataclass(frozen=True)
class Conviction:
    """An offence that this seat recomputed. ``keep``: base units that the accused had earned before it. ``sure``: the
    error is so large that no arbitrator's rounding can clear it."""

    accused: Accused
    keep: int
    evidence_hash: bytes
    sure: bool


def accused_worker(job_id: int, case: pb.Accuse | pb.Quarantine) -> Accused:
    """The fields that identify the court's case for this accusation or certificate."""
    return job_id, case.slot, case.nonce, ViolationKind.BAD_COMPUTE, case.commitment_hash


class Prosecution:
    """The votes, reports and complaints of one seat."""

    def __init__(
        self, context: SeatContext, peers: PeerClient, court: Court, evidence_dir: Path, blobs: BlobStore
    ) -> None:
        self._context, self._peers, self.court, self._blobs = context, peers, court, blobs
        self.evidence_dir = evidence_dir
        self._convictions: dict[bytes, Conviction] = {}
        self._uploads = Tasks()

    # ---- this seat's votes and evidence

    def convict(self, conviction: Conviction) -> None:
        """From now on this seat votes for the case. It serves the evidence at once: whoever holds a vote can file it
        later, and a voter whose evidence is missing loses its bond."""
        self._convictions[self.court.case_id(*conviction.accused)] = conviction
        self._uploads.start(self.upload(conviction.evidence_hash))

    async def vote(self, case_id: bytes) -> pb.Vote:
        """This seat's vote, with a new deadline. ProtocolError unless its own recompute convicted."""
        c, own = self._context, self._convictions.get(case_id)
        if own is None:
            raise ProtocolError("vote", f"this seat has not recomputed case {case_id.hex()[:12]}")
        deadline = await asyncio.to_thread(self.court.now) + REPORT_SECONDS
        signed = c.sign(ViolationReport(case_id, c.account, own.keep, own.evidence_hash, deadline))
        return pb.Vote(evidence_hash=own.evidence_hash, deadline=deadline, signature=signed.signature)

    async def upload(self, *evidence_hashes: bytes) -> bool:
        """Upload this seat's bundles to the coordinator, which still has them when this seat is away. The seat's own
        port serves them in any case. False: try again."""
        try:
            for evidence_hash in set(evidence_hashes):
                await asyncio.to_thread(self._publish, evidence_hash)
        except (SentinelError, OSError) as error:
            log.error("the evidence %s is not at the coordinator: %s", evidence_hash.hex(), error)
            return False
        return True

    def _publish(self, evidence_hash: bytes) -> None:
        directory = find_bundle(self.evidence_dir, evidence_hash)
        if directory is not None:
            publish(directory, self.evidence_dir / "weights", self._blobs)

    # ---- reports

    async def prosecute(self, quarantine: pb.Quarantine, told: Told) -> CaseInfo:
        """``report`` with the votes of a certificate that is checked already."""
        index = {seat.account: seat.index for seat in self._context.seats}
        vote = partial(SignedReport, evidence_hash=quarantine.evidence_hash, deadline=quarantine.deadline)
        votes = [vote(seat=index[one.verifier], signature=one.signature) for one in quarantine.signatures]
        accused = accused_worker(self._context.job_id, quarantine)
        if any(one.seat == self._context.me for one in votes):  # a restarted seat knows its verdict by its signature
            own = Conviction(accused, int(quarantine.keep), quarantine.evidence_hash, sure=False)
            self._convictions.setdefault(self.court.case_id(*accused), own)
        return await self.report(accused, int(quarantine.keep), votes, told, TURN_SECONDS)

    async def report(self, accused: Accused, keep: int, votes: list[SignedReport], told: Told, turn: float) -> CaseInfo:
        """Report an offence and follow the case to its end. The case's id gives the order of the seats. Each waits
        ``turn`` seconds for each seat before it, then does what they left undone. Raises NoQuorum, or Rejected where
        the court takes no such case."""
        c, court, case_id = self._context, self.court, self.court.case_id(*accused)
        first = int.from_bytes(case_id, "big") % len(c.seats)
        voters = [s for s in (*c.seats[first:], *c.seats[:first]) if not (accused[3].of_seat and s.index == accused[1])]
        if len(voters) < c.quorum:
            raise NoQuorum(f"only {len(voters)} seats can vote, and a report needs {c.quorum}")
        voters.sort(key=lambda seat: all(vote.seat != seat.index for vote in votes))
        patience = voters.index(c.seats[c.me]) * turn

        async def opened() -> CaseInfo | None:
            case = await asyncio.to_thread(court.case, case_id)
            return None if case.state == "none" else case

        async def send(seats: list[SeatInfo], needed: int) -> None:
            found = await self._gather(case_id, keep, votes, seats)
            try:
                if len(found) >= needed:
                    await told("reported", await taken(court.report, *accused, keep, found))
            except Rejected as error:
                if error.name not in {"VotesMissing", "ReportExpired"} and not await opened():
                    raise
                log.info("the report in case %s: %s", case_id.hex()[:12], error)

        async def file() -> CaseInfo | None:
            if not await opened():
                await send(voters, c.quorum)
            return await opened()

        await until_async(opened, POLL_SECONDS, seconds=patience)
        seconds = QUORUM_SECONDS + c.pace.microbatch + c.pace.transfer
        # The last try raises while the chain is away, so that this is not taken for a missing quorum.
        case = await until_async(file, POLL_SECONDS, seconds=seconds) or await file()
        if case is None:
            raise NoQuorum(f"fewer than {c.quorum} seats gave a vote that the court counts")
        if c.me not in case.voted:
            await send([c.seats[c.me]], 1)
        evidence = [one.evidence_hash for one in (*votes, self._convictions.get(case_id)) if one is not None]
        return await see_through(court, case_id, c.me, told, partial(self.upload, *evidence), patience)

    async def _gather(
        self, case_id: bytes, keep: int, known: list[SignedReport], seats: list[SeatInfo]
    ) -> list[SignedReport]:
        """The valid votes of these seats. A seat is asked where its vote is not ``known``, or expires soon: one expired
        vote makes the court refuse them all."""
        c, soon = self._context, await asyncio.to_thread(self.court.now) + REPORT_SECONDS // 4
        query = pb.SeatMessage(vote_query=pb.VoteQuery(case_id=case_id))

        async def of(seat: SeatInfo) -> SignedReport | None:
            if held := next((one for one in known if one.seat == seat.index and one.deadline > soon), None):
                return held
            try:
                own = seat.index == c.me
                vote = await self.vote(case_id) if own else (await self._peers.ask(seat.account, query)).vote
                evidence, deadline, signature = vote.evidence_hash, vote.deadline, vote.signature
                c.check_seat(seat.account, ViolationReport(case_id, seat.account, keep, evidence, deadline), signature)
            except (PeerGone, ProtocolError, ValueError) as error:
                log.info("no vote of seat %d: %s", seat.index, error)
                return None
            return SignedReport(seat=seat.index, evidence_hash=evidence, deadline=deadline, signature=signature)

        return [one for one in await asyncio.gather(*map(of, seats)) if one is not None and one.deadline > soon]

    async def slashed(self, quarantine: pb.Quarantine) -> int | None:
        """Base units that the case of a conviction took. None while the chain is away: the ban is still announced."""
        case_id = self.court.case_id(*accused_worker(self._context.job_id, quarantine))
        try:
            return (await asyncio.to_thread(self.court.case, case_id)).slashed
        except SentinelError:
            return None

    # ---- complaints

    async def complain(self, accused: Accused) -> None:
        """Ask the arbitrators to decide, if this seat's own recompute leaves no doubt, and follow the case to its end.
        The bond is the slash asked for plus their fee. A failure is logged."""
        own, who = self._convictions.get(self.court.case_id(*accused)), accused_name(accused[3], accused[1])
        if own is None or not own.sure:
            return

        async def told(event: str, transaction: str) -> None:
            log.warning("the complaint about %s: %s (%s)", who, event, transaction)

        try:
            case_id = await until_async(partial(taken, self.court.complain, *accused, own.evidence_hash), POLL_SECONDS)
            log.warning("no quorum against %s: the arbitrators decide in case 0x%s", who, case_id.hex()[:12])
            await see_through(self.court, case_id, self._context.me, told, partial(self.upload, own.evidence_hash))
        except SentinelError as error:
            log.error("the complaint about %s failed: %s", who, error)
