"""Admit the workers of a swarm to its roster.

A newcomer catches up with the job, and then posts the digests of `verification.qualifying`. It gets on a roster only
once they have matched, so no round waits for its downloads or for an audit of its first update.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Final

from sentinel_market.node.snapshot import JobSnapshot
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import ClaimDigests, QualificationMessage, Reason
from sentinel_market.train.engine.inputs import training_config
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.verification.claims import digest_claim
from sentinel_market.verification.qualifying import compute_qualifying_claim
from sentinel_market.verification.rules import can_qualify
from verifier.replica import JobContext

log = logging.getLogger(__name__)

QUALIFICATION: Final = "qualification"
"""The name under which `timeouts.WorkerClocks` counts the wait for a newcomer."""


@dataclass(frozen=True)
class _Replay:
    """A stage's qualifying step as this verifier has computed it.

    Attributes:
        tensors: The digest of its stored evidence, or None if it proves too little. See `rules.can_qualify`.
    """

    digests: ClaimDigests
    tensors: str | None


class Newcomers:
    """The admissions of one verifier in one job. Without a swarm, every worker is admitted.

    Attributes:
        failure: The job's own failure, if a qualifying step gives NaN or Inf here.
    """

    def __init__(self, context: JobContext) -> None:
        self.failure: Reason | None = None
        self._context = context
        self._replays: dict[int, _Replay] = {}
        self._has_matched: dict[LeaseId, bool] = {}

    @property
    def evidence(self) -> list[str]:
        """The digests of the stored evidence that later newcomers will share."""
        return [replay.tensors for replay in self._replays.values() if replay.tensors is not None]

    def list_admitted(self, snapshot: JobSnapshot) -> set[LeaseId]:
        """Return the holders of slots that may be on the next roster."""
        holders, context = snapshot.job.holders, self._context
        if not context.session.spec.is_swarm:
            return set(holders)
        return {worker for worker in holders if self._has_matched.get(worker) or worker in context.qualifications}

    def list_refused(self, snapshot: JobSnapshot) -> dict[LeaseId, Reason]:
        """Return the holders whose qualifying step differs from the replay, each with the reason for its drop."""
        return {
            worker: Reason(cause=Cause.QUALIFYING_STEP)
            for worker in snapshot.job.holders
            if self._has_matched.get(worker) is False
        }

    def list_awaited(self, snapshot: JobSnapshot) -> list[LeaseId]:
        """Return the holders of an open job's slots that have not posted their qualifying step."""
        if snapshot.job.is_closed or self.failure is not None:
            return []
        return sorted(snapshot.job.holders.keys() - self.list_admitted(snapshot) - self._has_matched.keys())

    def check(self, snapshot: JobSnapshot) -> list[LeaseId]:
        """Compare the qualifying steps that have arrived with the replay, and return their workers.

        Raises:
            ProcessFailedError: The job's process has failed. The call can be repeated.
        """
        context, checked = self._context, []
        for worker in self.list_awaited(snapshot):
            try:  # This comes first, so that no worker is blamed for a step that cannot be computed.
                replay = self._replay(worker.slot % len(context.stages))
            except NonFiniteError:
                self.failure = Reason(cause=Cause.DIVERGED)
                break
            signed = context.session.feed.find_worker_message(QualificationMessage, snapshot.leases[worker])
            if signed is None:
                continue
            if signed.message.claim != replay.digests:
                log.warning("Job %d, %s: %s", snapshot.job.number, worker, context.process.describe_mismatch())
            elif replay.tensors is not None:
                context.qualifications.add_stored(signed, replay.tensors)
            self._has_matched[worker] = signed.message.claim == replay.digests
            checked.append(worker)
        return checked

    def _replay(self, stage: int) -> _Replay:
        if stage not in self._replays:
            context, spec = self._context, self._context.session.spec
            model = context.stages[stage]
            claim = compute_qualifying_claim(model, spec, context.corpus)
            digests = digest_claim(model, claim, training_config(spec), class_id=spec.compute_class.id)
            self._replays[stage] = _Replay(digests, context.qualifications.store(claim) if can_qualify(claim) else None)
        return self._replays[stage]
