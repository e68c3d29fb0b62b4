"""Decide whether a swarm is *damaged*, which means that true steps no longer train its model.

The merge leaves out the updates that fail the loss check. That alone ends no job, because vandals can cause it. But if
most steps are left out in three rounds in a row, and the most harmful update of each round is true, then the job itself
is at fault. A synchronous swarm has no loss check, and `verifier.checkpoints.weights` tests its samples instead.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from sentinel_market.engine.steps.loss_check import HARMFUL_ROUNDS
from sentinel_market.node.session import JobSession, find_samples_file
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.messages import Reason, VoteMessage
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.files import write_atomically
from verifier.audits.replays import keep_inputs
from verifier.audits.reservoir import RecordedRound, RecordedUpdate
from verifier.checkpoints.manager import CheckpointManager
from verifier.court.reporter import FINDINGS_LABEL
from verifier.steps.inbox import find_stored_step

HARMFUL_STEPS: Final = Reason(
    cause=Cause.DAMAGED, details="the job is damaged: most steps have failed the loss check in three rounds in a row"
)
CHEAP_WEIGHTS: Final = Reason(
    cause=Cause.DAMAGED, details="the job is damaged: too many of the model's neurons are dead or equal"
)
"""The reason for weights that fail the row check. A worker could skip such neurons, which makes its steps cheap."""


class _SuspectsFile(JsonModel):
    suspects: list[RecordedUpdate]


def list_left_out(session: JobSession, snapshot: JobSnapshot, recorded: RecordedRound) -> list[RecordedUpdate]:
    """Return the updates that a record's merge has left out, the most harmful first, or [] if that is unknown here.

    Only this verifier's own vote is believed, or the votes of a threshold of verifiers.
    """
    signers = defaultdict(set)
    for vote in session.feed.messages(VoteMessage):
        if vote.message.left_out and vote.message.record == recorded.record:
            signers[vote.message.left_out].add(vote.signer)
    replicas: Sequence[int] = ()
    for stated, keys in signers.items():
        if session.participant.key.address in keys or snapshot.count_verifiers(keys) >= snapshot.job.terms.threshold:
            replicas = stated
    if not replicas:
        return []

    by_replica = {}
    for update in recorded.updates:
        step = find_stored_step(session, update.digest)
        if step is not None:
            by_replica[step.plan.replica] = update
    if replicas[0] not in by_replica:
        return []
    return [by_replica[replica] for replica in replicas if replica in by_replica]


class DamageCheck:
    """Follows the *harmful* rounds of one job, in which the merge has left out most steps.

    Attributes:
        suspects: The most harmful update of each round in the current streak of harmful rounds, up to the last three.
        reason: Why the job is damaged, or None.
    """

    def __init__(self, session: JobSession, checkpoints: CheckpointManager) -> None:
        self.suspects: list[RecordedUpdate] = []
        self.reason: Reason | None = None
        self._session = session
        self._checkpoints = checkpoints
        self._file = find_samples_file(session.participant, session.job_id).with_name("suspects.json")
        self._passed: set[str] = set()  # The digests of the suspects that have passed their replays.
        self._has_told_submitter = False
        with suppress(FileNotFoundError, MalformedError):
            self.suspects = _SuspectsFile.from_bytes(self._file.read_bytes()).suspects

    def add_round(self, updates: Sequence[RecordedUpdate], left_out: Sequence[RecordedUpdate]) -> None:
        """Count a record that has work. `left_out` is the result of `list_left_out`."""
        if 2 * sum(update.steps for update in left_out) <= sum(update.steps for update in updates):
            self._save([])
        elif left_out[0] not in self.suspects:
            keep_inputs(self._session, left_out[0].digest, self._checkpoints)
            self._save([*self.suspects, left_out[0]][-HARMFUL_ROUNDS:])

    def list_undecided(self) -> list[RecordedUpdate]:
        """Return the suspects whose replays decide whether the job ends. The next vote waits for them."""
        if len(self.suspects) < HARMFUL_ROUNDS or self.reason is not None:
            return []
        return [update for update in self.suspects if update.digest not in self._passed]

    def add_result(self, update: RecordedUpdate, *, has_passed: bool) -> None:
        """Note the result of any replay. After a suspect that has not passed, the count of rounds starts anew."""
        if update not in self.suspects:
            return
        if not has_passed:
            self._save([suspect for suspect in self.suspects if suspect.round > update.round])
            return
        self._passed.add(update.digest)
        if len(self.suspects) == HARMFUL_ROUNDS and not self.list_undecided():
            self.reason = HARMFUL_STEPS

    def report_after_end(self, snapshot: JobSnapshot) -> None:
        """If the damage shows only after the last record, repeat the vote for that record with the reason."""
        if self.reason is not HARMFUL_STEPS or self._has_told_submitter or not snapshot.recent_records[-1].last:
            return
        participant = self._session.participant
        record = snapshot.recent_records[-1]
        signature = participant.key.sign(bytes.fromhex(snapshot.job.newest_record)).hex()
        vote = VoteMessage(job=record.job, record=record, signature=signature)
        for signed in self._session.feed.messages(VoteMessage):
            if signed.signer == participant.key.address and signed.message.record == record:
                vote = signed.message
        if vote.failure != self.reason:
            self._session.publish(vote.model_copy(update={"failure": self.reason}), label=FINDINGS_LABEL)
        self._has_told_submitter = True

    def _save(self, suspects: list[RecordedUpdate]) -> None:
        if suspects != self.suspects:
            write_atomically(self._file, _SuspectsFile(suspects=suspects).to_bytes())
            self.suspects = suspects
