"""A swarm's audits, which run behind its records and decide its held pay. Read `Auditor` from top to bottom.

1. A record holds the pay of a round's updates. The verifier keeps one random update of each sample (`follow`).
2. While the workers compute the next rounds, the verifier replays one closed sample after the other (`advance`).
3. A pass gives a *proof* of the replay, and a *settlement* that releases the pay. A failure gives a settlement that
   does not, a *finding* with evidence for the other verifiers to replay, and a *report* that asks the court to slash.
4. Once enough verifiers have published a finding, the next record drops the worker (`find_drops`).

Whatever goes wrong here, the pay only stays held. A job with one replica holds no pay, so its auditor does nothing.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from torch import Tensor

from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.market import Lease, LeaseId
from sentinel_market.protocol.messages import FindingMessage, Reason, RecordedStep, SettlementMessage
from sentinel_market.protocol.settlement import MAX_RECORDS_BEHIND, Outcome, Sample
from sentinel_market.utils.errors import (
    DeviceError,
    DiskError,
    FatalError,
    JobUnavailableError,
    MalformedError,
    ProcessFailedError,
    RecoverableError,
    SentinelError,
    StoppedError,
    TransactionRejectedError,
)
from sentinel_market.utils.text import escape_controls
from sentinel_market.verification.ema_check import EmaResult
from sentinel_market.verification.ema_log import build_history
from verifier.audits.damage import CHEAP_WEIGHTS, DamageCheck, list_left_out
from verifier.audits.flags import Flags
from verifier.audits.peers import Peers
from verifier.audits.replays import (
    MissingEvidenceError,
    find_false_claim,
    read_evidence,
    read_stored_step,
    require_step_of_sample,
)
from verifier.audits.reservoir import RecordedUpdate, Reservoir
from verifier.audits.settlements import Settler
from verifier.checkpoints.manager import CheckpointManager
from verifier.checkpoints.weights import WeightsCheck
from verifier.court.reporter import Reporter
from verifier.steps.checker import FailedAudit, StageFault
from verifier.steps.collector import SignedStep, SignedStepClaim
from verifier.steps.context import JobContext

log = logging.getLogger(__name__)

_SAMPLES_PER_FLAG: Final = 3
"""While samples wait, this many are replayed between two flags. So flags take at most a quarter of the replays."""
_MAX_CRASHES: Final = 2
"""An audit is given up when the job's process has failed this often in it."""
_MACHINE_ERRORS: Final = (DeviceError, DiskError, FatalError, JobUnavailableError, OSError, StoppedError)


@dataclass(frozen=True)
class _UpdateAudit:
    """The replay of an update from this verifier's disk. The trigger of a sample's update is `RANDOM_AUDIT`."""

    sample: int
    update: RecordedUpdate
    trigger: Trigger
    ema: EmaResult | None = field(default=None, compare=False)


@dataclass(frozen=True)
class _FindingAudit:
    """The replay of the evidence in a peer's finding. `accuser` is that peer's account."""

    sample: int
    accuser: str
    accused: LeaseId
    evidence: RecordedStep


@dataclass(frozen=True)
class _WeightsAudit:
    """A row check of the newest weights, which runs when a peer gives a sample the outcome `DAMAGED`."""

    sample: int


_Audit = _UpdateAudit | _FindingAudit | _WeightsAudit


@dataclass(frozen=True)
class _Result:
    failed: FailedAudit | None = None
    is_damaged: bool = False
    seconds: float = 0.0


@dataclass(frozen=True)
class _Replay:
    audit: _Audit
    result: Future[_Result]
    cancelled: threading.Event


class Auditor:
    """The audits of one verifier after one job's records. Only the loop's thread may use it, and must close it."""

    def __init__(
        self,
        context: JobContext,
        checkpoints: CheckpointManager,
        *,
        peers: Peers,
        reporter: Reporter,
        weights_check: WeightsCheck,
    ) -> None:
        self._context = context
        self._session = session = context.session
        self._clock = session.participant.clock
        self._checkpoints = checkpoints
        self._peers = peers
        self._reporter = reporter
        self._weights_check = weights_check
        self._holds_pay = session.spec.round_kind.holds_pay
        self._reservoir = Reservoir(session, checkpoints)
        self._settler = Settler(context, peers)
        self._flags = Flags(context, checkpoints)
        self._damage = DamageCheck(session, checkpoints)
        self._replay: _Replay | None = None
        self._samples_since_flag = _SAMPLES_PER_FLAG
        self._caught: defaultdict[LeaseId, set[int]] = defaultdict(set)  # The samples that each worker has failed.
        self._tested: set[int] = set()  # The samples whose `_WeightsAudit` is done.
        self._unproven: set[tuple[str, int]] = set()  # The accuser and sample of each finding without its tensors.
        self._feed_id = session.feed.id
        self._crashes: Counter[_Audit] = Counter()
        self._retry_at: dict[_Audit, float] = {}
        self._old_leases: dict[LeaseId, Lease] = {}  # A cache of the leases that the snapshot lacks.

    # 1. Follow the records.

    def follow(self, snapshot: JobSnapshot) -> None:
        """Take in the chain's new records and settlements. Call this before the previous round's files are deleted."""
        if not self._holds_pay:
            return
        rounds = self._reservoir.read_chain(snapshot)
        if not rounds:
            return
        left_out: Sequence[RecordedUpdate] = ()
        for recorded in rounds:
            left_out = list_left_out(self._session, snapshot, recorded)
            if recorded.updates:
                self._damage.add_round(recorded.updates, left_out)
        self._reservoir.add(rounds, snapshot.job)
        self._old_leases = {worker: lease for worker, lease in self._old_leases.items() if lease.dropped}
        if self._session.spec.audits_only_after_records:
            worst = left_out[0] if left_out else None
            self._flags.add_round(rounds[-1].updates, worst, has_time=not self.is_behind(snapshot))

    def list_kept_updates(self) -> set[str]:
        """Return the digests of the updates whose inputs must stay on the disk."""
        updates = self._reservoir.list_updates() + self._damage.suspects + self._flags.candidates
        updates += [flag.update for flag in self._flags.waiting]
        if self._replay is not None and isinstance(self._replay.audit, _UpdateAudit):
            updates.append(self._replay.audit.update)
        return {update.digest for update in updates}

    def is_behind(self, snapshot: JobSnapshot) -> bool:
        """Return whether the next vote must wait for a replay. That bounds the disk, and the wait for pay."""
        next_round = snapshot.job.rounds + 1
        for sample in self._list_unreplayed():
            if sample.is_excess or sample.last_round + MAX_RECORDS_BEHIND <= next_round:
                return True
        return bool(self._damage.list_undecided())

    def find_damage(self, snapshot: JobSnapshot) -> Reason | None:
        """Return the reason to end the job as damaged, or None."""
        return CHEAP_WEIGHTS if snapshot.job.payroll.damaged else self._damage.reason

    @property
    def is_idle(self) -> bool:
        """Whether nothing is left to replay or to settle, until a record or the job's end closes more samples."""
        return self._replay is None and not self._flags.candidates and not self._settler.is_busy(self._reservoir.closed)

    def delete_if_settled(self, snapshot: JobSnapshot) -> None:
        """Delete the reservoir's file if the job is over and holds no pay. The job's folder can then be deleted."""
        if snapshot.job.is_settled:
            self._reservoir.delete()

    # 2. Replay, one audit at a time.

    def advance(self, snapshot: JobSnapshot) -> None:
        """Act on a finished replay, start the next replay, and settle the samples that are decided.

        Raises:
            ProcessFailedError, RecoverableError, TransactionRejectedError: The call can be repeated.
        """
        if not self._holds_pay:
            return
        if self._replay is not None and self._replay.result.done():
            replay, self._replay = self._replay, None
            with self._handling_errors(replay.audit):
                self._finish(replay.audit, replay.result.result(), snapshot)
        self._damage.report_after_end(snapshot)
        self._flags.choose_if_measured(self._caught.keys())

        if self._feed_id != self._session.feed.id:  # The peers upload their verdicts and their evidence again.
            self._feed_id = self._session.feed.id
            self._unproven.clear()
            self._settler.note_outage()
        objections = self._list_objections(snapshot)
        if self._replay is None and not self._flags.candidates:  # The own-rows cosine uses the same thread.
            self._start_next(objections, snapshot)

        unchecked = {audit.sample for audit in objections}
        unchecked.update(flag.update.sample for flag in self._flags.waiting)
        if self._replay is not None:
            unchecked.add(self._replay.audit.sample)
        if self._damage.list_undecided():  # The last settlement must not make a damaged job a success.
            unchecked.update(self._reservoir.pending)
        self._settler.advance(snapshot, self._reservoir.pending, unchecked=unchecked)

    def close(self) -> None:
        """Give up the running replay and the own-rows cosine, after the current step."""
        self._flags.close()
        if self._replay is not None:
            self._replay.cancelled.set()
            self._replay = None

    def _list_unreplayed(self) -> list[Sample]:
        return [sample for sample in self._reservoir.closed if not self._settler.has_verdict(sample)]

    def _list_objections(self, snapshot: JobSnapshot) -> list[_Audit]:
        """Return an audit for each unchecked *objection*: a peer's finding or `DAMAGED` verdict on a pending sample."""
        audits: list[_Audit] = []
        for account, finding in self._peers.read(FindingMessage, snapshot):
            evidence = finding.recorded
            if evidence is None or evidence.round > snapshot.job.rounds or account in self._peers.refuted:
                continue
            is_confirmed = evidence.sample in self._caught.get(finding.accused, ())
            if not is_confirmed and (account, evidence.sample) not in self._unproven:
                audits.append(_FindingAudit(evidence.sample, account, finding.accused, evidence))
        for _, message in self._peers.read(SettlementMessage, snapshot):
            settlement = message.settlement
            if settlement.outcome is Outcome.DAMAGED and settlement.sample not in self._tested:
                audits.append(_WeightsAudit(settlement.sample))
        return [audit for audit in audits if audit.sample in self._reservoir.pending]

    def _start_next(self, objections: Sequence[_Audit], snapshot: JobSnapshot) -> None:
        for audit in self._iter_audits(objections):
            if self._clock.now() < self._retry_at.get(audit, 0.0):
                continue
            with self._handling_errors(audit):
                cancelled = threading.Event()
                result = self._context.replay_thread.submit(self._prepare(audit, snapshot, cancelled))
                result.add_done_callback(lambda _: self._session.wake())
                self._replay = _Replay(audit, result, cancelled)
                return

    def _iter_audits(self, objections: Sequence[_Audit]) -> Iterator[_Audit]:
        """Yield the audits that are due, the most urgent first. A flag is used up when it is yielded."""
        for suspect in self._damage.list_undecided():
            yield _UpdateAudit(suspect.sample, suspect, Trigger.LEFT_OUT)
        yield from objections

        samples = self._list_unreplayed()
        if self._flags.waiting and (not samples or self._samples_since_flag >= _SAMPLES_PER_FLAG):
            flag = self._flags.waiting.pop(0)
            self._samples_since_flag = 0
            yield _UpdateAudit(flag.update.sample, flag.update, flag.trigger, flag.ema)

        for sample in samples:
            update = self._reservoir.find_update(sample)
            if update is None:
                self._settler.add_verdict(sample, Outcome.PENDING, "this verifier has missed all of its rounds")
            else:
                yield _UpdateAudit(sample.number, update, Trigger.RANDOM_AUDIT)

    def _prepare(self, audit: _Audit, snapshot: JobSnapshot, cancelled: threading.Event) -> Callable[[], _Result]:
        """Read the inputs of an audit, and return the function for the replay thread."""
        if isinstance(audit, _WeightsAudit):
            weights = [state.extract_weights() for state in self._checkpoints.load(snapshot)]
            return partial(self._test_weights, weights)
        if isinstance(audit, _UpdateAudit):
            step = read_stored_step(self._context, audit.update.digest)
            return partial(self._replay_step, step, audit.update.worker, cancelled)

        if not snapshot.job.has_lease(audit.accused):
            raise MalformedError("nobody has claimed the accused lease")
        accused = self._get_lease(snapshot, audit.accused)
        claim = read_evidence(self._context, audit.evidence, accused)
        sample = self._reservoir.pending[audit.sample]
        require_step_of_sample(self._session, snapshot.job, sample, claim=claim, round_number=audit.evidence.round)
        is_own = accused.worker == sample.worker
        return partial(self._replay_evidence, claim, accused.id if is_own else None, cancelled)

    def _replay_step(self, step: SignedStep, worker: LeaseId, cancelled: threading.Event) -> _Result:
        began_at = self._clock.now()
        failed = find_false_claim(self._context, step.updates, step.tensors, worker=worker, cancelled=cancelled)
        if failed is not None:
            return _Result(failed)
        is_damaged = self._weights_check.is_damaged([update.claim.weights for update in step.updates])
        return _Result(is_damaged=is_damaged, seconds=self._clock.now() - began_at)

    def _replay_evidence(self, claim: SignedStepClaim, worker: LeaseId | None, cancelled: threading.Event) -> _Result:
        return _Result(find_false_claim(self._context, [claim], (), worker=worker, cancelled=cancelled))

    def _test_weights(self, weights: Sequence[Tensor]) -> _Result:
        return _Result(is_damaged=self._weights_check.is_damaged(weights))

    @contextmanager
    def _handling_errors(self, audit: _Audit) -> Iterator[None]:
        """Postpone or give up an audit that causes an error, so that the other audits and the votes go on."""
        number = self._session.snapshot.job.number
        try:
            yield
        except _MACHINE_ERRORS:
            raise
        except (RecoverableError, TransactionRejectedError) as error:
            log.warning("Job %d: an audit of sample %d is postponed: %s.", number, audit.sample, error)
            self._retry_at[audit] = self._clock.now() + self._session.participant.chain.network.contact_seconds
        except ProcessFailedError as error:
            self._crashes[audit] += 1
            if self._crashes[audit] >= _MAX_CRASHES:
                self._give_up(audit, error)
            raise
        except Exception as error:
            if not isinstance(error, SentinelError):
                log.exception("Job %d: unexpected error.", number)
            self._give_up(audit, error)

    def _give_up(self, audit: _Audit, error: Exception) -> None:
        reason = str(error)
        number = self._session.snapshot.job.number
        log.warning("Job %d: an audit of sample %d is impossible: %s.", number, audit.sample, escape_controls(reason))
        if isinstance(audit, _WeightsAudit):
            self._tested.add(audit.sample)
        elif isinstance(audit, _FindingAudit) and isinstance(error, MissingEvidenceError):
            self._unproven.add((audit.accuser, audit.sample))  # The coordinator may be at fault, and not the peer.
        elif isinstance(audit, _FindingAudit):
            self._peers.refute(audit.accuser, "has sent a finding without valid evidence")
        elif audit.trigger is Trigger.RANDOM_AUDIT:
            self._add_verdict(audit, Outcome.PENDING, reason)
        else:
            self._damage.add_result(audit.update, has_passed=False)

    # 3. Act on the result.

    def _finish(self, audit: _Audit, result: _Result, snapshot: JobSnapshot) -> None:
        if result.is_damaged:
            self._tested.add(audit.sample)
            self._damage.reason = CHEAP_WEIGHTS
            self._add_verdict(audit, Outcome.DAMAGED, CHEAP_WEIGHTS.details)
        elif isinstance(audit, _WeightsAudit):
            self._tested.add(audit.sample)
        elif isinstance(audit, _UpdateAudit):
            self._finish_update(audit, result, snapshot)
        elif result.failed is None:
            self._peers.refute(audit.accuser, "has refused an update that passes its audit here")
        else:
            self._report(audit, result.failed, snapshot)

    def _finish_update(self, audit: _UpdateAudit, result: _Result, snapshot: JobSnapshot) -> None:
        is_sample = audit.trigger is Trigger.RANDOM_AUDIT
        if result.failed is not None:
            self._report(audit, result.failed, snapshot)
        elif is_sample:
            self._settler.replay_seconds = max(self._settler.replay_seconds, result.seconds)
            self._add_verdict(audit, Outcome.PASSED)
        elif audit.ema is not None:  # A flag's pass releases nothing, since a worker can choose what is flagged.
            self._context.checker.learn(audit.ema)
        if is_sample:
            self._samples_since_flag += 1
        self._damage.add_result(audit.update, has_passed=result.failed is None)

    def _report(self, audit: _UpdateAudit | _FindingAudit, failed: FailedAudit, snapshot: JobSnapshot) -> None:
        """Fail or spoil the audit's sample, and publish a finding about the worker with the false claim."""
        message = failed.claim.signed.message
        culprit = self._get_lease(snapshot, message.worker)
        sample = self._reservoir.pending.get(audit.sample)
        if sample is not None and sample.worker == culprit.worker:
            self._add_verdict(audit, Outcome.FAILED, failed.reason)
        else:
            self._add_verdict(audit, Outcome.SPOILED, f"stage {failed.claim.stage} of its pipeline is false")

        if isinstance(audit, _FindingAudit):
            round_number = audit.evidence.round
            fault = self._make_fault(failed, Trigger.FOLLOW_UP, ema=None)
        else:
            round_number = audit.update.round
            fault = self._make_fault(failed, audit.trigger, ema=audit.ema)
        self._reporter.publish(culprit, message, fault, round_number=round_number, sample=audit.sample)
        self._caught[culprit.id].add(audit.sample)

    def _make_fault(self, failed: FailedAudit, trigger: Trigger, *, ema: EmaResult | None) -> StageFault:
        stage = failed.claim.stage
        message = failed.claim.signed.message
        flag = ema.flags[0] if ema else None
        ema_log = self._context.checker.get_ema_log(message.replica, range(message.cursor + 1))
        return StageFault(
            stage=stage,
            cursor=message.cursor,
            reason=failed.reason,
            trigger=trigger,
            details=str(flag or ""),
            audit=failed,
            ema=build_history(ema_log, stage, flag) if ema_log else None,
        )

    def _add_verdict(self, audit: _Audit, outcome: Outcome, reason: str = "") -> None:
        sample = self._reservoir.pending.get(audit.sample)
        if sample is not None:  # A slash or the other verifiers may have decided the sample during the replay.
            self._settler.add_verdict(sample, outcome, reason)

    # 4. Drop the worker.

    def find_drops(self, snapshot: JobSnapshot) -> dict[LeaseId, Reason]:
        """Return the workers whose recorded update enough verifiers have found false, or the court has slashed.

        Only the feed and the chain decide the drops. So all verifiers sign the same record, even before a replay.
        """
        if not self._holds_pay:
            return {}
        signers = defaultdict(set)  # Keys are counted, because several accounts can name the same key.
        reasons: dict[LeaseId, str] = {}
        for signed in self._session.feed.messages(FindingMessage):
            if signed.message.recorded and snapshot.is_verifier(signed.signer):
                signers[signed.message.accused].add(signed.signer)
                reasons.setdefault(signed.message.accused, signed.message.reason)

        drops = {}
        for worker, keys in signers.items():
            is_agreed = snapshot.count_verifiers(keys) >= snapshot.job.terms.threshold
            if is_agreed and snapshot.job.has_lease(worker) and not self._get_lease(snapshot, worker).dropped:
                drops[worker] = Reason(cause=Cause.FAULT, details=reasons[worker])
        # A slashed worker has nothing left to lose, so its last update must not be merged.
        for worker, lease in snapshot.leases.items():
            if lease.slashed and not lease.dropped:
                drops.setdefault(worker, Reason(cause=Cause.FAULT, details="the court has slashed it"))
        return drops

    def _get_lease(self, snapshot: JobSnapshot, worker: LeaseId) -> Lease:
        if worker in snapshot.leases:
            return snapshot.leases[worker]
        if worker not in self._old_leases:
            market = self._session.participant.chain.market
            self._old_leases[worker] = market.get_lease(snapshot.job.id, worker, block=snapshot.job.block)
        return self._old_leases[worker]
