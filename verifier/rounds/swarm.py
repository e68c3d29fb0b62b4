"""The round of a swarm. Start at `SwarmRound.advance`.

Each replica delivers one update for each stage, all from the same weights, and then waits. The verifiers merge the
updates that precede the cut (see `verifier.steps.cuts`), and their record names the merged update for everybody to
apply. The record only holds the pay, and the audits that release it run in `verifier.audits.auditor`.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from functools import cache, cached_property, partial
from typing import Final

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.inputs import list_shards, read_replica_row, train_batch
from sentinel_market.engine.steps.merge import Contribution, merge_round
from sentinel_market.engine.steps.payloads import encode_merged
from sentinel_market.engine.steps.step import compute_pipeline_updates
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import Reason
from sentinel_market.protocol.rounds import ReplicaPlan, ReplicaResult, measure_paces
from sentinel_market.utils.blobs import digest_blob
from verifier.rounds.decision import Outlook, RoundEnd, RoundSummary, decide_round_ends
from verifier.rounds.round import Round
from verifier.rounds.state import VerifierState
from verifier.steps.checker import StageFault
from verifier.steps.collector import SignedStep
from verifier.steps.context import JobContext
from verifier.steps.cuts import find_cut, is_cut_due, make_cut
from verifier.steps.inbox import Inbox
from verifier.steps.tracker import ReplicaTracker, StepStatus

_OPENING_RECORDS: Final = 2
"""The acceptance and the first roster have no work, and the start fee pays for them."""


class SwarmRound(Round["SwarmTracker"]):
    """One round of a swarm. The optimizer's state stays on the disk, and with local steps the weights do too."""

    def __init__(self, state: VerifierState) -> None:
        self._weights_digests: dict[int, str] = {}
        super().__init__(state, [stage.extract_weights() for stage in state.checkpoints.load(state.snapshot)])
        self._has_posted_cut = False
        self._is_cut = False  # The feed has the cut, and all messages before the cut are checked.
        self._has_diverged = False  # The merge, or a trial step from the job's weights, has given NaN or Inf.
        self._left_out: dict[tuple[ReplicaResult, ...], tuple[int, ...]] = {}  # The loss check's result by merge.

    def advance(self) -> bool:
        # 1. Check the newcomers' qualifying steps, and run the EMA check on each update. With local steps, a flagged
        #    update is audited after the record. Otherwise it is audited now.
        if self._check_steps():
            return True

        # 2. Decide whether a record is due, and whom it pays and drops. If not, it may be time for the cut.
        ends = self._find_unsigned_ends()
        if self._may_vote and not self.due:
            self._cut_if_due()

        # 3. Take in an update that has just arrived, because it can change the record.
        if ends:
            self._session.feed.poll()
            if self._check_steps():
                return True

        # 4. Wait for the other verifiers' audits of this round, if any, and for the replays that have fallen behind.
        if not self._session.spec.audits_only_after_records and not self._exchange_all_clears(ends):
            return False
        if self._waits_for_samples():
            return False

        for end in ends:
            if self._is_too_soon(end):
                continue
            # 5. Merge the paid updates, and take the optimizer step.
            paid = self._list_paid(end)
            if paid and end.results not in self._manifests:
                try:
                    self._manifests[end.results], self._left_out[end.results] = self._merge(paid)
                except NonFiniteError:
                    self._has_diverged = True
                    return True
            # 6. Sign the record, and upload the merged update. The loop sends the record once it has enough votes.
            flagged = self._context.checker.flagged
            self._vote(
                end,
                flagged=tuple(tracker.replica for tracker in paid if tracker.replica in flagged),
                left_out=self._left_out.get(end.results, ()),
            )
        return False

    @staticmethod
    def is_due(spec: JobSpec, summary: RoundSummary, outlook: Outlook) -> bool:
        """Return whether the round is cut, or no more updates can come and a record would change something."""
        if summary.is_cut:
            return True
        # Drops and newcomers wait for the updates that can still come, because ending the round would waste them.
        if not outlook.all_finished:
            return False
        if outlook.steps > 0 or outlook.has_drops or outlook.closes_samples:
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
        has_cut = find_cut(self._session, state.snapshot) is not None
        has_progressed = bool(newcomers) or has_cut != self._is_cut

        # No update is late until all messages before the cut are checked. Reset first, in case a check raises.
        self._is_cut = False
        for index, tracker in enumerate(self.trackers):
            if tracker.spec != self._find_spec(tracker.replica_plan):  # See `Newcomers.find_class`.
                self.trackers[index] = self._make_tracker(tracker.replica_plan)
        has_progressed |= self._check_updates(is_cut=has_cut)
        has_progressed |= self._check_nan_reports()
        self._is_cut = has_cut
        has_progressed |= self._check_weights()
        return has_progressed

    def _check_updates(self, *, is_cut: bool) -> bool:
        """Check one replica after the other, while the next updates download. Return whether anything has changed."""
        has_progressed = False
        downloader = ThreadPoolExecutor(1, "inbox")
        try:
            for tracker in self.trackers:
                if tracker.is_open:
                    tracker.inbox.start_download(downloader)
            for index, tracker in enumerate(self.trackers):
                try:
                    has_changed = self._check_replica(index, is_cut=is_cut)
                finally:
                    tracker.free_tensors()  # Only one replica's tensors are in memory at a time.
                if has_changed:  # Checking all replicas can take minutes, in which the device should not idle.
                    self._state.auditor.advance(self._state.snapshot)
                    has_progressed = True
        finally:
            downloader.shutdown(cancel_futures=True)
        return has_progressed

    def _find_due_ends(self) -> list[RoundEnd]:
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
            if self._is_cut and tracker.awaited_worker:
                late.add(tracker.awaited_worker)
                compute_ms |= dict.fromkeys(tracker.members, 0)
        summary = replace(
            summary,
            compute_ms=compute_ms,
            is_cut=self._is_cut,
            late=late,
            paces=measure_paces(summary.results, self.start.recent_records),
            failure=self._find_swarm_failure() or summary.failure,
        )
        return decide_round_ends(spec, snapshot.plan, snapshot.job, summary=summary, is_due=self.is_due)

    def _find_swarm_failure(self) -> Reason | None:
        """Return a reason to end the job early that only a swarm can have, or None."""
        if self._has_diverged:
            return Reason(cause=Cause.DIVERGED)
        return self._state.auditor.find_damage(self._state.snapshot)

    def _is_too_soon(self, end: RoundEnd) -> bool:
        """Return whether a record without work would follow another one within a round's time.

        Nobody pays for the gas of such records, and any stranger can cause them with false qualifying steps.
        """
        if end.last or self._list_paid(end) or self.start.plan.parent_steps:
            return False
        if self.start.job.rounds <= _OPENING_RECORDS:
            return False
        return self._clock.now() - self._recorded_at < self._session.spec.rounds.seconds

    @cached_property
    def _recorded_at(self) -> float:
        """The clock's time of the previous record. After an idle time, that is long before this object was made."""
        job = self.start.job
        age = job.time - self._session.participant.chain.market.list_record_times(job)[-1]
        return self._began_at - age

    def _waits_for_samples(self) -> bool:
        """Return whether a replay holds up the vote. A closed job's last record cannot wait, or nobody is paid."""
        snapshot = self._state.snapshot
        return self.can_compute and not snapshot.job.is_closed and self._state.auditor.is_behind(snapshot)

    def _check_nan_reports(self) -> bool:
        """If no replica delivers, compute the local steps of the first that reports NaN or Inf.

        If the steps diverge here too, the job ends. Otherwise the worker has lied, and is dropped.

        Returns:
            Whether local steps were computed.
        """
        reports = [tracker for tracker in self.trackers if tracker.reports_nan]
        # Only the first report is tested, and only while no update has arrived. A later message can supersede a report
        # that was tested here. Peers that saw that message in time never tested it, so forget the verdict to agree.
        superseded = reports if self._accepted else reports[1:]
        for tracker in superseded:
            tracker.fault = tracker.failure = None
        if self._accepted or not reports or any(map(self.drops.find_wait, self.trackers)):
            return False
        first = reports[0]
        if first.fault or first.failure:
            return False
        if first.check_reported_failure(stage=0) is StepStatus.REFUSED:
            self._publish_fault(first)
        return True

    def _check_weights(self) -> bool:
        """After a replay has given NaN or Inf, end the job if a step from the newest weights diverges too.

        The replay alone must not end the job, because the evidence of another verifier can hold any weights.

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

    def _cut_if_due(self) -> None:
        """Post this verifier's cut if it is due. An outage restarts the timer, as it may have delayed workers too."""
        session, snapshot = self._session, self._state.snapshot
        watched = self._clock.now() - max(self._began_at, self._state.clocks.outage_at)
        is_due = is_cut_due(
            num_delivered=len(self._accepted),
            num_replicas=len(self.trackers),
            seconds=watched,
            stated_seconds=session.spec.rounds.seconds,
        )
        if is_due and not self._has_posted_cut:
            session.publish(make_cut(session, snapshot), label=snapshot.plan.parent)
            self._has_posted_cut = True

    def _merge(self, paid: Sequence[SwarmTracker]) -> tuple[bytes, tuple[int, ...]]:
        """Merge these replicas' updates and take the optimizer step.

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
        # A synchronous swarm needs this count only for its samples, but by then the first weights may be deleted.
        start_rows = self._state.weights_check.count_start_rows() if self.can_compute else 0
        # Only the loss check of local steps needs the device, for which a running replay is set aside.
        device = self._context.checker.device if config.has_local_steps else nullcontext()
        state_digests = []
        weight_digests = []
        update_digests = []
        left_out = []
        for model in self._context.stages:
            with device:
                merge = merge_round(
                    model,
                    checkpoints.load_stage(snapshot, model),
                    [tracker.contributions[model.stage] for tracker in paid],
                    config=config,
                    steps=steps,
                    # Without a process, the loss is not checked. The record then ends the job, and must still pay.
                    common_rows=self._context.corpus.train if self.can_compute else None,
                    start_rows=start_rows,
                )
            state_digests.append(checkpoints.write_blob(*merge.state.to_parts()))
            weight_digests.append(merge.state.digest_weights())
            blob = encode_merged(merge.update, clears_momentum=merge.clears_momentum)
            update_digests.append(checkpoints.write_blob(blob))
            left_out += [paid[index].replica for index in merge.left_out]
            del merge, blob  # Only one stage is in memory at a time.
        manifest = checkpoints.write_manifest(state_digests, weight_digests, update_digests)
        # No worker trains from the final weights, so only a trial step can show divergence before the job completes.
        if steps.stop == self._session.spec.training.steps and self.can_compute:
            paid[0].run_trial_step(checkpoints.read_weights(digest_blob(manifest)))
        return manifest, tuple(left_out)

    @property
    def _accepted(self) -> list[SwarmTracker]:
        return [tracker for tracker in self.trackers if tracker.result().steps]

    def _find_spec(self, replica: ReplicaPlan) -> JobSpec:
        """Return the job in the class of a replica's workers. A mixed job has a single stage."""
        return self._session.spec.in_class(self._state.newcomers.find_class(self.start.leases[replica.members[0]]))

    def _make_tracker(self, replica: ReplicaPlan) -> SwarmTracker:
        return SwarmTracker(
            self._context,
            self.start,
            replica,
            spec=self._find_spec(replica),
            weights=self.weights,
            weights_digests=self._weights_digests,
        )


class SwarmTracker(ReplicaTracker):
    """A replica of a swarm. It has no state of its own, and no last audit.

    Attributes:
        inbox: The replica's messages before the cut.
        contributions: For each stage, the accepted update as an input of the merge.
    """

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

    def result(self) -> ReplicaResult:
        """Limit the plan's steps to those of the replica's class, so that the round does not wait for any more."""
        result = super().result()
        most_steps = min(result.plan.steps, self.spec.training.local_steps)
        return replace(result, plan=replace(result.plan, steps=most_steps))

    def run_trial_step(self, weights: Sequence[Tensor]) -> None:
        """Compute the replica's first step of this round from these weights, in the main class.

        Raises:
            NonFiniteError: The step gives NaN or Inf.
        """
        context, plan = self._context, self.replica_plan
        spec = context.session.spec
        batch = train_batch(spec, context.corpus, plan.replica, plan.cursor, steps=1, position=plan.position)
        config = training_config(spec)
        with context.checker.device:
            compute_pipeline_updates(context.stages, weights, batch, config=config)

    def _take_step(self, step: SignedStep) -> StageFault | None:
        spec = self._context.session.spec
        corpus = self._context.corpus
        self.inbox.store(step, list_shards(spec, corpus, self.batches))
        read_row = partial(read_replica_row, spec, corpus, self.replica, self.cursor)
        for update in step.updates:
            contribution = Contribution.for_batch(update.claim.batch, update.claim.update.gradient, self._config)
            # The merge reads the update and its rows from the disk, so that memory does not grow with the replicas.
            # The update is memory-mapped and validated once. The own-rows cosine then reads only one of its layers.
            load = cache(partial(self.inbox.read_update, update.stage))
            self.contributions.append(replace(contribution, load=load, read_row=read_row))
            self._context.checker.contributions[update.signed.digest] = self.contributions[-1]
        return None

    def _run_step(self) -> None:
        compute_pipeline_updates(self._stages, self._weights, self._step.batch, config=self._config)
