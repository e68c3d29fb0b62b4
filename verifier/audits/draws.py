"""A swarm's audits, which run behind its records. Read `OpenDraws` from top to bottom.

1. A record pays a round's updates. The verifier draws some updates, and reveals the link of that draw (`open_new`).
2. While the workers compute the next rounds, the verifier replays one draw after the other (`advance`).
3. A replay ends with a proof, or with a finding and a report. The other verifiers replay the finding's evidence.
4. Once enough verifiers have published a finding, the next record drops the worker (`find_drops`).

A *link* is the secret that decides a record's draws (`verification.draw`). A *proof* shows that a replay was done.
A *finding* asks the other verifiers to drop the worker, and a *report* asks the court to slash the worker.

A vote waits only for a draw that is as old as the job's *lag* (`is_behind`). A draw stays on the disk, with its weights
and blobs, until the proof is stored or the coordinator has the finding.
A job with one replica, or with `--audit all`, has no open draws.

The update that has raised the merged model's loss most also counts as a draw. A *flag* is a paid update that the EMA
check found unusual, before the record or in `verifier.audits.own_rows`. One of a record's flags is chosen at random.
That flag goes ahead of the random draws while they have time to spare (`_has_spare_round`). No vote waits for a flag.
A flag lapses at the next record, unless its replay is running.
"""

from __future__ import annotations

import logging
import secrets
import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Final, cast

from sentinel_market.node.outbox import SEND_ONCE
from sentinel_market.node.session import find_draws_file
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.protocol.messages import FindingMessage, LinkMessage, PaidStep, Reason, VoteMessage
from sentinel_market.utils.blobs import JsonModel, digest_blob
from sentinel_market.utils.errors import (
    DeviceError,
    FatalError,
    JobUnavailableError,
    MalformedError,
    ProcessFailedError,
    RecoverableError,
    SentinelError,
    StoppedError,
    TransactionRejectedError,
)
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.text import escape_controls
from sentinel_market.verification.draw import HashChain, list_draws
from sentinel_market.verification.ema_check import EmaResult
from sentinel_market.verification.ema_log import build_history
from verifier.audits.own_rows import OwnRowsCheck
from verifier.audits.peers import Peers
from verifier.audits.replays import find_false_claim, read_evidence, read_stored_step
from verifier.checkpoints.manager import CheckpointManager
from verifier.court.reporter import FINDINGS_LABEL, Reporter
from verifier.steps.checker import FailedAudit, StageFault
from verifier.steps.collector import SignedStepClaim
from verifier.steps.context import JobContext
from verifier.steps.inbox import StoredStep, find_stored_step

log = logging.getLogger(__name__)

MACHINE_ERRORS: Final = (
    RecoverableError,
    TransactionRejectedError,
    JobUnavailableError,
    ProcessFailedError,
    StoppedError,
    DeviceError,
    FatalError,
    OSError,
)
"""The errors of this machine or of its connections. Any other error may come from a stranger's message."""


class Draw(JsonModel):
    """A paid update that awaits its audit.

    Attributes:
        round: The number of the record that has paid the update.
        inputs: This verifier's copy of the step, or the evidence in a peer's finding.
        update: The digest of the update's message. A peer's finding leaves this empty.
        accuser: The account of the peer that has sent the finding, if any.
    """

    round: int
    worker: LeaseId
    trigger: Trigger
    inputs: StoredStep | PaidStep
    update: str = ""
    accuser: str = ""


class _DrawsFile(JsonModel):
    """The open draws of all records up to the record with the digest `record`, whose roster is `roster`."""

    record: str
    roster: tuple[LeaseId, ...]
    draws: list[Draw]


@dataclass(frozen=True)
class _Replay:
    draw: Draw
    outcome: Future[FailedAudit | None]
    cancelled: threading.Event


class OpenDraws:
    """The audits that one verifier owes in one job. Only the loop's thread may use this object, and must close it."""

    def __init__(
        self, context: JobContext, checkpoints: CheckpointManager, *, peers: Peers, reporter: Reporter
    ) -> None:
        self._context = context
        self._session = session = context.session
        self._checkpoints = checkpoints
        self._peers = peers
        self._reporter = reporter
        self._lag = session.spec.verification.lag
        self._file = find_draws_file(session.participant, session.job_id)
        self._record_digest = session.snapshot.plan.parent
        recent_records = session.snapshot.recent_records
        self._roster = recent_records[-1].roster if recent_records else ()
        self._draws: list[Draw] = []
        with suppress(FileNotFoundError, MalformedError):  # The draws of a damaged file are missed.
            saved = _DrawsFile.from_bytes(self._file.read_bytes())
            self._record_digest, self._roster, self._draws = saved.record, saved.roster, saved.draws
        self._own_rows = OwnRowsCheck(context, checkpoints)
        self._flag_candidates: list[Draw] = []  # The newest record's updates, until a flag is chosen.
        self._flags: list[Draw] = []  # The chosen flags.
        self._ema_results: dict[str, EmaResult] = {}  # The results of the flags, by the digest of the update.
        self._replay: _Replay | None = None
        self._finished: list[Draw] = []  # The draws whose outcomes are on the way to the coordinator.
        self._caught: set[LeaseId] = set()  # The workers whose paid update has failed its replay here.

    # 1. Open the draws of a new record.

    def open_new(self, snapshot: JobSnapshot) -> None:
        """Open the draws of the records since the last call, and reveal the newest record's link.

        Call this method before the previous round's files are deleted, and again when the feed is lost.
        """
        session = self._session
        if not session.spec.round_kind.draws_after_record or session.spec.audits_every_step:
            return
        records = list(session.participant.chain.market.iter_record_blocks(snapshot.job, after=self._record_digest))
        self._flag_candidates = []
        self._flags = [flag for flag in self._flags if self._replay and self._replay.draw == flag]
        kept_results = {flag.update: self._ema_results[flag.update] for flag in self._flags}
        self._ema_results = kept_results | self._context.checker.unaudited_flags
        for number, (record, block_hash) in enumerate(reversed(records), start=snapshot.job.rounds - len(records) + 1):
            self._open_record(record, block_hash, number)
            self._roster = record.roster
        self._draws.sort(key=lambda draw: (draw.trigger is not Trigger.LEFT_OUT, draw.round))
        measured = self._flag_candidates if self._has_spare_round(self._draws, snapshot) else []
        self._own_rows.start({draw.update: cast("StoredStep", draw.inputs) for draw in measured})
        self._record_digest = snapshot.plan.parent
        self._save()
        # A snapshot has only confirmed records, so no worker can change a record whose link is revealed.
        number = snapshot.job.rounds
        link = self._hash_chain.find(number)
        if link is not None:
            message = LinkMessage(job=session.job_id, verifier=session.participant.account, number=number, link=link)
            session.publish(message, label=SEND_ONCE)

    @cached_property
    def _hash_chain(self) -> HashChain:
        """This verifier's hash chain. The seed survives a lost disk or a new hot key, but not both."""
        session, file = self._session, self._file.with_name("seed")
        if not file.exists():
            # A signature is deterministic, and this signature is never published.
            context = digest_blob(f"sentinel-market/draws/{session.job_id}".encode())
            write_atomically(file, session.participant.key.sign(bytes.fromhex(context)))
        chain = HashChain(session.spec)
        chain.extend(chain.last_number, digest_blob(file.read_bytes()))
        return chain

    def _open_record(self, record: RoundRecord, block_hash: str, number: int) -> None:
        session, participant = self._session, self._session.participant
        link = self._hash_chain.find(number)
        drawn = list_draws(
            session.spec, record, block_hash, roster=self._roster, verifier=participant.account, link=link
        )
        worst_left_out: tuple[int, ...] = ()
        for vote in session.feed.messages(VoteMessage):
            if vote.signer == participant.key.address and vote.message.record == record:
                worst_left_out = vote.message.left_out[:1]
        # The other verifiers may go on without this verifier, whose disk must not fill up with open draws.
        is_far_behind = any(number - draw.round > self._lag for draw in self._draws)

        for work in record.work:
            step = find_stored_step(session, work.newest_update)
            if step is None or is_far_behind:
                if work in drawn:
                    self._log_missed(work.worker, "this verifier was away or too slow")
                continue
            make_draw = partial(Draw, round=number, worker=work.worker, inputs=step, update=work.newest_update)
            if step.plan.replica in worst_left_out:
                self._draws.append(make_draw(trigger=Trigger.LEFT_OUT))
            elif work in drawn:
                self._draws.append(make_draw(trigger=Trigger.RANDOM_AUDIT))
            if session.spec.audits_only_after_records:
                self._flag_candidates.append(make_draw(trigger=Trigger.EMA_CHECK))

    def list_stored_steps(self) -> list[StoredStep]:
        """Return the steps whose checkpoints, blobs and qualifying steps must stay on the disk."""
        draws = self._draws + self._flags + self._flag_candidates
        return [draw.inputs for draw in draws if isinstance(draw.inputs, StoredStep)]

    def _list_open(self, snapshot: JobSnapshot) -> list[Draw]:
        """Return the open draws in the order of their replays. The peers' findings go first. Flags are left out."""
        peer_draws = []
        for account, finding in self._peers.list_paid_findings(snapshot):
            worker, evidence = finding.accused, finding.paid
            if evidence and account not in self._peers.refuted and worker not in self._caught:
                peer_draws.append(
                    Draw(
                        round=evidence.round, worker=worker, trigger=Trigger.FOLLOW_UP, inputs=evidence, accuser=account
                    )
                )
        return peer_draws + self._draws

    def is_behind(self, snapshot: JobSnapshot) -> bool:
        """Return whether the next vote must wait. The draws of record k hold up the vote for record k + lag."""
        draws = self._list_open(snapshot) + self._finished
        return any(
            draw.round + self._lag <= snapshot.job.rounds + 1 for draw in draws if draw.trigger is not Trigger.EMA_CHECK
        )

    @property
    def is_idle(self) -> bool:
        """Whether no draw is open, no flag is still to be chosen, and no replay is running."""
        return not self._draws and not self._flag_candidates and self._replay is None

    # 2. Replay the draws, one at a time.

    def advance(self, snapshot: JobSnapshot, *, reads_feed: bool = True) -> None:
        """Publish the outcome of a finished replay, and start the next replay.

        After one of the `MACHINE_ERRORS`, which this method raises, the draw stays open and is replayed again.

        Args:
            reads_feed: If False, only this verifier's own draws are replayed, and no message is read.
        """
        if self._replay is not None and self._replay.outcome.done():
            replay, self._replay = self._replay, None
            with self._skipping_on_error(replay.draw):
                self._publish(replay.draw, replay.outcome.result())

        if self._finished and self._session.outbox.is_sent(FINDINGS_LABEL):
            if reads_feed:
                self._session.feed.poll()  # The next vote must count this verifier's own finding.
            self._draws = [draw for draw in self._draws if draw not in self._finished]
            self._flags = [flag for flag in self._flags if flag not in self._finished]
            self._finished = []
            self._save()

        if self._flag_candidates and self._own_rows.is_done:
            self._choose_flag()

        candidates = self._list_candidates(snapshot) if reads_feed else self._draws
        waiting = [draw for draw in candidates if draw not in self._finished]
        if self._replay is not None and self._replay.draw not in waiting:
            self.close()  # A flag yields to the draws, or the worker of a peer's finding is dropped.
        if self._replay is None and waiting and not self._flag_candidates:  # The own-rows cosine comes first.
            with self._skipping_on_error(waiting[0]):
                self._start(waiting[0], snapshot)

    def _choose_flag(self) -> None:
        """Choose one of the newest record's flags at random, so that a cheat cannot hide behind its other slots."""
        self._ema_results = self._own_rows.read_flags() | self._ema_results
        undrawn_flags = self._ema_results.keys() - {draw.update for draw in self._draws}
        flags = [
            draw for draw in self._flag_candidates if draw.update in undrawn_flags and draw.worker not in self._caught
        ]
        if flags:
            self._flags.append(secrets.choice(flags))
        self._flag_candidates = []

    def _list_candidates(self, snapshot: JobSnapshot) -> list[Draw]:
        """Return the open draws and the flags that may be replayed now, in the order of their replays."""
        draws = self._list_open(snapshot)
        flags = self._flags if self._has_spare_round(draws, snapshot) else []
        return sorted(draws + flags, key=lambda draw: draw.trigger is Trigger.RANDOM_AUDIT)

    def _has_spare_round(self, draws: Sequence[Draw], snapshot: JobSnapshot) -> bool:
        """Return whether each of these draws, in turn, still has a round of its own between this round and its lag.

        A replay takes about a round. Only a spare round goes to flags, so provoked flags cannot crowd out the draws.
        """
        return all(draw.round + self._lag > snapshot.job.rounds + place for place, draw in enumerate(draws, start=1))

    @contextmanager
    def _skipping_on_error(self, draw: Draw) -> Iterator[None]:
        """Give up a draw whose inputs are gone or cause an error, so that the later draws are still replayed."""
        try:
            yield
        except MACHINE_ERRORS:
            raise
        except Exception as error:
            if not isinstance(error, SentinelError):
                log.exception("Job %d: unexpected error.", self._session.snapshot.job.number)
            self._log_missed(draw.worker, str(error))
            self._finished.append(draw)
            if draw.accuser:
                self._peers.refute(draw.accuser, "has sent a finding without valid evidence")

    def _start(self, draw: Draw, snapshot: JobSnapshot) -> None:
        context = self._context
        tensors: Sequence[SignedStepClaim] = ()
        if isinstance(draw.inputs, PaidStep):
            claim = read_evidence(context, draw.inputs, snapshot.leases[draw.worker])
        else:
            step = read_stored_step(context, draw.inputs, self._checkpoints)
            claim, tensors = step.updates[draw.worker.slot % len(step.updates)], step.tensors
        if not draw.accuser and draw.worker in self._reporter.reported:  # A lease can be slashed only once.
            context.checker.proofs.publish(claim.signed, key=None)
            self._finished.append(draw)
            return
        cancelled = threading.Event()
        outcome = context.replay_thread.submit(find_false_claim, context, claim, tensors, cancelled=cancelled)
        outcome.add_done_callback(lambda _: self._session.wake())
        self._replay = _Replay(draw, outcome, cancelled)

    def close(self) -> None:
        """Give up the running replay and the own-rows cosine, after the current step."""
        self._own_rows.cancel()
        if self._replay is not None:
            self._replay.cancelled.set()
            self._replay = None

    # 3. Publish the outcome.

    def _publish(self, draw: Draw, failed: FailedAudit | None) -> None:
        if failed is not None:
            self._report(draw, failed)
        elif draw.accuser:
            self._peers.refute(draw.accuser, "has refused an update that passes its audit here")
        elif draw.update in self._ema_results:
            self._context.checker.learn(self._ema_results[draw.update])
        self._finished.append(draw)

    def _report(self, draw: Draw, failed: FailedAudit) -> None:
        session, stage, message = self._session, failed.claim.stage, failed.claim.signed.message
        ema_result = self._ema_results.get(draw.update)
        flag = ema_result.flags[0] if ema_result else None
        ema_log = self._context.checker.get_ema_log(message.replica, range(message.cursor + 1))
        fault = StageFault(
            stage=stage,
            cursor=message.cursor,
            reason=failed.reason,
            trigger=draw.trigger if message.worker == draw.worker else Trigger.FOLLOW_UP,
            details=str(flag or ""),
            audit=failed,
            ema=build_history(ema_log, stage, flag) if ema_log else None,
        )
        lease = session.participant.chain.market.get_lease(session.job_id, message.worker)
        self._reporter.publish(lease, message, fault, paid_round=draw.round)
        self._caught.add(message.worker)

    # 4. Drop the worker.

    def find_drops(self, snapshot: JobSnapshot) -> dict[LeaseId, Reason]:
        """Return the workers whose paid update enough verifiers have found false, or the court has slashed.

        Only the feed and the chain decide the drops. So all verifiers sign the same record, even before a replay.
        """
        signers = defaultdict(set)  # Keys are counted, because several accounts can name the same key.
        for signed in self._session.feed.messages(FindingMessage):
            if signed.message.paid:
                signers[signed.message.accused].add(signed.signer)
        drops: dict[LeaseId, Reason] = {}
        for _, finding in self._peers.list_paid_findings(snapshot):
            worker = finding.accused
            if snapshot.count_verifiers(signers[worker]) >= snapshot.job.terms.threshold:
                drops.setdefault(worker, Reason(cause=Cause.FAULT, details=finding.reason))
        # A lease is slashed only once, so nothing deters a slashed worker. Drop the worker even without a finding.
        for worker, lease in snapshot.leases.items():
            if lease.slashed and not lease.dropped and self._session.spec.round_kind.draws_after_record:
                drops.setdefault(worker, Reason(cause=Cause.FAULT, details="the court has slashed it"))
        return drops

    def release(self) -> None:
        """Delete the file of open draws in an idle or ended job, so that a restart need not load the model."""
        self._file.unlink(missing_ok=True)

    def _save(self) -> None:
        write_atomically(
            self._file, _DrawsFile(record=self._record_digest, roster=self._roster, draws=self._draws).to_bytes()
        )

    def _log_missed(self, worker: LeaseId, reason: str) -> None:
        log.warning(
            "Job %d: an audit of %s is missed: %s.", self._session.snapshot.job.number, worker, escape_controls(reason)
        )
