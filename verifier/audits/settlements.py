"""Turn this verifier's verdicts on a swarm's samples into settlements on the chain. Start at `Settler`.

Each verifier has drawn its own update for a sample. If any two passes of three released the pay, a worker with one
false step in four would be paid in 84% of the cases. So a pass is first only announced. The verifier signs it when each
peer in contact has announced a pass too, or has used up its time. Any other verdict is signed at once.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.market import Settlement
from sentinel_market.protocol.messages import SettlementMessage, Signed, to_printable
from sentinel_market.protocol.rounds import max_stall_seconds
from sentinel_market.protocol.settlement import AWAITED_REPLAYS, Outcome, Sample
from sentinel_market.protocol.waits import verifier_statuses
from sentinel_market.utils.errors import TransactionRejectedError
from sentinel_market.utils.text import format_count, short_address
from verifier import turns
from verifier.audits.peers import Peers
from verifier.court.reporter import sample_label
from verifier.steps.context import JobContext

log = logging.getLogger(__name__)

_BY_SEVERITY: Final = (Outcome.PENDING, Outcome.PASSED, Outcome.DAMAGED, Outcome.SPOILED, Outcome.FAILED)
"""If a sample gets several verdicts, the last in this order counts. So verifiers with the same findings agree."""

_Messages = Sequence[Signed[SettlementMessage]]


@dataclass(kw_only=True)
class _Verdict:
    sample: Sample
    outcome: Outcome
    reason: str
    reached_at: float
    signed: Settlement | None = None


class Settler:
    """One verifier's verdicts on the pending samples of one job. A restart forgets them, and the replays are repeated.

    Attributes:
        replay_seconds: The time of a sample's replay: the longest that is planned or has been measured here.
    """

    def __init__(self, context: JobContext, peers: Peers) -> None:
        self._session = session = context.session
        self._presence = context.presence
        self._peers = peers
        self._chain = session.participant.chain
        self._clock = session.participant.clock
        self._verdicts: dict[int, _Verdict] = {}
        self._send_at: dict[int, float] = {}  # The samples that have enough signatures.
        self._outage_at = self._clock.now()
        self.replay_seconds = float(session.spec.rounds.audit_seconds * session.spec.parallelism.stages)

    def has_verdict(self, sample: Sample) -> bool:
        """Return whether a sample needs no further replay here."""
        return sample.number in self._verdicts

    def add_verdict(self, sample: Sample, outcome: Outcome, reason: str = "") -> None:
        """Note and announce the result of a replay. `Outcome.PENDING` says that the sample cannot be replayed."""
        earlier = self._verdicts.get(sample.number)
        if earlier and _BY_SEVERITY.index(earlier.outcome) >= _BY_SEVERITY.index(outcome):
            return
        verdict = _Verdict(sample=sample, outcome=outcome, reason=to_printable(reason), reached_at=self._clock.now())
        self._verdicts[sample.number] = verdict
        if self._can_be_outvoted or outcome is Outcome.PENDING:
            self._publish(self._build(sample, outcome), verdict, signature=None)

    def note_outage(self) -> None:
        """Give the peers their time for all samples anew."""
        self._outage_at = self._clock.now()

    def is_busy(self, closed: Sequence[Sample]) -> bool:
        """Return whether a settlement is still to be signed or sent, or the peers may soon need this verifier."""
        for sample in closed:
            verdict = self._verdicts.get(sample.number)
            if verdict is None or sample.number in self._send_at:
                return True
            if verdict.outcome is Outcome.PENDING:
                continue
            if verdict.signed is None or self._seconds_waited(verdict) < self._max_finding_wait:
                return True
        return False

    def advance(self, snapshot: JobSnapshot, pending: Mapping[int, Sample], *, unchecked: Collection[int]) -> None:
        """Sign the verdicts that are final, and send the settlements that have enough signatures.

        Args:
            unchecked: The samples with a finding or a flag that this verifier has yet to replay.

        Raises:
            RecoverableError, TransactionRejectedError: Try again later.
        """
        self._forget_settled(pending)
        if not (self._session.is_connected and self._presence.is_current):
            self.note_outage()
            return
        messages = defaultdict(list)
        for signed in self._session.feed.messages(SettlementMessage):
            messages[signed.message.settlement.sample].append(signed)

        closed = [sample for sample in pending.values() if sample.is_closed]
        for sample in closed:
            if sample.number not in unchecked:
                self._sign_if_due(snapshot, sample, messages[sample.number])
        for sample in closed:
            self._send_if_due(snapshot, sample, messages[sample.number])

    # Wait for the peers, and sign.

    def _sign_if_due(self, snapshot: JobSnapshot, sample: Sample, messages: _Messages) -> None:
        verdict = self._verdicts.get(sample.number)
        if verdict is None or verdict.outcome is Outcome.PENDING:
            return
        settlement = self._build(sample, verdict.outcome)
        if verdict.signed == settlement:
            return
        if verdict.outcome is Outcome.PASSED and self._awaits_peer(snapshot, verdict, messages):
            return
        digest = self._chain.domain.settlement_digest(settlement)
        self._publish(settlement, verdict, signature=self._session.participant.key.sign(bytes.fromhex(digest)).hex())
        verdict.signed = settlement

    def _awaits_peer(self, snapshot: JobSnapshot, verdict: _Verdict, messages: _Messages) -> bool:
        """Return whether a peer may still show that a sample is false. The time limits apply to each sample."""
        if not self._can_be_outvoted:
            return False
        waited = self._seconds_waited(verdict)
        for account, keys in zip(snapshot.job.terms.verifiers, snapshot.verifier_keys, strict=True):
            if account == self._session.participant.account or account in self._peers.refuted or not keys:
                continue
            outcomes = {signed.message.settlement.outcome for signed in messages if signed.signer in keys}
            has_objected = bool(outcomes - {Outcome.PASSED, Outcome.PENDING})
            if has_objected and waited < self._max_finding_wait:
                return True
            if not outcomes and waited < self._max_replay_wait and self._is_in_contact(snapshot, account):
                return True
        return False

    def _is_in_contact(self, snapshot: JobSnapshot, account: str) -> bool:
        seen = verifier_statuses(snapshot.job, self._presence.statuses).get(account)
        silent_seconds = seen.age if seen else math.inf
        watched_seconds = self._clock.now() - self._outage_at
        return min(silent_seconds, watched_seconds) <= self._chain.network.contact_seconds

    def _seconds_waited(self, verdict: _Verdict) -> float:
        """Return the seconds since a verdict. An outage restarts the count, as it may have delayed the peers too."""
        return self._clock.now() - max(verdict.reached_at, self._outage_at)

    @property
    def _max_replay_wait(self) -> float:
        return max(AWAITED_REPLAYS * self.replay_seconds, self._chain.network.contact_seconds)

    @property
    def _max_finding_wait(self) -> float:
        """A peer that has announced a failure gets more time, because its evidence holds all weights of a stage."""
        return self._max_replay_wait + max_stall_seconds(self._session.spec)

    @property
    def _can_be_outvoted(self) -> bool:
        terms = self._session.snapshot.job.terms
        return terms.threshold < len(terms.verifiers)

    # Count the signatures, and send.

    def _send_if_due(self, snapshot: JobSnapshot, sample: Sample, messages: _Messages) -> None:
        """Send a settlement in this verifier's turn. The order rotates, so that the verifiers share the gas."""
        if self._clock.now() < self._send_at.get(sample.number, 0.0):
            return
        quorum = self._find_quorum(snapshot, sample, messages)
        if quorum is None:
            self._send_at.pop(sample.number, None)
            return
        verifiers = snapshot.job.terms.verifiers
        turn = (verifiers.index(self._session.participant.account) - sample.number) % len(verifiers)
        delay = turns.SEND_DELAY_SECONDS + self._chain.network.poll_seconds
        if turn > 0 and sample.number not in self._send_at:
            self._send_at[sample.number] = self._clock.now() + turn * delay
            return

        settlement, signatures = quorum
        try:
            receipt = self._chain.market.settle(settlement, signatures)
        except TransactionRejectedError as error:
            if error.name == "AlreadySettled":
                return
            raise
        finally:
            self._send_at[sample.number] = self._clock.now() + delay
        self._session.feed.announce_block(receipt.block)
        work = f"{format_count(sample.steps, 'step')} of {short_address(sample.worker)}"
        log.info("Job %d: settled %s as %s.", snapshot.job.number, work, settlement.outcome.name.lower())

    def _find_quorum(
        self, snapshot: JobSnapshot, sample: Sample, messages: _Messages
    ) -> tuple[Settlement, list[bytes]] | None:
        """Return the most severe settlement with enough signatures, and the signatures in the contract's form."""
        supporters = defaultdict(list)
        for signed in messages:
            if signed.message.signature and snapshot.is_verifier(signed.signer):
                supporters[signed.message.settlement].append((signed.signer, signed.message.signature))
        threshold = snapshot.job.terms.threshold
        for outcome in reversed(_BY_SEVERITY):
            settlement = self._build(sample, outcome)
            if len(supporters[settlement]) < threshold:
                continue
            digest = self._chain.domain.settlement_digest(settlement)
            signatures = snapshot.collect_quorum(digest, supporters[settlement])
            if signatures is not None:
                return settlement, signatures
        return None

    def _build(self, sample: Sample, outcome: Outcome) -> Settlement:
        job_id = self._session.job_id
        return Settlement(job=job_id, sample=sample.number, worker=sample.worker, steps=sample.steps, outcome=outcome)

    def _publish(self, settlement: Settlement, verdict: _Verdict, *, signature: str | None) -> None:
        message = SettlementMessage(
            job=settlement.job, settlement=settlement, signature=signature, reason=verdict.reason
        )
        self._session.publish(message, label=sample_label(settlement.sample))

    def _forget_settled(self, pending: Mapping[int, Sample]) -> None:
        """Forget the verdicts on settled samples, and free the evidence that the outbox has kept for them."""
        outbox = self._session.outbox
        for number in self._verdicts.keys() & pending.keys():
            judged = self._verdicts[number].sample
            if judged.is_closed and judged != pending[number]:  # A reorganization has changed the sample.
                del self._verdicts[number]
        for number in self._send_at.keys() - pending.keys():
            del self._send_at[number]
        for number in self._verdicts.keys() - pending.keys():
            if outbox.is_sent(sample_label(number)):
                outbox.release([sample_label(number)])
                del self._verdicts[number]
