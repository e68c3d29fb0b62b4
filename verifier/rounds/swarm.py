"""The round of a swarm. Start at `SwarmRound.advance`.

Each replica delivers one update for each stage, all from the same weights, and then waits. The verifier merges the
updates that arrive before the deadline, and its record names the merged update for everybody to apply. The record only
holds the pay, and the audits that release it run in `verifier.audits.auditor`.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from functools import cache, cached_property, partial
from typing import Final

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.inputs import list_shards
from sentinel_market.engine.steps.merge import Contribution, merge_round
from sentinel_market.engine.steps.payloads import encode_merged
from sentinel_market.engine.steps.step import compute_pipeline_updates
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import Reason
from sentinel_market.protocol.rounds import ReplicaPlan, measure_paces
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.verification.claims import digest_weights
from verifier.rounds.decision import Outlook, RoundEnd, RoundSummary, decide_round_end
from verifier.rounds.round import Round
from verifier.rounds.state import VerifierState
from verifier.steps.checker import StageFault
from verifier.steps.collector import SignedStep
from verifier.steps.context import JobContext
from verifier.steps.inbox import Inbox
from verifier.steps.local_steps import LocalStepsTracker
from verifier.steps.pipeline import RoundStart
from verifier.steps.tracker import GradientTracker, StepStatus

_OPENING_RECORDS: Final = 2
"""The acceptance and the first roster have no work, and the start fee pays for them."""


def is_past_deadline(*, num_delivered: int, num_replicas: int, seconds: float, stated_seconds: int) -> bool:
    """Return whether a round that has lasted `seconds` should end with the updates that have arrived.

    If most replicas have delivered, the rest get a tenth more than the stated time. If most are missing, the cause is
    probably a shared link, so the round lasts twice the stated time. Short updates never end a round early, because
    workers could then make the verifier pay for a record after each step.
    """
    if num_delivered == 0:
        return False
    if num_delivered == num_replicas:
        return seconds >= stated_seconds
    if 2 * num_delivered > num_replicas:
        return seconds >= stated_seconds + stated_seconds / 10
    return seconds >= 2 * stated_seconds


class SwarmRound(Round["SwarmTracker | LocalStepsTracker"]):
    """One round of a swarm. The optimizer's state stays on the disk, and with local steps the weights do too."""

    def __init__(self, state: VerifierState, *, has_lost_feed: bool = False) -> None:
        self._has_lost_feed = has_lost_feed
        self._weights_digests: dict[int, str] = {}
        super().__init__(state, [stage.extract_weights() for stage in state.checkpoints.load(state.snapshot)])
        self._is_past_deadline = False  # The deadline has passed, and all messages before it are checked.
        self._has_diverged = False  # The merge, or a trial step from the job's weights, has given NaN or Inf.

    def advance(self) -> bool:
        # 1. Check the newcomers' qualifying steps, the local steps of each pipeline, and the updates. Whatever the
        #    EMA check flags is audited after the record.
        if self._check_steps():
            return True

        # 2. Decide whether a record is due, and whom it pays and drops.
        end = self._update_due()
        if end is None or self._must_wait(end):
            return False

        # 3. Take in an update that has just arrived, because it can change the record.
        self._session.feed.poll()
        if self._check_steps():
            return True

        # 4. Merge the paid updates, and take the optimizer step.
        paid = self._list_paid(end)
        try:
            manifest, harmful = self._merge(paid) if paid else (self._state.checkpoints.newest, ())
        except NonFiniteError:
            self._has_diverged = True
            return True

        # 5. Publish the round's message with the merged update. The loop then sends the record.
        self._save_strike_outs()
        struck = tuple(tracker.replica for tracker in paid if tracker.suspicion)
        left_out = (*harmful, *struck)
        flagged = tuple(tracker.replica for tracker in paid if tracker.is_flagged)
        ema = self._state.ema_checks.summarize([tracker.members for tracker in paid])
        self._publish(end, manifest, ema=ema, flagged=flagged, left_out=left_out, struck=struck)
        self._state.ema_checks.merged = [tracker.members for tracker in paid if tracker.replica not in left_out]
        return False

    def _save_strike_outs(self) -> None:
        """Save the replicas that are struck, also those that the record does not pay. Each will be replayed."""
        for tracker in self.trackers:
            if isinstance(tracker, LocalStepsTracker) and tracker.suspicion is not None:
                self._state.auditor.add_strike_out(tracker.store(), tracker.suspicion)
                tracker.free_tensors()

    @staticmethod
    def is_due(spec: JobSpec, summary: RoundSummary, outlook: Outlook) -> bool:
        """Return whether the deadline has passed, or no more updates can come and a record would change something."""
        if summary.is_past_deadline:
            return True
        # Drops and newcomers wait for the updates that can still come, because ending the round would waste them.
        if not outlook.all_finished:
            return False
        if outlook.steps > 0 or outlook.has_drops:
            return True
        # Synchronous steps start with all replicas, or when the missing ones have had time to join.
        awaits_all = outlook.starts_training and spec.round_kind.starts_with_all_replicas
        if awaits_all and summary.seconds < max(spec.rounds.seconds, spec.rounds.timeout_seconds):
            return outlook.num_staffed == spec.parallelism.replicas
        return outlook.num_staffed > 0

    def _check_steps(self) -> bool:
        """Check the qualifying steps and the updates that have arrived. Return whether anything has changed."""
        if not self._begin_checks():
            return False
        state = self._state
        newcomers = [] if self._shard_failure or state.shards.missing else state.newcomers.check(state.snapshot)
        state.clocks.excuse(newcomers)
        is_over = self._has_deadline_passed()
        has_progressed = bool(newcomers) or is_over != self._is_past_deadline

        # No update is late until all messages before the deadline are checked. Reset first, in case a check raises.
        self._is_past_deadline = False
        for index, tracker in enumerate(self.trackers):
            if tracker.spec != self._find_spec(tracker.replica_plan):  # See `Newcomers.find_class`.
                self.trackers[index] = self._make_tracker(tracker.replica_plan)
        has_progressed |= self._check_updates(is_past_deadline=is_over)
        has_progressed |= self._check_nan_reports()
        self._is_past_deadline = is_over
        has_progressed |= self._check_weights()
        return has_progressed

    def _check_updates(self, *, is_past_deadline: bool) -> bool:
        """Check one replica after the other, while the next updates download. Return whether anything has changed."""
        has_progressed = False
        downloader = ThreadPoolExecutor(1, "inbox")
        try:
            for tracker in self.trackers:
                if tracker.is_open:
                    tracker.start_download(downloader)
            for index, tracker in enumerate(self.trackers):
                try:
                    has_changed = self._check_replica(index, is_past_deadline=is_past_deadline)
                finally:
                    tracker.free_tensors()  # Only one replica's tensors or rows are in memory at a time.
                if has_changed:  # Checking all replicas can take minutes, in which the device should not idle.
                    self._state.auditor.advance(self._state.snapshot)
                    has_progressed = True
        finally:
            downloader.shutdown(cancel_futures=True)
        return has_progressed

    def _find_due_end(self) -> RoundEnd | None:
        spec, snapshot = self._session.spec, self._state.snapshot
        summary = self._summarize(pays=not self._has_diverged)
        if self._state.shards.missing:
            # Wait only for the replicas that have data, and start no further round: the others would become laggards.
            working: list[LeaseId] = []
            for tracker in self.trackers:
                if self._may_earn(tracker):
                    working.extend(tracker.members)
            summary = replace(summary, expected=working, eligible=())
        compute_ms = dict(summary.compute_ms)
        late = set()
        for tracker in self.trackers:
            # The neighbours of a late stage count as fast, so the next roster puts them into another pipeline.
            if self._is_past_deadline and tracker.awaited_worker:
                late.add(tracker.awaited_worker)
                compute_ms |= dict.fromkeys(tracker.members, 0)
        summary = replace(
            summary,
            compute_ms=compute_ms,
            is_past_deadline=self._is_past_deadline,
            late=late,
            paces=measure_paces(summary.results, self.start.recent_records),
            failure=self._find_swarm_failure() or summary.failure,
        )
        return decide_round_end(spec, snapshot.plan, snapshot.job, summary=summary, is_due=self.is_due)

    def _find_swarm_failure(self) -> Reason | None:
        """Return a reason to end the job early that only a swarm can have, or None."""
        if self._has_diverged:
            return Reason(cause=Cause.DIVERGED)
        return self._state.auditor.find_damage(self._state.snapshot.job)

    def _must_wait(self, end: RoundEnd) -> bool:
        """Return whether a due record waits. The record of a closed job cannot wait, or nobody would be paid."""
        if self._state.snapshot.job.is_closed:
            return False
        if self.can_compute and self._state.auditor.is_deciding_damage:
            return True
        if self._list_paid(end):
            # False updates take no time. They must not use up a pool's steps before a replay can find them.
            takes_its_time = self._context.is_pool and end.failure is None
        else:
            # Nobody pays for the gas of a record without work, and any stranger can cause one after the other.
            takes_its_time = not end.last and not self.start.plan.parent_steps
            takes_its_time &= self.start.job.rounds > _OPENING_RECORDS
        return takes_its_time and self._clock.now() - self._recorded_at < self._session.spec.rounds.seconds

    @cached_property
    def _recorded_at(self) -> float:
        """The clock's time of the previous record. After an idle time, that is long before this object was made."""
        job = self.start.job
        age = job.time - self._session.participant.chain.market.list_record_times(job)[-1]
        return self._began_at - age

    def _check_nan_reports(self) -> bool:
        """If no replica delivers, compute the local steps of the first that reports NaN or Inf.

        If the steps diverge here too, the job ends. Otherwise the worker has lied, and is dropped.

        Returns:
            Whether local steps were computed.
        """
        local = [tracker for tracker in self.trackers if isinstance(tracker, LocalStepsTracker)]
        reports = [tracker for tracker in local if tracker.reports_nan]
        # Only the first report is tested, and only while no update has arrived. An update shows that the job works.
        if self._accepted or not reports or any(map(self.drops.find_wait, self.trackers)):
            return False
        first = reports[0]
        if first.fault or first.failure:
            return False
        if first.check_reported_failure() is StepStatus.REFUSED:
            self._accuse(first)
        return True

    def _check_weights(self) -> bool:
        """After a replay has given NaN or Inf, end the job if a step from the newest weights diverges too.

        The replay alone must not end the job, because it may have begun from the weights of a much earlier round.

        Returns:
            Whether a step was computed.
        """
        checker = self._context.checker
        tracker = next((tracker for tracker in self.trackers if not tracker.awaits_shard), None)
        if tracker is None or not checker.suspects_divergence or self._has_diverged:
            return False
        try:
            tracker.run_trial_step(self.weights)
            checker.suspects_divergence = False
        except NonFiniteError:
            self._has_diverged = True
        return True

    def _has_deadline_passed(self) -> bool:
        """Return `is_past_deadline` for this round. An outage restarts the timer, as it may have delayed workers."""
        return is_past_deadline(
            num_delivered=len(self._accepted),
            num_replicas=len(self.trackers),
            seconds=self._clock.now() - max(self._began_at, self._state.clocks.outage_at),
            stated_seconds=self._session.spec.rounds.seconds,
        )

    def _merge(self, paid: Sequence[AnyTracker]) -> tuple[bytes, tuple[int, ...]]:
        """Merge the updates of these replicas, except for the struck ones, and take the optimizer step.

        Returns:
            The manifest of the saved result, and the replicas that the loss check has left out, the worst first.

        Raises:
            NonFiniteError: The optimizer step overflows, or a step from the job's final weights diverges.
            ProcessFailedError: The job's process has failed. The call can be repeated.
        """
        checkpoints = self._state.checkpoints
        snapshot = self._state.snapshot
        config = training_config(self._session.spec)
        position = snapshot.plan.recorded_steps
        steps = range(position, position + sum(tracker.steps for tracker in paid))
        # A synchronous swarm needs this count only for its replays, but by then the first weights may be deleted.
        start_rows = self._state.weights_check.count_start_rows() if self.can_compute else 0
        # Only the loss check of local steps needs the device, for which a running replay is set aside.
        device = self._context.checker.device if config.has_local_steps else nullcontext()
        state_digests = []
        weight_digests = []
        update_digests = []
        left_out = []
        merged = [tracker for tracker in paid if tracker.suspicion is None]
        # The loss check needs the whole model. Without it, only one stage is in memory at a time.
        all_stages = self._context.stages
        for stages in [all_stages] if config.has_local_steps else [[model] for model in all_stages]:
            with device:
                merge = merge_round(
                    stages,
                    [checkpoints.load_stage(snapshot, model) for model in stages],
                    [[tracker.contributions[model.stage] for tracker in merged] for model in stages],
                    config=config,
                    steps=steps,
                    # Without a process, the loss is not checked. The record then ends the job, and must still pay.
                    common_rows=self._context.corpus.train if self.can_compute else None,
                    start_rows=start_rows,
                )
            state_digests += [checkpoints.write_blob(*state.to_parts()) for state in merge.states]
            weight_digests += [state.digest_weights() for state in merge.states]
            encode = partial(encode_merged, clears_momentum=merge.clears_momentum)
            update_digests += [checkpoints.write_blob(encode(update)) for update in merge.updates]
            left_out += [merged[index].replica for index in merge.left_out]
            del merge
        manifest = checkpoints.write_manifest(state_digests, weight_digests, update_digests)
        # No worker trains from the final weights, so only a trial step can show divergence before the job completes.
        if steps.stop == self._session.spec.training.steps and self.can_compute:
            paid[0].run_trial_step(checkpoints.read_weights(digest_blob(manifest)))
        return manifest, tuple(left_out)

    @property
    def _accepted(self) -> list[AnyTracker]:
        return [tracker for tracker in self.trackers if tracker.result().steps]

    def _find_spec(self, replica: ReplicaPlan) -> JobSpec:
        """Return the job in the class of a replica's workers. A mixed job has a single stage."""
        return self._session.spec.in_class(self._state.newcomers.find_class(self.start.leases[replica.members[0]]))

    @cached_property
    def _round_start(self) -> RoundStart:
        return RoundStart(
            snapshot=self.start,
            weights=self.weights,
            weights_digests=[digest_weights(weights) for weights in self.weights],
            recorded_at=self._recorded_at,
            has_lost_feed=self._has_lost_feed,
        )

    def _make_tracker(self, replica: ReplicaPlan) -> AnyTracker:
        if self._session.spec.training.has_local_steps:
            spec, ema_checks = self._find_spec(replica), self._state.ema_checks
            return LocalStepsTracker(self._context, self._round_start, replica, spec=spec, ema_checks=ema_checks)
        return SwarmTracker(
            self._context,
            self.start,
            replica,
            spec=self._find_spec(replica),
            weights=self.weights,
            weights_digests=self._weights_digests,
        )


class SwarmTracker(GradientTracker):
    """A replica of a synchronous swarm. It has no state of its own, no EMA check, and no last audit.

    Attributes:
        inbox: The replica's messages.
        contributions: For each stage, the accepted update as an input of the merge.
    """

    suspicion = None
    is_flagged = False

    def __init__(
        self,
        context: JobContext,
        snapshot: JobSnapshot,
        plan: ReplicaPlan,
        *,
        spec: JobSpec,
        weights: Sequence[Tensor],
        weights_digests: dict[int, str],
    ) -> None:
        self.inbox = Inbox(context, snapshot, plan)
        self.contributions: list[Contribution] = []
        super().__init__(
            context, snapshot, plan, spec=spec, weights=weights, inbox=self.inbox, weights_digests=weights_digests
        )

    def start_download(self, downloader: Executor) -> None:
        """Queue the download of the blobs that have arrived. Call this before each `check_next_step`."""
        self.inbox.start_download(downloader)

    def _take_step(self, step: SignedStep) -> StageFault | None:
        spec = self._context.session.spec
        corpus = self._context.corpus
        self.inbox.store(step, list_shards(spec, corpus, self.batches))
        for update in step.updates:
            contribution = Contribution.for_batch(update.claim.batch, update.claim.update.gradient, self._config)
            # The merge reads the update from the disk, so that memory does not grow with the replicas.
            # The update is memory-mapped and validated once.
            load = cache(partial(self.inbox.read_update, update.stage))
            self.contributions.append(replace(contribution, load=load))
        return None

    def _run_step(self) -> None:
        compute_pipeline_updates(self._stages, self._weights, self._step.batch, config=self._config)


AnyTracker = SwarmTracker | LocalStepsTracker
