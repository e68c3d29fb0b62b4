"""Two different messages of a worker under one number: whoever sees both knows, without recompute or quorum."""

from __future__ import annotations

import logging
import time
from functools import partial

from sentinel_market.chain.eip712 import number, pair_digest
from sentinel_market.domain.messages import Signed, Work
from sentinel_market.domain.verdict_text import Finding, punishment, with_numbers
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import ProtocolError, SentinelError
from sentinel_market.ports import Court, Events
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import message_of
from verifier.cases.accusations import Accusations
from verifier.cases.case_progress import report_equivocation, tell_verdict
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.links.worker_sequences import WORK, Twice

log = logging.getLogger("verifier")

EQUIVOCATION = ViolationKind.EQUIVOCATION
"""``ViolationKind.Equivocation`` of the court."""


class WorkerEquivocations:
    """One a seat. Whoever got both brings the case; all others send the worker away."""

    def __init__(
        self, context: SeatContext, peers: PeerClient, court: Court, accusations: Accusations, events: Events
    ) -> None:
        self._context, self._peers, self._court, self._accusations, self._events = (
            context,
            peers,
            court,
            accusations,
            events,
        )

    def found(self, twice: Twice) -> None:
        """A session with this seat signed twice. ProtocolError where one of the signatures is nobody's."""
        proof = pb.Equivocation(first=twice[0], second=twice[1])
        message = message_of(twice[0], *WORK)
        if not self._accusations.is_expelled(message.slot, message.nonce):
            self._accusations.pursue(self._report(proof, *self.hear(proof)))

    def hear(self, proof: pb.Equivocation) -> tuple[Signed[Work], Signed[Work]]:
        """Check a proof, and send the worker away. Raises ProtocolError for what proves nothing."""
        c = self._context
        first, second = c.from_worker(proof.first, *WORK), c.from_worker(proof.second, *WORK)
        m = first.message
        if m == second.message or number(m) != number(second.message) or m.job_id != c.job_id:
            raise ProtocolError("equivocation", "these are no two messages under one number")
        reason = with_numbers(Finding.EQUIVOCATION, f"message {m.sequence} to seat {m.verifier}")
        self._accusations.expel(m.slot, m.nonce, reason)
        return first, second

    async def _report(self, proof: pb.Equivocation, first: Signed[Work], second: Signed[Work]) -> None:
        c, court, m = self._context, self._court, first.message
        log.warning("slot %d, message %d: %s", m.slot, m.sequence, Finding.EQUIVOCATION)
        about = pair_digest(first.digest, second.digest)
        await self._peers.broadcast(pb.SeatMessage(equivocation=proof))
        sent: dict[str, str] = {}

        async def told(event: str, transaction: str) -> None:
            sent[event] = transaction

        accused = (c.job_id, m.slot, m.nonce, EQUIVOCATION, about)
        sentence = str(Finding.EQUIVOCATION)
        try:
            case = await report_equivocation(c, court, accused, partial(court.report_equivocation, first, second), told)
            sentence += f" {punishment(case.slashed)}"
        except SentinelError as error:
            log.error("the equivocation of slot %d is not punished: %s", m.slot, error)
        if "reported" in sent:
            held = c.holder(m.slot, m.nonce)
            more = {"account": held.account if held else "", "at_step": m.step, "at": time.time()}
            more |= {"reason": sentence, "numbers": f"message {m.sequence} to seat {m.verifier}"}
            transaction = sent.get("executed", "by somebody else")
            tell_verdict(self._events, "executed", m.slot, m.nonce, m.step, transaction=transaction, **more)
